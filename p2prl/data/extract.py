"""Extract the final answer from a completion."""

from p2prl.errors import ConfigError

RULES = ("all", "tag", "boxed", "last_line")
_OPEN = "<answer>"
_CLOSE = "</answer>"
_BOX = "\\boxed{"
MISSING = {"tag": "no <answer>...</answer> in the answer", "boxed": "no \\boxed{...} in the answer"}


def checked_rule(rule: object, owner: str) -> str:
    if rule not in RULES:
        raise ConfigError(f"{owner}: extract = {rule!r} is unknown; use one of {', '.join(RULES)}")
    return str(rule)


def extract(rule: str, completion: str) -> str | None:
    """Return the whole text, what the last tag or box holds, or the last line that is not blank."""
    match rule:
        case "tag":
            return _last_tag(completion)
        case "boxed":
            return _last_box(completion)
        case "last_line":
            lines = [line for line in completion.splitlines() if line.strip()]
            return lines[-1].strip() if lines else ""
    return completion.strip()


def wrap(rule: str, answer: str) -> str:
    """Return a completion from which `extract` takes `answer`."""
    return {"tag": f"<answer>{answer}</answer>", "boxed": f"\\boxed{{{answer}}}"}.get(rule, answer)


def _last_tag(text: str) -> str | None:
    """Return the last tag's content. A regular expression would take quadratic time on many unclosed tags."""
    before, closed, _ = text.rpartition(_CLOSE)
    _, opened, inside = before.rpartition(_OPEN)
    return inside.partition(_CLOSE)[0].strip() if closed and opened else None


def _last_box(text: str) -> str | None:
    start = text.rfind(_BOX)
    if start < 0:
        return None
    depth = 1
    first = start + len(_BOX)
    for index in range(first, len(text)):
        depth += (text[index] == "{") - (text[index] == "}")
        if depth == 0:
            return text[first:index].strip()
    return None
