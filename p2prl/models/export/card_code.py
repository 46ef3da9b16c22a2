"""Write the Python lines of a model card that prompt the model as its training did. Pure.

The card is published, so it shows the recipe's template with empty fields, and no row of the data.
"""

import json
import re

from p2prl.models.chat.chat_template import as_text, fold_system
from p2prl.models.chat.tokenizer import FolderTokenizer
from p2prl.models.export.export_ollama import Usage

_FIELD = re.compile("\0([^\0]*)\0")


def prompt_code(tokenizer: FolderTokenizer, usage: Usage, *, has_stop_strings: bool) -> str:
    """The lines use `model` and `tokenizer`. Text becomes literals on one line each, so it can't end the card's code."""
    names = list(dict.fromkeys(_FIELD.findall(usage.question)))
    messages = [*usage.preamble, {"role": "user", "content": usage.question}]
    lines = [f"row = {json.dumps(dict.fromkeys(names, '...'), ensure_ascii=False)}"]
    if tokenizer.template is None or tokenizer.keeps_text:
        text = as_text(messages)
        has_own_start = tokenizer.keeps_text and tokenizer.encode_prompt(text) != tokenizer.encode_text(text)
        lines += [
            f"text = {_expression(text)}",
            f'inputs = tokenizer(text, return_tensors="pt"{", add_special_tokens=False" if has_own_start else ""})',
        ]
    else:
        has_system = any(message["role"] == "system" for message in messages)
        messages = fold_system(messages) if has_system and not tokenizer.template.has_system_role else messages
        contents = [_expression(each["content"]) for each in messages]
        if tokenizer.images:
            lines[:0] = [
                "from transformers import AutoProcessor",
                'processor = AutoProcessor.from_pretrained(".")',
                f"# For the training, larger images were scaled down to {tokenizer.images.max_pixels:,} pixels.",
                'image = {"type": "image", "path": "image.png"}',
            ]
            *earlier, last = (f'{{"type": "text", "text": {content}}}' for content in contents)
            contents = [*(f"[{part}]" for part in earlier), f"[image, {last}]"]
        lines += [
            "messages = [",
            *(
                f'    {{"role": {_literal(each["role"])}, "content": {content}}},'
                for each, content in zip(messages, contents, strict=True)
            ),
            "]",
            f"inputs = {'processor' if tokenizer.images else 'tokenizer'}.apply_chat_template(",
            f"    messages, add_generation_prompt=True, {'tokenize=True, ' * bool(tokenizer.images)}"
            'return_dict=True, return_tensors="pt"',
            ")",
        ]
    stops = ", tokenizer=tokenizer" if has_stop_strings else ""
    lines += [
        f"output = model.generate(**inputs, max_new_tokens={usage.max_new_tokens}, do_sample=False{stops})",
        'print(tokenizer.decode(output[0, inputs["input_ids"].shape[1] :], skip_special_tokens=True))',
    ]
    return "\n".join(lines)


def _expression(text: str) -> str:
    parts = _FIELD.split(text)
    terms = [f"row[{_literal(part)}]" if number % 2 else _literal(part) for number, part in enumerate(parts) if part]
    return " + ".join(terms) or '""'


def _literal(text: str) -> str:
    return json.dumps(text, ensure_ascii=False) if text.replace("\n", "").isprintable() else ascii(text)
