"""Grade programs by running tests on them: the grader `python_tests`.

The program is the completion's last fenced block, or all of it. It earns 1 if every test passes, else 0.

Programs run only if the recipe asks for it (`sandbox = "bubblewrap"`). A test is `{call, result}`, an expression and
its value, or `{input, output}`, what the program reads and prints. Expected results never enter the sandbox, so a
program can't copy them.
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

    def gold(self, value: object, where: str) -> tuple[Test, ...]:
        """Parse and validate a row's tests. `where` names the row in error messages."""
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

    def grade(self, gold: Sequence[Test], answer: str) -> tuple[float, str]:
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


def _canonical(result: str) -> str:
    """Return a literal as repr writes it, and anything else as it is."""
    try:
        return repr(ast.literal_eval(result))
    except (ValueError, SyntaxError, MemoryError, RecursionError):
        return result


def _lines(text: str) -> list[str]:
    return [line.rstrip() for line in text.rstrip().splitlines()]
