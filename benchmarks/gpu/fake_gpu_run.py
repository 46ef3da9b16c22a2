"""One turn of engine and trainer on a fake GPU, for `bin/bench fake-gpu`. Prints each stage's bytes as a line of JSON.

Files and probes need values, so they are left out here.
"""

import json
import random
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import torch
from transformers import AutoModelForCausalLM

from benchmarks.gpu.fake_cuda import FakeCuda
from benchmarks.gpu.gpu_check import QWEN3, config_of
from p2prl.models.lora_rule import lora_of
from p2prl.models.shape import parse_config
from p2prl.planning.engine import Machine
from p2prl.planning.machine import Hardware, make_plan
from p2prl.recipe import find
from p2prl.recipe.presets import HUB_OBJECTIVE
from p2prl.recipe.sections import ObjectiveSection
from p2prl.records import Completion, Group, Sampling, Segment, Trajectory
from p2prl.rollout.module_weights import ModuleWeights
from p2prl.rollout.transformers_engine import TransformersEngine
from p2prl.step_records import StepInput
from p2prl.trainer import protocol
from p2prl.trainer.model.layers import narrow
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.trainer import Trainer
from p2prl.trainer.version_files import Folders, StoredVersion
from tests import factories

CONFIG = config_of(QWEN3[1])
DICE = random.Random(0)


def tokens(count: int) -> tuple[int, ...]:
    return tuple(DICE.choices(range(CONFIG.vocab_size), k=count))


def group(prompt_tokens: int, completion_tokens: int) -> Group:
    segments = (Segment(0, completion_tokens),)
    completions = (
        Completion(tokens(completion_tokens), bytes(4 * completion_tokens), segments, "stop") for _ in range(8)
    )
    trajectories = tuple(Trajectory(each, float(number % 2)) for number, each in enumerate(completions))
    return factories.group(prompt_ids=tokens(prompt_tokens), versions=(factories.BASE,), trajectories=trajectories)


def without_files(state: dict[str, torch.Tensor]) -> None:
    def write_payloads(path, payloads) -> bytes:
        for payload in payloads:
            payload.read()
        return bytes(32)

    replacements = {
        "models.packed_attention.scaled_dot_product_attention": torch.nn.functional.scaled_dot_product_attention,
        "rollout.decoding.step.scaled_dot_product_attention": torch.nn.functional.scaled_dot_product_attention,
        "models.tensors.checked_tensors": lambda *_: state.items(),
        "rollout.module_weights.map_state": lambda _: state,
        "rollout.module_weights.is_adapter_file": lambda _: False,
        "trainer.model.lm_head._is_last": lambda *_: True,
        "trainer.model.policy.why_no_packing": lambda _: "",
        "trainer.model.policy.payload_of": lambda name, tensor: SimpleNamespace(read=tensor.cpu),
        "trainer.trainer.store_version": lambda write, *_: StoredVersion(Path(), write(Path(), write_payloads)),
    }
    for name, replacement in replacements.items():
        mock.patch(f"p2prl.{name}", replacement).start()


def main(training: str, card_bytes: int, folder: Path) -> None:
    recipe = find("qwen-five-tasks")[0]
    learner = recipe.learner.model_copy(update={"training": training})
    recipe = recipe.model_copy(update={"learner": learner, "objective": ObjectiveSection(**HUB_OBJECTIVE)})
    hardware = Hardware(Machine("cuda", card_bytes, frozenset({"transformers"})), ram_bytes=64 * 10**9)
    plan = make_plan(recipe, parse_config(CONFIG.to_dict(), "Qwen3"), hardware)
    gpu = FakeCuda()

    @contextmanager
    def stage(name: str, planned) -> Iterator[None]:
        gpu.peak = gpu.now
        gpu.operations.clear()
        with gpu:
            yield
        found = {"stage": name, "peak": gpu.peak, "after": gpu.now, "uses_tensor_cores": "mm.dtype" in gpu.operations}
        print(json.dumps(found | {"planned": planned.total - planned.other, "overhead": planned.other}), flush=True)

    with gpu.fakes:
        generating, trained, stored = (AutoModelForCausalLM.from_config(CONFIG).eval() for _ in range(3))
        state = {name: weight.detach() for name, weight in stored.named_parameters()}
        without_files(state)
        narrow(trained)
        policy = Policy(trained, learner, factories.BASE, bases=state, device="cuda")
    pairs = {name: (adapter.a, adapter.b) for name, adapter in policy.adapters.items()}
    mock.patch("p2prl.rollout.module_weights.read_pairs", return_value=pairs).start()
    with stage("load", plan.engine_memory):
        weights = ModuleWeights(generating, lora_of(learner), Path(), device="cuda")
        engine = TransformersEngine(weights, (), 0, batch_tokens=plan.engine.batch_tokens)
        engine.load(Path(), factories.BASE)
    with stage("generate", plan.engine_memory):
        engine.submit(
            0, [tokens(1024) for _ in range(plan.engine.batch_tokens // 16384)], 8, Sampling(1.0, 0.9, 0, 1024), 0
        )
        engine.step(lambda _: None)
        engine.step(lambda _: None)
    with stage("sleep", plan.engine_memory):
        engine.sleep()
    with stage("train and publish", plan.learner_memory):
        trainer = Trainer(recipe, policy, Folders(folder, folder), folder, pass_tokens=plan.pass_limit)
        # The first group fills a micro-batch. The second has a long prompt, and needs two.
        groups = (group(32, (plan.pass_tokens - 32) // 8), group(plan.pass_tokens // 3, plan.pass_tokens // 9))
        step = StepInput(groups, (b"a" * 32, b"b" * 32), ((0,), (0,)), factories.BASE, 1, 1.0)
        reply = trainer.handle(protocol.Train(0, step))
        assert not reply.report.metrics["skipped"], reply.notes
        trainer.release_gpu()
    with stage("wake", plan.engine_memory):
        engine.load(Path(), reply.report.version)
        engine.step(lambda _: None)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        main(sys.argv[1], int(sys.argv[2]), Path(scratch))
