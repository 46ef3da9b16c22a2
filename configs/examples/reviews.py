"""A reward model: how sure a sentiment classifier is that the review is positive."""

from transformers import pipeline

classifier = pipeline("text-classification", model="distilbert/distilbert-base-uncased-finetuned-sst-2-english")


def positive(prompts: list[str], completions: list[str], **columns: object) -> list[float]:
    reviews = [prompt + completion for prompt, completion in zip(prompts, completions, strict=True)]
    results = classifier(reviews, truncation=True)
    return [each["score"] if each["label"] == "POSITIVE" else 1 - each["score"] for each in results]


if __name__ == "__main__":  # write the beginnings of reviews
    import json

    for thing in ("film", "book", "album", "play", "series", "game", "concert", "restaurant", "hotel", "museum"):
        for start in ("The {} was", "I thought the {}", "This {} is", "After the {}, I", "Honestly, this {}"):
            print(json.dumps({"prompt": start.format(thing)}))
