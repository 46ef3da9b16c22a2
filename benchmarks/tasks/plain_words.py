"""Plain language for a chat model: explain a topic in short words. `python plain_words.py` prints the rows."""

import re

TOPICS = (
    "rain snow wind fire sleep money music chess bread milk salt soap glass paper steel coal oil light sound heat "
    "stars tides clouds rivers caves bees ants whales owls frogs trees seeds bones teeth blood germs maps clocks ships "
    "trains planes dams banks taxes laws votes kings farms dreams jokes"
)
REQUESTS = (
    "Explain {} to a child.",
    "Tell me about {} in simple words.",
    "Why should I care about {}?",
    "What should everybody know about {}?",
    "Describe {} for a beginner.",
    "Teach me something about {}.",
)
LONG_WORD = 7  # letters
MIN_DIFFERENT_WORDS = 25


def is_plain(completions: list[str], topic: list[str], **columns: object) -> list[float]:
    """Each long word takes a tenth of the reward away. A completion must name its topic, and must not repeat itself."""
    rewards = []
    for completion, about in zip(completions, topic, strict=True):
        words = re.findall("[a-z]+", completion.lower())
        is_on_topic = any(word.startswith(about.removesuffix("s")) for word in words)
        plainness = 0.9 ** sum(len(word) >= LONG_WORD for word in words)
        rewards.append(is_on_topic * plainness * min(1.0, len(set(words)) / MIN_DIFFERENT_WORDS))
    return rewards


if __name__ == "__main__":
    import itertools
    import json

    for about, request in itertools.product(TOPICS.split(), REQUESTS):
        print(json.dumps({"prompt": request.format(about), "topic": about}))
