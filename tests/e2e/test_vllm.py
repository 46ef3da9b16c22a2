"""The engine process with a real vLLM on the CPU: exact log-probs over changes of weights, loopback alone, a clean end."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import numpy as np
import psutil
import pytest
import torch
from transformers import DynamicCache

from p2prl.errors import P2prlError
from p2prl.groups.prompt_assignment import Numbers
from p2prl.models.inverse_cdf import interval, uniform
from p2prl.models.load import load_module, prepare
from p2prl.models.lora import find_targets, merge
from p2prl.models.lora_rule import Lora
from p2prl.models.stop_strings import load_stop_strings
from p2prl.models.tensors import load_into, write_state, write_tensors
from p2prl.records import Completion, Sampling, Tokens, Version
from p2prl.rollout import messages
from p2prl.rollout.decoding.sampling import filtered_logprobs
from p2prl.rollout.engine import numbers_of_row
from p2prl.runtime.children import Child
from p2prl.runtime.failure import FailureKind, kind_of
from tests import tiny_model

pytestmark = [pytest.mark.slow, pytest.mark.needs("vllm"), pytest.mark.timeout(900)]
PATIENCE_S = 300.0  # on two cores that have other work too
LONGEST = 900  # two loads come before its end, whatever else the machine does
PROMPTS = tuple(tuple(range(5, 5 + length)) for length in (3, 140, 17))
MANY_PROMPTS = tuple(tuple(5 + (7 * row + place) % 240 for place in range(250)) for row in range(16))
SHORT, LONG = Sampling(1.0, 1.0, 0, 8), Sampling(0.8, 1.0, 0, LONGEST)
LORA = Lora(2, 4.0, ("q_proj", "up_proj"), random_residuals=True)


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tiny_model.make(tmp_path_factory.mktemp("tiny") / "model")


class Engine:
    def __init__(
        self,
        model: Path,
        lora: Lora | None = None,
        stop: tuple[str, ...] = (),
        dictated: bool = False,
    ) -> None:
        # One cache for all tests: vLLM keeps there what it needs ten seconds to find out about a model.
        self.source, self.cache = f"folder:{model}", model.parent / "cache"
        self.files = prepare(self.source, self.cache, lambda _: None)
        stop_ids = (1,) if stop else ()  # without, each answer is as long as it may be
        self.setup = messages.Setup(
            self.source, str(self.cache), stop_ids, 0, engine="vllm", dtype="float32", lora=lora, group_size=4,
            max_new_tokens=LONGEST, max_batch_tokens=32768, stop=stop, dictated=dictated,
        )  # fmt: skip
        self.child = Child(
            "p2prl.rollout.engine_process", (), messages.Reply, environ={"OMP_NUM_THREADS": "1"}, patience_s=30.0
        )
        self.notices: list[object] = []
        self.child.on_notice = self.notices.append

    async def load(self, path: Path, version: Version) -> None:
        await self.child.request(lambda number: messages.Load(number, str(path), version), timeout_s=PATIENCE_S)

    async def draw(
        self, version: Version, seed: int, sampling: Sampling, prompts: tuple[Tokens, ...] = PROMPTS
    ) -> messages.Generated | messages.Outdated:
        numbers = numbers_of(seed) if self.setup.dictated and len(prompts) == len(PROMPTS) else ()
        return await self.child.request(
            lambda number: messages.Generate(number, version, prompts, 4, sampling, seed, numbers), timeout_s=PATIENCE_S
        )

    def module(self, path: Path | None = None) -> torch.nn.Module:
        """The model in float32 with the weights of a file, or with its own."""
        found = load_module(self.source, self.cache, torch.float32)
        if path is not None:
            load_into(found, path)
        return found


def numbers_of(seed: int) -> tuple[Numbers, ...]:
    """Return numbers for PROMPTS, as if tokens of earlier turns came before."""
    return tuple(Numbers(bytes([seed, place]) * 16, first=5 * place) for place in range(len(PROMPTS)))


@pytest.fixture
async def engine(model: Path) -> AsyncIterator[Engine]:
    made = Engine(model, dictated=True)
    await made.child.start(made.setup, timeout_s=600)
    yield made
    await made.child.stop()


def check(
    modules: dict[Version, torch.nn.Module],
    generated: messages.Generated,
    sampling: Sampling,
    prompts: tuple[Tokens, ...] = PROMPTS,
) -> None:
    """Each token's log-prob is that of a fresh forward under the version it is stamped with."""
    for prompt, group in zip(prompts, generated.completions, strict=True):
        for answer in group:
            first, drawn = 0, np.frombuffer(answer.logprobs, "<f4")
            for part in answer.segments:
                own = slice(first, first + part.num_tokens)
                likely = fresh(modules[generated.versions[part.version]], prompt, answer, sampling)
                expected = likely.gather(1, torch.tensor(answer.token_ids)[:, None])[:, 0].numpy()
                # Of another version: .1 and more.
                np.testing.assert_allclose(drawn[own], expected[own], atol=5e-3, rtol=0)
                first += part.num_tokens
            assert first == len(answer.token_ids)


def fresh(module: torch.nn.Module, prompt: tuple[int, ...], answer: Completion, sampling: Sampling) -> torch.Tensor:
    with torch.no_grad():
        ids = torch.tensor([[*prompt, *answer.token_ids]])
        logits = module(input_ids=ids, use_cache=False).logits[0, len(prompt) - 1 : -1]
    return filtered_logprobs(logits, sampling)


def check_numbers(
    modules: dict[Version, torch.nn.Module],
    generated: messages.Generated,
    sampling: Sampling,
    seed: int,
    prompts: tuple[Tokens, ...] = PROMPTS,
) -> None:
    """Each token is the one that its number gives under the version it is stamped with."""
    for row in range(4 * len(PROMPTS)):
        prompt, answer = prompts[row // 4], generated.completions[row // 4][row % 4]
        ids = torch.tensor(answer.token_ids)
        versions = [part.version for part in answer.segments for _ in range(part.num_tokens)]
        likely = {place: fresh(modules[generated.versions[place]], prompt, answer, sampling) for place in set(versions)}
        low, high = interval(torch.stack([likely[place][at] for at, place in enumerate(versions)]), ids)
        given = uniform(numbers_of_row(numbers_of(seed), row, 4).take(len(ids)))
        assert ((low - 1e-3 < given) & (given < high + 1e-3)).all()


def versions(engine: Engine, folder: Path) -> dict[Version, Path]:
    """The base, and two that differ from it a lot."""
    found = {Version(0, 0, engine.files.hash): engine.files.weights}
    for step in (1, 2):
        module = engine.module()
        torch.manual_seed(step)
        with torch.no_grad():
            for parameter in module.parameters():
                parameter += 0.1 * torch.randn_like(parameter)
        path = folder / f"{step}"
        found[Version(1, step, write_state(module, path))] = path
    return found


def adapted(engine: Engine, path: Path, step: int) -> torch.nn.Module:
    """Writes a version's adapters; the model with them merged."""
    module, pairs, source = engine.module(), {}, torch.Generator().manual_seed(step)
    with torch.no_grad():
        for name, target in find_targets(module, LORA.targets).items():
            a = (0.3 * torch.randn(LORA.rank, target.num_inputs, generator=source)).bfloat16()
            b = (0.3 * torch.randn(target.num_outputs, LORA.rank, generator=source)).bfloat16()
            pairs |= {f"{name}.lora_a": a, f"{name}.lora_b": b}
            target.weight.copy_(merge(target.weight, (a, b), LORA))
    write_tensors(pairs, path)
    return module


def check_with_kept_cache(
    modules: dict[Version, torch.nn.Module], generated: messages.Generated, sampling: Sampling
) -> None:
    """Each token's log-prob is that of its version, which attends to keys and values that earlier versions made."""
    for prompt, group in zip(PROMPTS, generated.completions, strict=True):
        for answer in group:
            ids, cache, parts = torch.tensor([[*prompt, *answer.token_ids]]), DynamicCache(), []
            end = len(prompt) - 1
            for part in answer.segments:
                begin, end = cache.get_seq_length(), end + part.num_tokens
                with torch.no_grad():
                    logits = modules[generated.versions[part.version]](input_ids=ids[:, begin:end], cache=cache).logits
                parts.append(filtered_logprobs(logits[0, -part.num_tokens :], sampling))
            expected = torch.cat(parts).gather(1, ids[0, len(prompt) :, None])[:, 0].numpy()
            np.testing.assert_allclose(np.frombuffer(answer.logprobs, "<f4"), expected, atol=5e-3, rtol=0)


async def draw_over_loads(
    engine: Engine, paths: dict[Version, Path], *, sleeps: bool = True
) -> list[messages.Generated]:
    """Answers to LONG that begin under the first version, while the others are loaded, the last after a sleep.

    On a CPU vLLM keeps its memory in its sleep, but stops and wakes its scheduler as on a GPU.
    """
    base, *later = paths
    await engine.load(paths[base], base)
    drawing = [asyncio.create_task(engine.draw(base, seed, LONG)) for seed in range(2)]
    for version in later:
        await asyncio.sleep(0)  # what was asked for is on its way; a load waits until each answer of it has begun
        if version == later[-1]:
            await engine.draw(later[-2], 2, SHORT, PROMPTS[:1])  # so that the long ones have tokens of that version
            assert not sleeps or isinstance(
                await engine.child.request(messages.Sleep, timeout_s=PATIENCE_S), messages.Asleep
            )
        await engine.load(paths[version], version)
    used, found = set[Version](), []
    for generated in await asyncio.gather(*drawing):
        assert isinstance(generated, messages.Generated)
        assert generated.versions[0] == base
        assert [len(group) for group in generated.completions] == [4, 4, 4]
        used |= set(generated.versions)
        found.append(generated)
    assert used == set(paths), "no load came in mid-answer: this shows nothing"
    return found


async def test_weights_change_in_mid_answer_and_nothing_is_lost(engine: Engine, tmp_path: Path, wait_gone) -> None:
    paths = versions(engine, tmp_path)
    base, _, two = paths
    modules = {version: engine.module(path) for version, path in paths.items()}
    for seed, generated in enumerate(await draw_over_loads(engine, paths)):
        check(modules, generated, LONG)
        check_numbers(modules, generated, LONG, seed)
    outdated = await engine.draw(base, 1, SHORT)
    assert isinstance(outdated, messages.Outdated) and outdated.version == two
    filtered = Sampling(1.2, 0.9, 20, 16)
    generated = await engine.draw(two, 1, filtered)
    assert isinstance(generated, messages.Generated)
    again = await engine.draw(two, 1, filtered)
    assert isinstance(again, messages.Generated) and again.completions == generated.completions
    check(modules, generated, filtered)
    check_numbers(modules, generated, filtered, 1)
    generated = await engine.draw(two, 4, SHORT, MANY_PROMPTS)  # more tokens at once than a step of vLLM takes
    assert isinstance(generated, messages.Generated)
    check(modules, generated, SHORT, MANY_PROMPTS)
    with pytest.raises(P2prlError, match="no such|No such"):
        await engine.load(tmp_path / "missing", base)
    write_tensors({"other.weight": torch.zeros(2, 2)}, tmp_path / "other")
    with pytest.raises(P2prlError, match="of another model"):
        await engine.load(tmp_path / "other", base)
    assert isinstance(await engine.draw(two, 3, filtered), messages.Generated)
    await ends_without_a_trace(engine, wait_gone)


async def test_an_overflow_of_the_cache_loses_no_completion_and_shortens_none(model: Path, tmp_path: Path) -> None:
    """Short completions teach the engine to admit six groups at once, and then come completions of all lengths."""
    engine = Engine(model, dictated=True)
    paths = versions(engine, tmp_path)
    base, later, _ = paths
    modules = {version: engine.module(path) for version, path in paths.items()}
    stop_ids = (1, int(modules[base](torch.tensor([PROMPTS[0]])).logits[0, -1].argmax()))
    prompts = tuple(prompt[:100] for prompt in MANY_PROMPTS[:3])
    block = 128
    num_blocks = 24
    mixed = Sampling(4.0, 1.0, 0, 600)
    sizes = {"max_new_tokens": mixed.max_new_tokens, "max_batch_tokens": (num_blocks + 1) * block}
    ready = await engine.child.start(msgspec.structs.replace(engine.setup, stop_ids=stop_ids, **sizes), timeout_s=600)
    try:
        await engine.load(paths[base], base)
        taught = await engine.draw(base, 0, Sampling(1.0, 1.0, 1, mixed.max_new_tokens), PROMPTS[:1] * 32)
        assert isinstance(taught, messages.Generated)
        assert ready.num_answers == 4 and taught.num_answers >= 24
        drawing = [asyncio.create_task(engine.draw(base, seed, mixed, prompts)) for seed in range(2)]
        await asyncio.sleep(0)
        await engine.load(paths[later], later)
        lengths = []
        for seed, generated in enumerate(await asyncio.gather(*drawing)):
            assert isinstance(generated, messages.Generated)
            assert [len(group) for group in generated.completions] == [4, 4, 4]
            check(modules, generated, mixed, prompts)
            check_numbers(modules, generated, mixed, seed, prompts)
            for completion in (each for group in generated.completions for each in group):
                *earlier, last = completion.token_ids
                assert set(stop_ids).isdisjoint(earlier)
                assert last in stop_ids or len(completion.token_ids) == mixed.max_new_tokens
                lengths.append(len(prompts[0]) + len(earlier))
        wanted = max(blocks * sum(length > (blocks - 1) * block for length in lengths) for blocks in range(1, 6))
        assert wanted > num_blocks, "the cache did not overflow: this shows nothing"
    finally:
        await engine.child.stop()


FAILING_WORKER = """
import sys

if "--multiprocessing-fork" in sys.orig_argv:  # vLLM has spawned this process
    import subprocess, torch
    from vllm.v1.worker import worker_base

    def fail(*_):
        {fault}

    worker_base.WorkerWrapperBase.init_device = fail
"""
FULL_DEVICE = (
    "from types import SimpleNamespace as Of; from vllm.v1.worker.utils import request_memory; "
    "request_memory(Of(free_memory=1, total_memory=2**30, device_='cuda:0'), Of(gpu_memory_utilization=0.5))"
)


@pytest.mark.parametrize(
    ("fault", "named", "kind"),
    [
        pytest.param("subprocess.run(['no-such-compiler'])", "no-such-compiler", FailureKind.OTHER, id="compiler"),
        pytest.param(FULL_DEVICE, "cuda:0", FailureKind.OUT_OF_MEMORY, id="memory", marks=pytest.mark.long),
    ],
)
async def test_a_failed_start_names_its_cause(model: Path, tmp_path: Path, fault: str, named: str, kind: FailureKind):
    (tmp_path / "sitecustomize.py").write_text(FAILING_WORKER.format(fault=fault))
    child = Child("p2prl.rollout.engine_process", (), messages.Reply, environ={"PYTHONPATH": str(tmp_path)})
    with pytest.raises(P2prlError, match=named) as caught:
        await child.start(Engine(model).setup, timeout_s=600)
    assert kind_of(caught.value) is kind


async def ends_without_a_trace(engine: Engine, wait_gone) -> None:
    """Stop an engine that has drawn, which talked on loopback alone and leaves nothing behind."""
    process = psutil.Process(engine.child.pid)
    tree = [process, *process.children(recursive=True)]
    sockets = [found for one in tree for found in one.net_connections("inet")]
    assert any(found.status == psutil.CONN_LISTEN for found in sockets), "none was found: this shows nothing"
    ends = {end.ip for found in sockets for end in (found.laddr, found.raddr) if end}
    assert ends <= {"127.0.0.1", "::1"}
    shared = {mapped.path for one in tree for mapped in one.memory_maps() if mapped.path.startswith("/dev/shm/")}
    assert isinstance(engine.notices[0], messages.Planned)
    await engine.child.stop()
    await asyncio.to_thread(wait_gone, tree)  # multiprocessing's tracker clears up last
    assert [path for path in shared if Path(path).exists()] == []


def takes_all_of_vllm_with_it_when_killed(engine: Engine, wait_gone) -> None:
    process = psutil.Process(engine.child.pid)
    tree = [process, *process.children(recursive=True)]
    assert any(one.name().startswith("VLLM") for one in tree), "there is nothing that could stay"
    process.kill()
    wait_gone(tree)  # our loop stands still meanwhile: no daemon clears up


async def test_adapters_change_in_mid_answer(model: Path, tmp_path: Path) -> None:
    """Nobody audits these completions, so they keep their cache. A new request with the same prompt does not get it."""
    engine = Engine(model, LORA)
    base = Version(0, 0, engine.files.hash)
    paths = {base: engine.files.weights} | {Version(1, step, bytes(32)): tmp_path / f"{step}" for step in (1, 2)}
    modules = {base: engine.module()}
    modules |= {version: adapted(engine, paths[version], version.step) for version in paths if version != base}
    await engine.child.start(engine.setup, timeout_s=600)
    try:
        for generated in await draw_over_loads(engine, paths, sleeps=False):
            check_with_kept_cache(modules, generated, LONG)
        with pytest.raises(P2prlError, match="of another recipe"):
            await engine.load(engine.files.weights, Version(1, 3, bytes(32)))
        generated = await engine.draw(Version(1, 2, bytes(32)), 4, SHORT)
        assert isinstance(generated, messages.Generated)
        check(modules, generated, SHORT)
    finally:
        await engine.child.stop()


async def test_an_answer_ends_by_a_stop_string_and_a_killed_engine_leaves_nothing(model: Path, wait_gone) -> None:
    engine = Engine(model, stop=("w7", "w12 w"))
    base = Version(0, 0, engine.files.hash)
    stops = load_stop_strings(engine.setup.stop, engine.source, engine.cache, (1,))
    await engine.child.start(engine.setup, timeout_s=600)
    try:
        await engine.load(engine.files.weights, base)
        sampling = Sampling(1.0, 1.0, 0, LONGEST, engine.setup.stop)
        rounds = [await engine.draw(base, seed, sampling) for seed in range(3)]  # what ended made room again
        for generated in rounds:
            assert isinstance(generated, messages.Generated)
            check({base: engine.module()}, generated, sampling)
            answers = [answer for group in generated.completions for answer in group]
            assert all(stops.matches_finish_reason(answer.token_ids, answer.finish_reason) for answer in answers)
            assert any(answer.finish_reason == "stop" and answer.token_ids[-1] != 1 for answer in answers)
            assert generated.num_tokens == sum(len(answer.token_ids) for answer in answers)
        with pytest.raises(P2prlError, match="stop strings"):
            await engine.draw(base, 1, Sampling(1.0, 1.0, 0, LONGEST))
        takes_all_of_vllm_with_it_when_killed(engine, wait_gone)
    finally:
        await engine.child.stop()
