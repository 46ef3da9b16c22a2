"""What an agent's source shows about its habits. The code is read, never run. Pure."""

import ast
import builtins
import contextlib
import re
from collections.abc import Iterator

from p2prl.founder_code.agents.loops import Loops, loops_of
from p2prl.founder_code.bundle import Bundle

_THOUGHT_FIELDS = ("reasoning_content", "ThinkingPart")
_WORD = re.compile(r"(?<!\S)[A-Za-z]+[.,:]?(?!\S)")
_WILDCARD = re.compile(r"\.[*+]|\\s")
# The error at a limit is one of these in openai, LiteLLM, Pydantic AI, requests, httpx or urllib.
_LIMIT_ERRORS = re.compile(
    r"\b(Base)?Exception\b|(BadRequest|API|Status|OpenAI|HTTP|URL|OS|Run|LM)Error|Context\w+Error"
)
_LOCAL_CALL = re.compile(r"(json|re|ast|math)\.\w+")
_LOCAL_NAMES = {*dir(builtins), *dir(str), *dir(list), *dir(dict), *dir(re.Match)} - {"next", "list", "map"}
_CUTTING = ("partition", "split", "find", "index")


class Habits:
    def __init__(self, bundle: Bundle) -> None:
        self._trees = list(_trees(bundle))
        self._nodes = [node for tree in self._trees for node in ast.walk(tree)]
        self._texts = [
            node.value for node in self._nodes if isinstance(node, ast.Constant) and isinstance(node.value, str)
        ]
        self._names = {getattr(node, "attr", None) or getattr(node, "id", "") for node in self._nodes}

    def loops(self, agent: str) -> Loops:
        """`agent` is named as in the recipe."""
        return loops_of(self._trees, agent.rpartition(":")[2])

    @property
    def reads_thought_field(self) -> bool:
        return any(name in self._names or name in self._texts for name in _THOUGHT_FIELDS)

    @property
    def looks_for_thought(self) -> bool:
        """Whether it searches a turn for the tags. A prompt that merely asks for them does not count."""
        has_pattern = any(re.search(r"think\)?>", text) and not _is_prose(text) for text in self._texts)
        return (has_pattern or "think_format_reward" in self._names) and not self.reads_thought_field

    @property
    def parses_calls(self) -> bool:
        """Whether it reads calls from a turn's text, and offers the server no tools."""
        offers_tools = "tools" in self._texts or any(
            getattr(node, "arg", "") == "tools" for node in self._nodes if isinstance(node, ast.keyword)
        )
        return any("tool_call>" in text for text in self._texts) and not (offers_tools or "tool_calls" in self._names)

    @property
    def may_catch_limit(self) -> bool:
        """Whether it may turn the error at a limit into a reward of its own. In doubt, it does."""
        return "context_length_exceeded" in "".join(self._texts) or any(map(_swallows_limit, self._nodes))

    @property
    def cut_marks(self) -> list[str]:
        """The texts at which it may cut a turn: the closing tags that it names, and what it splits at."""
        calls = (
            node for node in self._nodes if isinstance(node, ast.Call) and getattr(node.func, "attr", "") in _CUTTING
        )
        marks = [each.value for call in calls for each in call.args[:1] if isinstance(each, ast.Constant)]
        words = [mark for mark in marks if isinstance(mark, str) and re.search(r"\w", mark) and "<" not in mark]
        return [*closing_tags("".join(self._texts)), *words]


def closing_tags(text: str) -> list[str]:
    return re.findall(r"</[\w-]{1,30}>", text)


def _is_prose(text: str) -> bool:
    return len(_WORD.findall(text)) > 1 and not _WILDCARD.search(text)


def _trees(bundle: Bundle) -> Iterator[ast.Module]:
    for name, source in bundle.files.items():
        if name.endswith(".py"):
            with contextlib.suppress(SyntaxError, ValueError):  # A data file may have such a name.
                yield ast.parse(source)


def _swallows_limit(node: ast.AST) -> bool:
    if isinstance(node, ast.Call):
        return ast.unparse(node.func).endswith("suppress") and bool(_LIMIT_ERRORS.search(ast.unparse(node)))
    if not isinstance(node, ast.Try | ast.TryStar):
        return False
    handlers = (each for each in node.handlers if each.type is None or _LIMIT_ERRORS.search(ast.unparse(each.type)))
    may_ask = any(_may_ask(each) for statement in node.body for each in ast.walk(statement))
    return may_ask and any(_may_go_on(each) for each in handlers)


def _may_go_on(handler: ast.ExceptHandler) -> bool:
    has_exit = any(isinstance(each, ast.Return | ast.Break | ast.Continue) for each in ast.walk(handler))
    return has_exit or not isinstance(handler.body[-1], ast.Raise)


def _may_ask(node: ast.AST) -> bool:
    if not isinstance(node, ast.Call):
        return isinstance(node, ast.Await)
    name = ast.unparse(node.func)
    return not (_LOCAL_CALL.fullmatch(name) or name.rpartition(".")[2] in _LOCAL_NAMES)
