"""Route a user's request to one of ten topics, which the model names in one token.

The requests are those of CLINC150 (Larson et al. 2019, github.com/clinc/oos-eval, CC BY 3.0).
`python routing.py data_full.json domains.json` writes train.jsonl, val.jsonl and test.jsonl.
"""

import re

TOPICS = {  # Each of the data set's domains gets a name that is one token.
    "banking": "banking",
    "credit_cards": "credit",
    "kitchen_and_dining": "food",
    "home": "home",
    "auto_and_commute": "car",
    "travel": "travel",
    "utility": "tools",
    "work": "work",
    "small_talk": "chat",
    "meta": "settings",
}


def right_topic(completions: list[str], answer: list[str], **columns: object) -> list[float]:
    pairs = zip(completions, answer, strict=True)
    return [float(re.findall("[a-z]+", text.lower())[:1] == [topic]) for text, topic in pairs]


def _row(request: str, topic: str) -> dict[str, str]:
    return {
        "prompt": f"The topics are {', '.join(TOPICS.values())}.\nRequest: {request}\nIts topic is",
        "answer": topic,
    }


if __name__ == "__main__":
    import json
    import random
    import sys
    from pathlib import Path

    if len(sys.argv) != 3:
        sys.exit("usage: python routing.py data_full.json domains.json")
    splits, domains = (json.loads(Path(name).read_bytes()) for name in sys.argv[1:])
    topic_of = {intent: TOPICS[domain] for domain, intents in domains.items() for intent in intents}
    for split in ("train", "val", "test"):
        rows = [_row(request, topic_of[intent]) for request, intent in splits[split]]
        random.Random(0).shuffle(rows)
        Path(f"{split}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
