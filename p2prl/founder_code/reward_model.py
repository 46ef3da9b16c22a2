"""A reward model as a reward function, for founders who give TRL a model's name.

The function is written into the reward file as source. So owners can read it, and its rewards are pinned by the file's hash.
"""

import re
from collections.abc import Callable
from typing import Any

SOURCE = '''class RewardModel:
    """Scores a prompt with its completion by the first logit of a sequence classifier."""

    def __init__(self, name):
        import torch
        from transformers import AutoModelForSequenceClassification, AutoTokenizer

        self.tokenizer = AutoTokenizer.from_pretrained(name)
        model, found = AutoModelForSequenceClassification.from_pretrained(name, output_loading_info=True)
        if found["missing_keys"] or model.config.num_labels != 1:
            raise ValueError(f"{name} is not a reward model: it needs a trained head with one output")
        padding = self.tokenizer.pad_token_id
        model.config.get_text_config().pad_token_id = self.tokenizer.eos_token_id if padding is None else padding
        self.model = model.requires_grad_(False).to("cuda" if torch.cuda.is_available() else "cpu")

    def __call__(self, prompts, completions, **columns):
        return [self.score(prompt + completion) for prompt, completion in zip(prompts, completions)]

    def score(self, whole):
        text = whole if isinstance(whole, str) else self.tokenizer.apply_chat_template(whole, tokenize=False)
        tokens = self.tokenizer(text, add_special_tokens=False, return_tensors="pt").to(self.model.device)
        return self.model(**tokens).logits[0, 0].item()'''


def without_images(function: Callable[..., Any]) -> Callable[..., Any]:
    """Give a function from `SOURCE` only the words of a chat, since it reads no images. Any other stays as it is.

    `SOURCE` can't do this itself: with another hash, a founder's script would no longer resume its run.
    """
    if type(function).__name__ != "RewardModel" or f'"""{function.__doc__}"""' not in SOURCE:
        return function

    def words(message: Any) -> Any:
        parts = message["content"]
        return (
            message | {"content": "".join(each.get("text", "") for each in parts)} if type(parts) is list else message
        )

    def score(prompts: list[Any], completions: list[Any]) -> Any:
        return function([each if isinstance(each, str) else list(map(words, each)) for each in prompts], completions)

    return score


def function_name(model: str) -> str:
    """Return an identifier for the model's curve and column."""
    name = re.sub(r"[^a-z0-9]+", "_", model.rstrip("/").rpartition("/")[2].lower()).strip("_")[:32]
    return name if name.isidentifier() else f"model_{name}"


def model_file(model: str) -> str:
    """Return a reward file with that one model."""
    return f"{SOURCE}\n\n\n{function_name(model)} = RewardModel({model!r})\n"
