"""Grade programs by running tests on them: the grader `python_tests`.

The program is the completion's last fenced block, or all of it. It earns 1 if every test passes, else 0.

Programs run only if the recipe asks for it (`sandbox = "bubblewrap"`). Tests are assertions, as HumanEval and MBPP
have them, or a list. An item of a list is `{call, result}`, an expression and its value, or `{input, output}`, what the
program reads and prints. Expected results never enter the sandbox, so a program can't copy them.
"""

import ast
import json
import re
from collections.abc import Sequence
from typing import Any

import msgspec

from p2prl.environments.graders.text import Grader
from p2prl.environments.isolation.sandbox import Sandbox
from p2prl.errors import ConfigError

MAX_TESTS = 16
_BLOCK = re.compile(r"```(?:python|py)?[ \t]*\n(.*?)```", re.DOTALL)
_ANY_BLOCK = re.compile(r"```([\w+-]*)[ \t]*\n(.*?)```", re.DOTALL)
_DEFINES = re.compile(r"^(?:def|class) ", re.MULTILINE)
_MAX_PROGRAM_CHARACTERS = 2**16  # for assertions
_MAX_PROGRAM_BYTES = 2**16  # the program is an argument, and Linux takes none longer than 2**17
# What the program prints is dropped; the results leave through a descriptor that the program was not told about.
_CALLS = """
import json, os, sys
task = json.loads(sys.stdin.read())
out = os.dup(1)
os.dup2(os.open("/dev/null", os.O_WRONLY), 1)
found, names = [], {"__name__": "answer"}
exec(compile(task["program"], "answer", "exec"), names)
for call in task["calls"]:
    try:
        found.append(repr(eval(call, names)))
    except Exception as error:
        found.append("raised " + type(error).__name__)
os.write(out, json.dumps(found).encode())
os._exit(0)
"""
# The completion is a whole program, or goes on from `start`. Then its first line or all of it may lack the indentation.
_RUNNER = """
import json, os, sys, textwrap, types
task = json.loads(sys.stdin.read())
out = os.dup(1)
os.dup2(os.open("/dev/null", os.O_WRONLY), 1)
def plain(value):
    if isinstance(value, dict):
        return {plain(key): plain(inner) for key, inner in value.items()}
    for kind, same in ((list, list), (tuple, tuple), (set, set), (frozenset, set)):
        if isinstance(value, kind):
            return same(map(plain, value))
    return value
def honest(value):
    assert not value == object()
    return value
def compiled(start, program):
    for rest in (program, "    " + program, textwrap.indent(program, "    ")):
        try:
            return compile(start + "\\n" + rest, "answer", "exec")
        except SyntaxError:
            pass
    return compile(program, "answer", "exec")
found, failure = [], ""
names = vars(sys.modules.setdefault("solution", types.ModuleType("solution")))
try:
    exec(compiled(task["start"], task["program"]), names)
    names.update(__name__="__main__", _honest=honest, _report=lambda value: found.append(repr(plain(value))))
    exec(compile(task["tests"], "tests", "exec"), names)
except BaseException as error:
    failure = type(error).__name__
os.write(out, json.dumps([failure, found]).encode())
os._exit(0)
"""


class Assertions(msgspec.Struct, frozen=True):
    """`tests` run after the program, and must report the literals in `expected`. `start` is code that the prompt began."""

    start: str
    tests: str
    expected: tuple[str, ...]


class Test(msgspec.Struct, frozen=True):
    """Has `call` and `result`, or `input` and `output`."""

    call: str = ""
    result: str | None = None
    input: str = ""
    output: str | None = None

    @property
    def is_whole(self) -> bool:
        """Whether exactly one of the two pairs is set."""
        if self.call:
            return self.result is not None and self.output is None and not self.input
        return self.output is not None and self.result is None


class PythonTests(Grader):
    def __init__(self, sandbox: str = "") -> None:
        if sandbox != "bubblewrap":
            raise ConfigError(
                'the grader python_tests runs what models write; a recipe that wants that says sandbox = "bubblewrap"'
            )
        self._sandbox = Sandbox()

    def gold(self, value: object, where: str) -> tuple[Test, ...] | Assertions:
        """Parse and validate a row's tests. `where` names the row in error messages."""
        if isinstance(value, dict):
            try:
                return msgspec.convert(value, Assertions)
            except msgspec.MsgspecError as error:
                raise ConfigError(
                    f"the tests of {where} can't be read: {error}; run `p2prl recipe new` again"
                ) from None
        try:
            data = json.loads(value) if isinstance(value, str) else value
            tests = msgspec.convert(data, tuple[Test, ...])
        except (ValueError, RecursionError, msgspec.MsgspecError) as error:
            raise ConfigError(f"the tests of {where} can't be read: {str(error)[:200]}; correct them") from error
        one_kind = len({bool(test.call) for test in tests}) == 1
        if not one_kind or len(tests) > MAX_TESTS or not all(test.is_whole for test in tests):
            raise ConfigError(
                f"{where} needs 1 to {MAX_TESTS} tests, all {{call, result}} or all {{input, output}}; correct it"
            )
        return tests

    def grade(self, gold: Sequence[Test] | Assertions, answer: str) -> tuple[float, str]:
        if isinstance(gold, Assertions):
            return self._asserts(gold, answer)
        program = program_of(answer)
        num_bytes = len(program.encode("utf-8", "replace"))
        if not program.strip() or num_bytes > _MAX_PROGRAM_BYTES:
            return 0.0, f"a program of {num_bytes} bytes; it takes 1 to {_MAX_PROGRAM_BYTES}"
        if "\0" in program:
            return 0.0, "a program with a null character"
        failure = self._calls(gold, program) if gold[0].call else self._prints(gold, program)
        return (0.0, failure[:200]) if failure else (1.0, f"all {len(gold)} tests passed")

    def reference(self, gold: Any) -> str | None:
        return None

    def _asserts(self, gold: Assertions, answer: str) -> tuple[float, str]:
        # A last block often only shows how to use the function.
        blocks = [block for kind, block in _ANY_BLOCK.findall(answer) if not kind or kind.lower().startswith("py")]
        program = ([block for block in blocks if _DEFINES.search(block)] or blocks or [answer])[-1]
        if not program.strip() or len(program) > _MAX_PROGRAM_CHARACTERS:
            return 0.0, f"a program of {len(program)} characters; it takes 1 to {_MAX_PROGRAM_CHARACTERS}"
        task = json.dumps({"start": gold.start, "program": program, "tests": gold.tests})
        outcome = self._sandbox.run(_RUNNER, task.encode())
        try:
            failure, found = msgspec.json.decode(outcome.output, type=tuple[str, list[str]])
        except msgspec.MsgspecError:
            return 0.0, f"the program failed: {outcome.trouble or 'it ended before its tests'}"
        for number, (actual, expected) in enumerate(zip(found, gold.expected, strict=False), 1):
            if not _are_equal(actual, expected):
                return 0.0, f"test {number} gave {actual[:60]}, not {expected[:60]}"
        if failure or len(found) != len(gold.expected):
            return 0.0, f"the tests ended with {failure[:60] or 'missing results'}"
        return 1.0, "all tests passed"

    def _calls(self, tests: Sequence[Test], program: str) -> str:
        """Return what the first failing test gave, or "" if all pass."""
        task = json.dumps({"program": program, "calls": [test.call for test in tests]})
        outcome = self._sandbox.run(_CALLS, task.encode("utf-8", "replace"))
        if outcome.trouble:
            return f"the program failed: {outcome.trouble}"
        try:
            results = msgspec.json.decode(outcome.output, type=list[str])
        except msgspec.MsgspecError:
            results = []
        for index, test in enumerate(tests):
            actual = results[index] if index < len(results) else "nothing"
            expected = _canonical(test.result or "")
            if actual != expected:
                return f"{test.call[:80]} gave {actual[:60]}, not {expected[:60]}"
        return ""

    def _prints(self, tests: Sequence[Test], program: str) -> str:
        for number, test in enumerate(tests, 1):
            outcome = self._sandbox.run(program, test.input.encode("utf-8", "replace"))
            if outcome.trouble:
                return f"test {number}: {outcome.trouble}"
            if _lines(outcome.output.decode("utf-8", "replace")) != _lines(test.output or ""):
                return f"test {number}: another output"
        return ""


def program_of(answer: str) -> str:
    blocks = _BLOCK.findall(answer)
    return blocks[-1] if blocks else answer


def _are_equal(actual: str, expected: str) -> bool:
    try:
        return len(actual) <= 4 * len(expected) + 100 and ast.literal_eval(actual) == ast.literal_eval(expected)
    except ValueError, SyntaxError, TypeError, MemoryError, RecursionError:
        return False


def _canonical(result: str) -> str:
    """Return a literal as repr writes it, and anything else as it is."""
    try:
        return repr(ast.literal_eval(result))
    except ValueError, SyntaxError, MemoryError, RecursionError:
        return result


def _lines(text: str) -> list[str]:
    return [line.rstrip() for line in text.rstrip().splitlines()]
