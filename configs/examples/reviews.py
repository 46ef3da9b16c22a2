"""A reward model: how sure a sentiment classifier is that the review is positive."""

from transformers import pipeline

classifier = pipeline("text-classification", model="distilbert/distilbert-base-uncased-finetuned-sst-2-english")


def positive(prompts: list[str], completions: list[str], **columns: object) -> list[float]:
    reviews = [prompt + completion for prompt, completion in zip(prompts, completions, strict=True)]
    results = classifier(reviews, truncation=True, batch_size=len(reviews))
    return [each["score"] if each["label"] == "POSITIVE" else 1 - each["score"] for each in results]


if __name__ == "__main__":  # write the beginnings of reviews
    import itertools
    import json

    things = (
        "film book album play series game concert restaurant hotel museum cafe novel opera tour course camera phone car"
    )
    starts = ("The {} was", "I thought the {}", "This {} is", "After the {}, I", "Honestly, this {}", "Overall, the {}")
    for thing, kind, start in itertools.product(things.split(), ("", "new ", "last "), starts):
        print(json.dumps({"prompt": start.format(kind + thing)}))
