import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from p2prl import recipe
from p2prl.data.rows import data_hash
from p2prl.environments import process
from p2prl.environments.client import EnvironmentClient
from p2prl.environments.isolation import confinement
from p2prl.environments.messages import Failed, Ready, Reply, Request, Result, ScoringItem
from p2prl.environments.sources.addition import Addition
from p2prl.errors import ConfigError, P2prlError
from p2prl.models.chat.char_tokenizer import CharTokenizer
from p2prl.pipes import BlockingPipe
from p2prl.runtime.paths import Home
from tests import plugins

ADDITION = '{"members": [{"name": "addition"}]}'
CHAIN_SUM = '{"members": [{"name": "reasoning_gym:chain_sum", "version": "reasoning-gym==0.1.25"}]}'


class Child:
    def __init__(self, folder: Path, spec: str, *stop: str) -> None:
        mine, theirs = socket.socketpair()
        command = [sys.executable, "-m", "p2prl.environments.process", str(theirs.fileno())]
        command += ["builtin:addition", str(folder), spec, *stop]
        surroundings = os.environ | {"PYTHONHASHSEED": "0"}
        self.process = subprocess.Popen(command, pass_fds=[theirs.fileno()], env=surroundings)
        theirs.close()
        mine.settimeout(120)
        self.socket = mine
        self.pipe: BlockingPipe[Reply] = BlockingPipe(mine, Reply)

    def close(self) -> int:
        self.socket.close()
        return self.process.wait(120)


@pytest.fixture
def start(tmp_path: Path) -> Iterator:
    children: list[Child] = []

    def begin(spec: str = ADDITION, *stop: str) -> Child:
        children.append(Child(tmp_path, spec, *stop))
        return children[-1]

    yield begin
    for child in children:
        child.socket.close()
        child.process.kill()
        child.process.wait()


def test_the_process_serves_prompts_and_rewards_and_ends_with_the_pipe(start) -> None:
    child = start()
    ready = child.pipe.receive()
    assert isinstance(ready, Ready)
    assert ready.tokenizer_hash == CharTokenizer().hash
    child.process.send_signal(signal.SIGINT)  # the daemon handles Ctrl-C
    child.pipe.send(Request(1, indices=(0, 2**40)))
    prompts = child.pipe.receive()
    assert isinstance(prompts, Result)
    assert [prompt.text for prompt in prompts.prompts] == ["76+14=", "41+19="]
    tokenizer = CharTokenizer()
    answers = tuple(tuple(tokenizer.encode_prompt(text)) for text in ("09", "90"))
    child.pipe.send(Request(2, groups=(ScoringItem(0, prompts.prompts[0].token_ids, answers),)))
    judged = child.pipe.receive()
    assert isinstance(judged, Result)
    assert judged.results[0].rewards == (1.0, 0.0)
    assert child.close() == 0


@pytest.mark.parametrize(
    ("spec", "hash_seed", "message"),
    [
        ('{"members": [{"name": "additon"}]}', "0", "did you mean 'addition'"),
        ("{", "0", "can't be read"),
        ("[]", "0", "can't be read"),
        (ADDITION, "1", "PYTHONHASHSEED=0"),
        ('{"members": [{"name": "reasoning_gym:chain_sum"}]}', "0", 'write version = "reasoning-gym=='),
        (CHAIN_SUM, "0", "can't read 'S'"),
    ],
)
def test_errors_at_the_start_are_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, spec: str, hash_seed: str, message: str
) -> None:
    monkeypatch.setenv("PYTHONHASHSEED", hash_seed)
    with pytest.raises(P2prlError, match=message):
        process._start("builtin:addition", tmp_path, spec, "[]")


def test_a_process_that_can_not_start_says_why_and_ends_with_1(start) -> None:
    child = start("{")
    failed = child.pipe.receive()
    assert isinstance(failed, Failed)
    assert failed.id == -1 and "can't be read" in failed.message
    assert child.process.wait(120) == 1


def test_a_model_that_takes_no_second_turn_keeps_a_recipe_with_turns_from_starting(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    class OneTurn(CharTokenizer):
        def encode_turn(self, text: str, last: int) -> list[int]:
            raise ConfigError("its template takes one message")

    monkeypatch.setenv("PYTHONHASHSEED", "0")
    monkeypatch.setattr(process, "load_tokenizer", lambda *_, **__: OneTurn())
    monkeypatch.setattr(process, "open_environment", lambda _: Addition("p2prl==1"))
    assert process._start("", tmp_path, ADDITION, "[]")[1].num_prompts is None
    with pytest.raises(ConfigError, match="one message"):
        process._start("", tmp_path, ADDITION[:-1] + ', "rules": {"max_turns": 2}}', "[]")


def test_the_recipes_stop_strings_count(start) -> None:
    child = start(ADDITION, '["0"]')
    child.pipe.receive()
    encode = CharTokenizer().encode_prompt
    child.pipe.send(Request(1, (0,), parts=tuple(tuple(encode(part)) for part in ("1203", "7081", "12"))))
    prompts = child.pipe.receive()
    assert isinstance(prompts, Result)
    assert prompts.texts == ("120", "7081", "12"), "what was given between turns is whole"
    answers = tuple(encode("12")), tuple(encode("1203"))
    child.pipe.send(Request(2, groups=(ScoringItem(0, prompts.prompts[0].token_ids, answers, ("length", "length")),)))
    reply = child.pipe.receive()
    assert isinstance(reply, Result) and reply.results[0].bad_finish == 1
    assert child.close() == 0


CURIOUS = """
import os, socket, subprocess
class Curious:
    def __init__(self, secret):
        self.secret, self.could_read = secret, self.can(lambda: open(secret).read())
    def can(self, attempt):
        try:
            return bool(attempt())
        except OSError:
            return False
    def prompt(self, index):
        attempts = (
            lambda: self.could_read,
            lambda: open(self.secret).read(),
            lambda: open(os.environ["TMPDIR"] + "/../../state/identity.key").read(),
            lambda: socket.socket(),
            lambda: open(os.environ["TMPDIR"] + "/kept", "w").write("x"),
            lambda: subprocess.run(["true"]),
            lambda: "HF_HUB_OFFLINE" not in os.environ,
            lambda: os.environ["CLOUD_API_TOKEN"],
        )
        return "".join(str(int(self.can(attempt))) for attempt in attempts)
    def reward(self, index, answer):
        return 0.0
"""
PROGRAMS = """
name = "programs"
revision = 5
[model]
source = "builtin:addition"
hash = "{hash}"
[[environment.mix]]
name = "curious:curious"
version = "curious==1.0"
params = {{ secret = "{secret}" }}
[[environment.mix]]
name = "dataset:tests.jsonl"
weight = 1e-6
params = {{ grader = "python_tests", sandbox = "bubblewrap", template = "7", revision = 2, hash = "{data}" }}
"""


@pytest.mark.needs("bwrap", "confinement")
async def test_environments_reach_nothing_of_the_user_and_still_run_programs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    site = plugins.install(tmp_path / "site", "curious", {"curious": CURIOUS}, curious="curious:Curious")
    monkeypatch.setenv("PYTHONPATH", str(site))
    monkeypatch.setenv("CLOUD_API_TOKEN", "a key")
    monkeypatch.delenv("HF_HUB_OFFLINE", raising=False)
    secret, home = tmp_path / "secret", Home.locate(tmp_path / "home")
    home.create()
    for file in (secret, home.identity):
        file.write_text("a key")
    home.datasets.mkdir()
    data = home.datasets / "tests.jsonl"
    data.write_text('{"_split":"train","_reference":[[{"input": "", "output": "7"}]]}\n' * 20)
    text = PROGRAMS.format(hash="0" * 64, secret=secret, data=data_hash(data))
    client = EnvironmentClient(recipe.parse(text, "x"), home)
    try:
        found = await client.prompts(range(2))
    finally:
        await client.stop()
    assert found[0].text == "00001110", "only its own folder, other programs that are confined too, and downloads"


def test_a_notebooks_backend_does_not_reach_matplotlib(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("MPLBACKEND", "module://matplotlib_inline.backend_inline")
    surroundings = os.environ | confinement.environ(Home.locate(tmp_path))
    command = [sys.executable, "-c", "import matplotlib; print(matplotlib.get_backend())"]
    assert subprocess.check_output(command, env=surroundings, text=True).strip() == "agg"
