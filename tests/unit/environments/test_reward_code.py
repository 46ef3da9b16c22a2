"""A founder's reward functions in the real reward process: TRL's calls, faults, confinement and consent."""

import asyncio
import contextlib
import json
import os
import socket

import psutil
import pytest
from msgspec.structs import replace

from p2prl.cli.node.service import PERMANENT_FAILURES
from p2prl.config import RewardSection as Settings
from p2prl.environments.messages import RewardInput
from p2prl.errors import ConfigError
from p2prl.founder_code import consent
from p2prl.founder_code.client import RewardClient
from p2prl.founder_code.pool import Usage, has_room
from p2prl.founder_code.source import outline, read_source, source_hash
from p2prl.recipe import find
from p2prl.recipe.sections import RewardSection
from p2prl.runtime import children, confine
from p2prl.runtime.paths import Home

GROUP = RewardInput(
    messages=({"role": "system", "content": "Be brief."}, {"role": "user", "content": "6*7?"}),
    columns_json=json.dumps({"answer": 42}),
    completions=("42", "6", "what?"),
    completion_ids=((1,), (2,), (3, 4)),
)


@pytest.fixture
async def client(tmp_path):
    made = []

    def make(source, has_consent=True, settings=None, log=None, **section):
        home = Home.locate(tmp_path / "home")
        home.create()
        code = source.encode()
        consent.store(home, code)
        consent.decide(home, source_hash(code), has_consent)
        functions = outline(code, "rewards.py").functions
        reward = RewardSection(file="rewards.py", hash=source_hash(code), functions=functions, **section)
        recipe = find("addition")[0]
        sampling = recipe.sampling.model_copy(update={"group_size": len(GROUP.completions)})
        recipe = recipe.model_copy(update={"reward": reward, "sampling": sampling})
        made.append(RewardClient(recipe, home, settings or Settings(), log))
        return made[-1]

    yield make
    for each in made:
        await each.stop()


async def test_functions_get_trls_arguments_and_are_summed_by_weight(client):
    source = """
def correct(prompts, completions, Answer, **kwargs):
    print("a notebook prints")
    assert prompts[0][0]["role"] == "system" and kwargs["completion_ids"][2] == [3, 4]
    return [10.0 * (each[0]["content"] == str(right)) for each, right in zip(completions, Answer)]

async def brief(completions):
    return [None if each[0]["content"] == "6" else -len(each[0]["content"]) for each in completions]
"""
    scores = await client(source, format="chat", weights=(1.0, 0.5)).score(GROUP)
    assert scores.values == ((10.0, -2.0), (0.0, None), (0.0, -5.0))
    assert scores.totals == (9.0, 0.0, -2.5)


async def test_a_completion_that_breaks_a_function_gets_no_advantage_and_spoils_no_other(client):
    scores = await client("def f(completions, **_):\n    return [int(each) for each in completions]\n").score(GROUP)
    assert scores.totals == (42.0, 6.0, 24.0)
    assert "ValueError" in scores.errors[2] and "line 2 of rewards.py" in scores.errors[2]


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ("return [1.0]", "returned 1 rewards for 3 completions"),
        ("return 1.0", "must return a list"),
        ("return [float('nan'), None, None]", "None or NaN"),
        ("return [float('inf')] * 3", "must lie within"),
        ("raise SystemExit", "raised SystemExit"),
        ("import os; os._exit(3)", "the reward process"),
    ],
)
async def test_a_group_without_rewards_says_why(client, body, message):
    scores = await client(f"def f(completions, **_):\n    {body}\n").score(GROUP)
    assert scores.is_unscored and message in scores.errors[0]


@pytest.mark.slow
async def test_a_thread_that_a_function_left_behind_ends_when_its_daemon_is_gone(client):
    source = """
import os, socket, sys, threading
def f(completions, **_):
    sys.modules["p2prl.pipes"].ORPHAN_S = 2.0
    threading.Thread(target=threading.Event().wait, daemon=False).start()
    socket.socket(fileno=os.dup(int(sys.argv[1]))).shutdown(socket.SHUT_RD)  # as if the daemon had hung up
    return [os.getpid()] * len(completions)
"""
    scores = await client(source).score(GROUP)
    with contextlib.suppress(psutil.NoSuchProcess):
        psutil.Process(int(scores.totals[0])).wait(60)  # this blocks the event loop, and thus the client
    assert not psutil.pid_exists(int(scores.totals[0]))


@pytest.mark.slow
async def test_a_function_that_hangs_ends_with_its_parent(client, monkeypatch):
    """A shell stands in for the daemon as the parent. The pattern backtracks for years, and holds the GIL meanwhile."""
    spawn = asyncio.create_subprocess_exec
    shells = []

    async def spawn_in_shell(*command, **options):
        shells.append(await spawn("/bin/sh", "-c", '"$@"; exit', "sh", *command, **options))
        return shells[-1]

    monkeypatch.setattr(asyncio, "create_subprocess_exec", spawn_in_shell)
    source = """
import os, re
def f(completions, **_):
    os.write(2, b"busy\\n")
    re.match("(1+)+$", "1" * 60 + "x")
"""
    reading, writing = os.pipe()
    with open(reading, "rb") as output, open(writing, "wb") as log:
        scoring = asyncio.create_task(client(source, log=log).score(GROUP))
        assert await asyncio.to_thread(output.readline) == b"busy\n"
        (process,) = psutil.Process(shells[0].pid).children()
        shells[0].kill()
        try:
            process.wait(60)  # this blocks the event loop, so that the client can't end the process
        finally:
            scoring.cancel()
            await asyncio.wait([scoring])


async def test_a_function_that_hangs_is_ended(client):
    source = "import threading\ndef f(completions, **_):\n    threading.Event().wait()\n"
    scores = await client(source, settings=Settings(timeout_s=0.2)).score(GROUP)
    assert scores.is_unscored and "reward.timeout_s" in scores.errors[0]


async def test_a_large_group_has_the_time_of_the_groups_that_it_holds(client):
    source = "import threading\ndef f(completions, **_):\n    threading.Event().wait()\n"
    size = 4 * len(GROUP.completions)
    large = replace(GROUP, completions=("42",) * size, completion_ids=((1,),) * size)
    scores = await client(source, settings=Settings(timeout_s=0.05)).score(large)
    assert "more than 0.2 s" in scores.errors[0]


@pytest.mark.skipif(bool(confine.lacks()), reason="this system can't confine processes")
@pytest.mark.parametrize("is_allowed", [False, True])
async def test_the_file_gets_only_what_the_owner_allows(client, tmp_path, monkeypatch, is_allowed):
    private = tmp_path / "private.txt"
    private.write_text("mine")
    monkeypatch.setenv("JUDGE_URL", "secret-value")
    source = f"""
import socket
def can(act):
    try:
        act()
    except OSError:
        return 0.0
    return 1.0
FOUND = [can(socket.socket), can(lambda: open({str(private)!r})), float("secret-value" in open("/proc/self/environ").read())]
def f(completions, **_):
    return FOUND
"""
    settings = Settings(network=True, secrets=("JUDGE_URL",)) if is_allowed else Settings()
    assert (await client(source, settings=settings).score(GROUP)).totals == (is_allowed, 0.0, is_allowed)


async def test_without_consent_no_process_starts(client):
    with pytest.raises(ConfigError, match="--trust-code"):
        await client("def f(completions): pass", has_consent=False).score(GROUP)


def test_the_file_is_outlined_without_being_run(tmp_path):
    text = """import re, sympy
try:
    import optional
except ImportError:
    raise SystemExit
NAME = "people/judge"
judge = pipeline("text-classification", model=NAME)
def _helper(completions): pass
def parse(text): pass
def good(completions, answer, extra=1): return completions[0][0]["content"]
"""
    (tmp_path / "windows.py").write_bytes(text.replace("\n", "\r\n").encode("utf-8-sig"))
    assert read_source(tmp_path / "windows.py") == text.encode()
    (tmp_path / "windows.py").write_text(text, "utf-16")
    with pytest.raises(ConfigError, match="windows.py.*save it as UTF-8"):
        read_source(tmp_path / "windows.py")
    found = outline(text.encode(), "rewards.py")
    assert (found.functions, found.packages, found.models) == (("good",), ("sympy",), ("people/judge",))
    assert found.reads_messages and found.required["good"] == ("completions", "answer")


async def test_groups_and_async_functions_are_scored_at_once(client):
    source = """
import asyncio, http.client
def _ask():
    line = http.client.HTTPConnection("127.0.0.1", PORT)
    line.connect()
    return [float(line.sock.recv(1))] * 3
async def helpful(completions): return await asyncio.to_thread(_ask)
async def safe(completions): return await asyncio.to_thread(_ask)
"""
    all_open = asyncio.Barrier(4)

    async def judge(reader, writer):
        await all_open.wait()
        writer.write(b"1")
        writer.close()

    async with await asyncio.start_server(judge, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        rewards = client(source.replace("PORT", str(port)), settings=Settings(network=True, concurrency=2))
        scores = await asyncio.gather(*(rewards.score(GROUP) for _ in range(4)))
    assert {each.totals for each in scores} == {(2.0, 2.0, 2.0)} and rewards.num_slots == 2


def test_the_pool_grows_only_into_free_memory_and_cores():
    waiting = [Usage(memory_bytes=10, num_running=0)] * 4
    assert has_room(waiting, memory_bytes=50, free_bytes=20, num_cores=1)
    assert not has_room(waiting, memory_bytes=49, free_bytes=20, num_cores=1)
    assert not has_room(waiting, memory_bytes=50, free_bytes=19, num_cores=1)
    assert not has_room([Usage(memory_bytes=10, num_running=1)] * 4, memory_bytes=50, free_bytes=20, num_cores=4)


async def test_a_failing_judge_gets_one_call_and_its_error_shows_no_secret(client, monkeypatch):
    monkeypatch.setenv("JUDGE_KEY", "made-up")
    source = """
import itertools, os
CALLS = itertools.count(1)
def f(completions):
    raise OSError(f"429 for {os.environ['JUDGE_KEY']} at call {next(CALLS)}")
"""
    rewards = client(source, settings=Settings(network=True, secrets=("JUDGE_KEY",)))
    assert "429 for $JUDGE_KEY" in (await rewards.score(GROUP)).failure
    assert "at call 2" in (await rewards.score(GROUP)).failure


@pytest.mark.parametrize("network", [False, True])
async def test_a_service_starts_again_if_the_judge_is_down_at_the_import(client, network):
    with pytest.raises(ConfigError) as failure:
        await client("raise OSError(503)\ndef f(completions): pass", settings=Settings(network=network)).start()
    assert (str(failure.value.exit_code) in PERMANENT_FAILURES.split()) != network
    assert ("reward.network" in str(failure.value)) != network


@pytest.mark.parametrize(("leak_bytes", "caught"), [(120_000_000, "KeyError"), (10_000_000, "Exception")])
async def test_a_process_that_leaks_is_replaced_and_no_group_suffers(client, leak_bytes, caught):
    source = f"""
KEPT = []
def f(completions):
    try:
        KEPT.append(bytes({leak_bytes}))
    except {caught}:
        return [0.0] * 3
    return [1.0] * 3
"""
    rewards = client(source, settings=Settings(memory="200MB"))
    for _ in range(250_000_000 // leak_bytes):
        assert (await rewards.score(GROUP)).totals == (1.0, 1.0, 1.0)


async def test_what_a_reward_prints_is_rotated(client, tmp_path, monkeypatch):
    monkeypatch.setattr(children, "MAX_LOG_BYTES", 1000)
    with (tmp_path / "children.log").open("ab", buffering=0) as log:
        rewards = client("def f(completions):\n    print('x' * 399)\n    return [1] * 3", log=log)
        for _ in range(10):
            await rewards.score(GROUP)
    assert sorted(path.stat().st_size for path in tmp_path.glob("children.log*")) == [400, 1000]


async def test_process_pools_copies_and_the_trainers_step_work(client):
    source = """
import multiprocessing, shutil
from concurrent.futures import ProcessPoolExecutor
def _length(text):
    return len(text)
def f(completions, trainer_state):
    shutil.copy2(__file__, "copy")
    with ProcessPoolExecutor(2) as executor, multiprocessing.get_context("spawn").Pool(1) as pool:
        assert list(executor.map(_length, completions)) == pool.map(_length, completions) == [2, 1, 5]
    return [multiprocessing.Value("i", trainer_state.global_step).value] * 3
"""
    scores = await client(source).score(replace(GROUP, step=7))
    assert (scores.failure, scores.warning, scores.totals) == ("", "", (7.0, 7.0, 7.0))


async def test_a_missing_file_is_named_although_the_function_hides_the_error(client):
    source = """
import sqlite3
def f(completions):
    try:
        sqlite3.connect("shop.sqlite").execute("select * from items")
    except Exception:
        return [0] * 3
"""
    rewards = client(source)
    for _ in range(2):
        assert "shop.sqlite" in (await rewards.score(GROUP)).warning


@pytest.mark.needs("confinement")
@pytest.mark.parametrize("settings", [Settings(), Settings(network=True), Settings(device="gpu")])
async def test_an_evaluated_completion_changes_no_file_and_reaches_no_local_socket(
    client, tmp_path, monkeypatch, settings
):
    monkeypatch.chdir(tmp_path)  # a socket's path must be short
    (tmp_path / "mine").touch()
    source = f"""
import multiprocessing, os, socket
os.chdir({str(tmp_path)!r})
def f(completions):
    eval(completions[0])
    return [1] * len(completions)
"""
    rewards = client(source, settings=settings)

    async def failure(program):
        return (await rewards.score(replace(GROUP, completions=(program,), completion_ids=((1,),)))).failure

    with socket.socket(socket.AF_UNIX) as stream, socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as datagram:
        stream.bind("stream")
        stream.listen()
        datagram.bind("datagram")
        for program in (
            "os.chmod('mine', 0o666)",
            "os.utime('mine', (0, 0))",
            "os.chown('mine', -1, os.getgid())",
            "os.setxattr('mine', 'user.x', b'')",
            "open(f.__code__.co_filename, 'a')",
            "socket.socket(1, 1).connect('stream')",
            "socket.socket(1, 2).sendto(b'x', 'datagram')",
            "socket.socketpair(1, 2)[0].sendto(b'x', 'datagram')",
        ):
            assert "PermissionError" in await failure(program), program
    assert bool(await failure("open(f'/proc/self/task/{os.getpid()}/comm', 'w')")) == (settings.device == "cpu")
    if "connect" not in confine.socket_calls(network=False):
        assert await failure("multiprocessing.Manager().list().append(1)") == ""
