"""Engine and learner on a GPU, pretended where there is none: one device, few copies, the results of the CPU."""

import math
import re
import tempfile
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
import torchgen
import yaml

from benchmarks.recipes import plain_recipe
from p2prl.errors import EngineError
from p2prl.groups.prompt_assignment import Numbers
from p2prl.models.builtin import WEIGHTS
from p2prl.models.chat.char_tokenizer import PAD_ID, CharTokenizer
from p2prl.models.load import load_module
from p2prl.models.lora import find_targets
from p2prl.models.lora_rule import lora_of
from p2prl.models.tensors import write_tensors
from p2prl.recipe.sections import LoraSection
from p2prl.records import Completion, Sampling, Segment, Trajectory, Version
from p2prl.rollout.module_weights import ModuleWeights
from p2prl.rollout.transformers_engine import TransformersEngine
from p2prl.step_records import DeltaBase, Episode, StepInput
from p2prl.trainer import protocol, warm_start
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.trainer import Trainer
from p2prl.versions.deltas import delta
from p2prl.versions.publish import write_contents
from p2prl.versions.transfer.partial import content_path
from tests import factories, pretended_gpu
from tests.snapshots import train_request

SMALL_BYTES = 4096  # drawn tokens, losses: not weights
CHANGES = {
    "full": {},
    "lora": {"learner": {"training": "lora", "lora": LoraSection(rank=4, alpha=8.0)}},
    "score norms": {"objective": {"baseline": "min_variance"}},
    "recomputed": {"objective": {"name": "decoupled_ppo", "prox": "recompute"}},
}


@pytest.fixture(scope="module")
def gpu() -> Iterator[ProcessPoolExecutor]:
    with pretended_gpu.process() as process:
        yield process


def refusals() -> None:
    gpu, cpu = torch.ones(2, device=pretended_gpu.NAME), torch.ones(2)
    attempts = (
        lambda: gpu + cpu,
        lambda: torch.cat((cpu, gpu)),
        lambda: cpu[gpu.long()],
        lambda: torch.multinomial(gpu, 1, generator=torch.Generator()),
        gpu.numpy,
    )
    for attempt in attempts:
        with pytest.raises(RuntimeError):
            attempt()
    pretended_gpu.copies.clear()
    assert ((gpu + torch.tensor(2.0))[torch.tensor([0])] * 2).tolist() == [6.0]
    assert pretended_gpu.copies.total() == 4


def test_it_refuses_what_a_gpu_refuses_and_counts_copies(gpu: ProcessPoolExecutor) -> None:
    gpu.submit(refusals).result()


def cycle(
    device: str, changes: dict[str, dict[str, Any]], rests: bool = False
) -> tuple[list, dict[str, float], dict[str, int]]:
    """Draw groups, train on them, write the next version. Return answers, metrics, and copies to the CPU."""
    torch.set_num_threads(1)
    pretended_gpu.copies.clear()
    tokenizer = CharTokenizer()
    recipe = plain_recipe("addition")[0]
    sections = {name: getattr(recipe, name).model_copy(update=values) for name, values in changes.items()}
    recipe = recipe.model_copy(update=sections)
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        module = load_module("builtin:addition", folder, torch.float32).to(device)
        engine = TransformersEngine(ModuleWeights(module), tokenizer.stop_ids, PAD_ID)
        policy = Policy.load(recipe, folder, device, offloads=rests)
        engine.load(WEIGHTS, policy.version)
        prompts = [tokenizer.encode_prompt(text) for text in ("12+34=", "9+9=", "99+99=")]
        drawn = engine.generate(prompts, 4, factories.SAMPLING, seed=1).completions
        groups = tuple(
            factories.group(
                prompt_ids=tuple(prompt),
                versions=(policy.version,),
                trajectories=tuple(Trajectory(answer, float(number % 2)) for number, answer in enumerate(answers)),
            )
            for prompt, answers in zip(prompts, drawn, strict=True)
        )
        ids = tuple(bytes([number]) * 32 for number in range(len(groups)))
        learner = Trainer(recipe, policy, folder / "checkpoints")
        bases = () if policy.adapters else (DeltaBase(policy.version, str(WEIGHTS)),)
        step = StepInput(groups, ids, ((0,),) * len(groups), policy.version, 1, 0.0)
        reply = learner.handle(train_request(0, step, folder))
        assert isinstance(reply, protocol.Trained)
        written = write_contents(Path(reply.report.path), reply.report.version.hash, folder, bases, keyframe=False)
        for content in written.contents[: len(bases)]:
            delta.apply(
                WEIGHTS,
                [content_path(folder, content.content_hash)],
                folder / "again",
                expected=reply.report.version.hash,
            )
        assert policy.device.type == ("cpu" if rests else torch.device(device).type)
        return drawn, reply.report.metrics, dict(pretended_gpu.copies)


@pytest.mark.slow
@pytest.mark.parametrize("changes", CHANGES.values(), ids=CHANGES)
def test_a_gpu_gives_what_the_cpu_gives(gpu: ProcessPoolExecutor, changes: dict[str, dict[str, Any]]) -> None:
    answers, metrics, copies = gpu.submit(cycle, pretended_gpu.NAME, changes).result()
    expected_answers, expected, _ = cycle("cpu", changes)
    assert answers == expected_answers
    assert metrics["skipped"] == 0 < metrics["grad_norm"]
    for name in ("loss", "grad_norm", "ess_ratio"):
        assert metrics[name] == pytest.approx(expected[name], rel=1e-3, abs=1e-6)
    large = {place.partition(":")[0] for place, num_bytes in copies.items() if num_bytes > SMALL_BYTES}
    assert large == {"p2prl.models.tensors"}, f"more than the new version was copied: {copies}"


@pytest.mark.parametrize("changes", [CHANGES["full"], CHANGES["lora"]], ids=["full", "lora"])
def test_a_learner_that_shares_the_gpu_leaves_it_between_steps(
    gpu: ProcessPoolExecutor, changes: dict[str, Any]
) -> None:
    answers, metrics, _ = gpu.submit(cycle, pretended_gpu.NAME, changes, True).result()
    expected_answers, expected, _ = cycle("cpu", changes)
    assert answers == expected_answers
    assert metrics["grad_norm"] == pytest.approx(expected["grad_norm"], rel=1e-3)


def sharing_trainer(device: str, training: str, folder: Path) -> tuple[Policy, Trainer]:
    torch.set_num_threads(1)
    recipe = plain_recipe("addition")[0]
    recipe = recipe.model_copy(update={"learner": recipe.learner.model_copy(update=CHANGES[training].get("learner"))})
    policy = Policy.load(recipe, folder, device, offloads=True)
    return policy, Trainer(recipe, policy, folder / "checkpoints")


def take_turn(trainer: Trainer, snapshot: Path, restored: DeltaBase | None = None) -> None:
    completions = (Completion((3 + number, 4), bytes(8), (Segment(0, 2),), "stop") for number in range(2))
    trajectories = tuple(Trajectory(each, float(number)) for number, each in enumerate(completions))
    group = factories.group(prompt_ids=(5, 6, 7), versions=(trainer.version,), trajectories=trajectories)
    snapshot.touch()
    step = StepInput((group,), (b"a" * 32,), ((0,),), trainer.version, 1, 1.0)
    trainer.handle(protocol.Train(0, step, snapshot=str(snapshot), restored=restored))
    trainer.handle(protocol.EndTurn(0))


def devices_of(policy: Policy) -> set[str]:
    moments = [value for state in policy.optimiser.moments.values() for value in state.values()]
    bases = [adapter.base for adapter in policy.adapters.values() if isinstance(adapter.base, torch.Tensor)]
    return {value.device.type for value in (*moments, *bases, *policy.trained, *policy.module.parameters())}


def imitate(device: str, training: str, card: str, folder: Path) -> tuple[list[float], int, set[str]]:
    """Return a warm start's losses, the bytes that its third step moves, and the devices that are used afterwards."""
    folder.mkdir()
    policy, trainer = sharing_trainer(device, training, folder)
    parent = policy.version
    (folder / "warm").touch()
    gradient = warm_start.likelihood_gradient
    losses = []
    moved = []

    def crowded_gradient(*arguments: Any) -> Any:
        if card == "crowded" and len(losses) == 1 and policy.optimiser.moments[0]["exp_avg"].device.type != "cpu":
            raise torch.OutOfMemoryError("out of memory")
        return gradient(*arguments)

    with (
        mock.patch("p2prl.trainer.model.policy.free_bytes", return_value=0 if card == "small" else math.inf),
        mock.patch.object(warm_start, "likelihood_gradient", crowded_gradient),
    ):
        for number in range(3 if card == "interrupted" else 4):
            pretended_gpu.copies.clear()
            pretended_gpu.uploads.clear()
            snapshot = str(folder / "warm") if number == 3 else ""
            reply = trainer.handle(
                protocol.Imitate(0, parent, 1, number, (Episode((5, 6, 7), ((3, 4),)),), 1e-3, snapshot)
            )
            assert isinstance(reply, protocol.Imitated)
            losses.append(reply.loss)
            moved.append(pretended_gpu.copies.total() + pretended_gpu.uploads.total())
    trainer.handle(protocol.EndTurn(0))
    if card != "interrupted":
        take_turn(trainer, folder / "next")
    return losses, moved[2], devices_of(policy)


@pytest.mark.parametrize("training", ["full", "lora"])
@pytest.mark.parametrize("card", ["large", "small", "crowded", "interrupted"])
def test_a_warm_start_stays_on_the_card_where_it_fits_and_then_leaves_it(
    gpu: ProcessPoolExecutor, training: str, card: str, tmp_path: Path
) -> None:
    losses, moved_bytes, devices = gpu.submit(imitate, pretended_gpu.NAME, training, card, tmp_path / "gpu").result()
    assert losses == pytest.approx(imitate("cpu", training, card, tmp_path / "cpu")[0], rel=1e-2)
    assert (moved_bytes < SMALL_BYTES) == (card in ("large", "interrupted")), moved_bytes
    assert devices == {"cpu"}


def recover(training: str, folder: Path) -> set[str]:
    policy, trainer = sharing_trainer(pretended_gpu.NAME, training, folder)
    take_turn(trainer, folder / "restored", DeltaBase(policy.version, str(WEIGHTS)))
    take_turn(trainer, folder / "next")
    assert policy.optimiser.num_steps == 1
    return devices_of(policy)


@pytest.mark.parametrize("training", ["full", "lora"])
def test_a_recovery_leaves_the_optimiser_in_ram(gpu: ProcessPoolExecutor, training: str, tmp_path: Path) -> None:
    assert gpu.submit(recover, training, tmp_path).result() == {"cpu"}


def sleep_within_answers(device: str) -> list[Any]:
    """Draw answers with an engine that leaves the GPU after the second token and comes back with the same weights."""
    torch.set_num_threads(1)
    tokenizer = CharTokenizer()
    with tempfile.TemporaryDirectory() as name:
        module = load_module("builtin:addition", Path(name), torch.float32).to(device)
        engine, version, calls = (
            TransformersEngine(ModuleWeights(module), tokenizer.stop_ids, PAD_ID),
            Version(0, 0, bytes(32)),
            [],
        )
        engine.load(WEIGHTS, version)

        def between(may_load: bool) -> None:
            calls.append(may_load)
            if may_load and len(calls) == 2 and device != "cpu":
                engine.sleep()
                assert {value.device.type for value in module.parameters()} == {"cpu"}
                engine.load(WEIGHTS, version)

        prompts = [tokenizer.encode_prompt(text) for text in ("12+34=", "99+99=")]
        drawn = engine.generate(prompts, 4, factories.SAMPLING, 1, between)
        assert len(calls) > 2
        return [[answer.token_ids for answer in answers] for answers in drawn.completions]


def test_answers_survive_a_sleep_of_the_engine(gpu: ProcessPoolExecutor) -> None:
    assert gpu.submit(sleep_within_answers, pretended_gpu.NAME).result() == sleep_within_answers("cpu")


def wake_with_adapters(precision: str, folder: Path) -> None:
    module = load_module("builtin:addition", folder, torch.bfloat16)
    lora = lora_of(plain_recipe("addition-lora")[0].model_copy(update={"revision": 3}))
    adapters = {}
    for name, target in find_targets(module, lora.targets).items():
        adapters[f"{name}.lora_a"] = torch.randn(lora.rank, target.num_inputs)
        adapters[f"{name}.lora_b"] = torch.randn(target.num_outputs, lora.rank)
    version = Version(1, 1, write_tensors(adapters, folder / "adapters"))
    weights = ModuleWeights(module, lora, WEIGHTS, precision=precision, device=pretended_gpu.NAME)
    engine = TransformersEngine(weights, (), PAD_ID)
    engine.load(folder / "adapters", version)
    before = [value.cpu().clone() for value in (*module.parameters(), *module.buffers())]
    engine.sleep()
    assert all(value.untyped_storage().nbytes() == value.itemsize for value in module.parameters())
    with pytest.raises(EngineError, match="can't load"):
        engine.load(folder / "missing", version)
    with pytest.raises(EngineError, match="no weights"):
        engine.generate([[3]], 1, factories.SAMPLING, 1)
    engine.load(folder / "adapters", version)
    for value, expected in zip((*module.parameters(), *module.buffers()), before, strict=True):
        assert torch.equal(value.cpu(), expected)


@pytest.mark.parametrize("precision", ["bfloat16", "int8"])
def test_a_sleeping_engine_keeps_no_weights_and_reads_them_all_again(
    gpu: ProcessPoolExecutor, precision: str, tmp_path: Path
) -> None:
    gpu.submit(wake_with_adapters, precision, tmp_path).result()


def operations_of_the_engine(precision: str) -> set[str]:
    tokenizer = CharTokenizer()
    with tempfile.TemporaryDirectory() as name:
        module = load_module(
            "builtin:addition", Path(name), torch.float32 if precision == "float32" else torch.bfloat16
        )
        pretended_gpu.operations.clear()
        weights = ModuleWeights(module, precision=precision, device=pretended_gpu.NAME)
        engine = TransformersEngine(weights, tokenizer.stop_ids, PAD_ID)
        engine.load(WEIGHTS, Version(0, 0, bytes(32)))
        prompts = [tokenizer.encode_prompt(text) for text in ("1+3=", "99+99=")]
        for numbers in ((), (Numbers(bytes(32)),) * 2):
            engine.generate(prompts, 2, Sampling(0.8, 0.9, 5, 4), 1, numbers=numbers)
    return pretended_gpu.operations


@pytest.mark.parametrize("precision", ["float32", "int8"])
def test_apples_gpu_has_every_operation_of_the_engine(gpu: ProcessPoolExecutor, precision: str) -> None:
    """By torch's own table of kernels. "float64", which that GPU lacks, is in no entry."""
    table = Path(torchgen.__file__).with_name("packaged") / "ATen/native/native_functions.yaml"
    entries = {each["func"].partition("(")[0]: each for each in yaml.load(table.read_text(), yaml.CSafeLoader)}

    def exists(name: str) -> bool:
        entry = entries.get(name, {"dispatch": {}})
        if "structured_delegate" in entry:
            return exists(entry["structured_delegate"])
        return bool(re.search(r"\bMPS\b|Composite", ",".join(entry.get("dispatch", ["Composite"]))))

    used = gpu.submit(operations_of_the_engine, precision).result()
    assert len(used) > 20 and {name for name in used if not exists(name)} == set()
