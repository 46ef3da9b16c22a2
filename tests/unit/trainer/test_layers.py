"""LoRA is exact: the module runs on the written adapters, and their gradient follows from the chain rule."""

import copy
from pathlib import Path

import msgspec
import pytest
import torch
import transformers
from safetensors.torch import load_file, save_file

from p2prl.errors import BadRecord, ConfigError
from p2prl.models.load import load_module
from p2prl.models.lora import merge
from p2prl.models.lora_rule import Lora
from p2prl.models.tensors import read_state, write_state, write_tensors
from p2prl.recipe.sections import LoraSection
from p2prl.records import Version
from p2prl.rollout.module_weights import ModuleWeights
from p2prl.rollout.transformers_engine import TransformersEngine
from p2prl.step_records import DeltaBase
from p2prl.trainer import checkpoint, protocol
from p2prl.trainer.collate import collate
from p2prl.trainer.logprobs import token_logprobs
from p2prl.trainer.model.adapters import adapt
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.model.score_norms import ScoreNorms
from p2prl.trainer.protocol import hash_of
from p2prl.trainer.step import apply_gradient, compute_gradient
from p2prl.trainer.trainer import Trainer
from p2prl.versions.publish import write_contents
from tests.snapshots import train_request

TARGETS = ("q_proj", "v_proj", "down_proj")
BOTH = ("q_proj", "k_proj")  # they see the same input


def lora(recipe, targets=TARGETS, **changes):
    section = LoraSection(rank=4, alpha=8.0, targets=targets)
    update = {"training": "lora", "lora": section, "learning_rate": 1e-2} | changes
    return recipe.model_copy(update={"learner": recipe.learner.model_copy(update=update)})


@pytest.fixture
def adapted(recipe, tmp_path) -> Policy:
    """A LoRA policy with adapters that are not 0."""
    torch.set_num_threads(1)
    policy = Policy.load(lora(recipe), tmp_path / "models")
    disturb(policy, 1)
    return policy


def disturb(policy: Policy, seed: int) -> None:
    source = torch.Generator().manual_seed(seed)
    for name, master in policy.masters.items():
        if name.endswith(".lora_b"):
            policy.optimiser.set_master(name, 0.05 * torch.randn(master.shape, generator=source))
    policy.merge_adapters()


def advance(policy: Policy, recipe, tools, seed: int) -> None:
    step = tools.make_step(policy, 4, seed)
    done = apply_gradient(policy, compute_gradient(policy, collate(step, 64), recipe), recipe, 1.0)
    assert done.skipped == ""
    policy.version = Version(1, policy.version.step + 1, bytes([seed]) * 32)


def is_merged(policy: Policy) -> bool:
    """Check that adapters are the masters' roundings, and weights the base plus those."""
    weights = dict(policy.module.named_parameters())
    rounded = {name: master.bfloat16().double() for name, master in policy.masters.items()}
    return all(
        # Stochastic rounding gives one of the two bf16 numbers around the exact sum.
        torch.allclose(weights[name].double(), each.base.double() + 2.0 * (b @ a), rtol=2**-7, atol=1e-30)
        and torch.equal(weights[name].bfloat16(), merge(each.base, (a, b), each.lora, each.target.transposed))
        and torch.equal(each.a.double(), a)
        and torch.equal(each.b.double(), b)
        for name, each in policy.adapters.items()
        for a, b in [(rounded[f"{name}.lora_a"], rounded[f"{name}.lora_b"])]
    )


def same_weights(one: torch.nn.Module, other: torch.nn.Module) -> bool:
    return all(
        torch.equal(mine.float(), theirs.float())
        for mine, theirs in zip(one.parameters(), other.parameters(), strict=True)
    )


def test_new_adapters_change_nothing(policy, recipe, tmp_path) -> None:
    other = Policy.load(lora(recipe), tmp_path / "models")
    for (name, mine), (same, theirs) in zip(
        other.module.named_parameters(), policy.module.named_parameters(), strict=True
    ):
        assert name == same and torch.equal(mine, theirs)
    assert len(other.masters) == 2 * len(TARGETS) * 2  # A and B, two layers


@pytest.mark.parametrize("compute", ["float32", "bfloat16"])
def test_the_gradient_is_the_chain_rule_through_the_merged_weights(adapted, recipe, tools, compute, tmp_path) -> None:
    step = tools.make_step(adapted, 4, 1)
    if compute == "bfloat16":
        adapted._learner = lora(recipe, compute=compute).learner
    part = compute_gradient(adapted, collate(step, 64), recipe)
    write_state(adapted.module, tmp_path / "state")
    full = Policy.load(recipe, tmp_path / "models")
    full.follow(tmp_path / "state", adapted.version)
    dense = dict(zip(full.masters, compute_gradient(full, collate(step, 64), recipe).gradient, strict=True))
    found = dict(zip(adapted.masters, part.gradient, strict=True))
    close = {"rtol": 1e-3, "atol": 1e-4} if compute == "float32" else {"rtol": 0.1, "atol": 0.1}
    for name, adapter in adapted.adapters.items():
        torch.testing.assert_close(found[f"{name}.lora_a"], 2.0 * adapter.b.detach().t() @ dense[name], **close)
        torch.testing.assert_close(found[f"{name}.lora_b"], 2.0 * dense[name] @ adapter.a.detach().t(), **close)
        assert found[f"{name}.lora_a"].any() and found[f"{name}.lora_b"].any()


def test_steps_change_only_the_targets_and_write_only_the_adapters(adapted, recipe, tools, tmp_path) -> None:
    before = {name: value.detach().clone() for name, value in adapted.module.named_parameters()}
    for seed in range(3):
        done = apply_gradient(
            adapted, compute_gradient(adapted, collate(tools.make_step(adapted, 4, seed), 64), recipe), recipe, 1.0
        )
        assert done.skipped == "" and is_merged(adapted)
    adapted.write_weights(tmp_path / "state")
    state = read_state(tmp_path / "state")
    assert state.keys() == adapted.masters.keys()
    assert all(torch.equal(state[name], master.bfloat16()) for name, master in adapted.masters.items())
    assert any(not torch.equal(master, master.bfloat16().float()) for master in adapted.masters.values())
    for name, value in adapted.module.named_parameters():
        assert torch.equal(value, before[name]) == (name not in adapted.adapters)


@pytest.mark.parametrize("revision", [1, 3])
def test_an_engine_that_loads_a_version_has_the_learners_weights(revision, recipe, tools, tmp_path) -> None:
    """The weights are equal bit for bit, whatever version the engine had before."""
    adapted = Policy.load(lora(recipe).model_copy(update={"revision": revision}), tmp_path / "models")
    disturb(adapted, 1)
    rule = Lora(4, 8.0, TARGETS, random_residuals=revision == 3)
    module = load_module(recipe.model.source, tmp_path / "models", torch.float32)
    write_state(module, tmp_path / "base")
    engine = TransformersEngine(ModuleWeights(module, rule, tmp_path / "base"), (1,), 0)
    adapted.write_weights(tmp_path / "one")
    first = {name: value.detach().clone() for name, value in adapted.module.named_parameters()}
    advance(adapted, recipe, tools, 1)
    adapted.write_weights(tmp_path / "two")
    for name in ("two", "one", "two"):
        engine.load(tmp_path / name, Version(1, 1, bytes(32)))
    assert same_weights(module, adapted.module)
    engine.load(tmp_path / "one", Version(1, 1, bytes(32)))
    assert all(torch.equal(value, first[name].float()) for name, value in module.named_parameters())
    engine.load(tmp_path / "base", Version(0, 0, bytes(32)))
    adapted.follow(tmp_path / "base", Version(0, 0, bytes(32)))
    assert same_weights(module, adapted.module)


def test_a_new_leader_continues_with_the_same_adapters(adapted, recipe, tools, tmp_path) -> None:
    """A change of leader between two steps costs no more than the rounding of the masters."""
    rate = lora(recipe, learning_rate=1e-3)
    elsewhere = Policy.load(rate, tmp_path / "models")
    disturb(elsewhere, 7)
    adapted._learner = rate.learner
    adapted.optimiser = adapted._new_optimiser(adapted.version)
    advance(adapted, rate, tools, 1)
    adapted.write_weights(tmp_path / "one")
    checkpoint.save(adapted, tmp_path / "saved", 1.0)
    elsewhere.follow(tmp_path / "one", adapted.version)
    assert is_merged(elsewhere) and same_weights(elsewhere.module, adapted.module)
    assert elsewhere.write_weights(tmp_path / "again") == adapted.write_weights(tmp_path / "one")
    moments = copy.deepcopy(adapted.optimiser.moments)
    elsewhere.restore({name: value.clone() for name, value in elsewhere.masters.items()}, moments, adapted.version)
    step = tools.make_step(adapted, 4, 2)
    for policy in (adapted, elsewhere):
        apply_gradient(policy, compute_gradient(policy, collate(step, 64), rate), rate, 1.0)
    for name, master in adapted.masters.items():
        torch.testing.assert_close(elsewhere.masters[name], master, rtol=2**-7, atol=1e-4)  # a tenth of a step
    restarted = Policy.load(rate, tmp_path / "models")
    assert checkpoint.restore_newest(restarted, tmp_path / "saved") == (Version(1, 1, bytes([1]) * 32), [])
    apply_gradient(restarted, compute_gradient(restarted, collate(step, 64), rate), rate, 1.0)
    assert all(torch.equal(restarted.masters[name], master) for name, master in adapted.masters.items())


def test_bad_adapters_change_nothing(adapted, tmp_path) -> None:
    good = {name: master.bfloat16() for name, master in adapted.masters.items()}
    before, version = adapted.write_weights(tmp_path / "before"), adapted.version
    name = next(iter(good))
    write_tensors(good | {name: torch.full_like(good[name], float("nan"))}, tmp_path / "bad")
    with pytest.raises(BadRecord, match="not finite"):
        adapted.follow(tmp_path / "bad", Version(1, 1, bytes(32)))
    write_state(adapted.module, tmp_path / "whole")
    with pytest.raises(BadRecord, match="of another recipe"):
        adapted.follow(tmp_path / "whole", Version(1, 1, bytes(32)))
    assert adapted.write_weights(tmp_path / "after") == before and adapted.version == version and is_merged(adapted)


@pytest.mark.parametrize("targets", [TARGETS, BOTH])
def test_score_norms_are_those_of_the_adapters(recipe, tools, tmp_path, targets) -> None:
    policy = Policy.load(lora(recipe, targets), tmp_path / "models")
    disturb(policy, 2)
    policy.shares_prompts = False
    rows = collate(tools.make_step(policy, 1, 3), 64)
    everyone, parameters = torch.arange(len(rows.ids)), list(policy._trained.values())

    def logprobs() -> torch.Tensor:
        return token_logprobs(policy, rows, rows.batch, everyone).logp

    each = [torch.autograd.grad(row.sum(), parameters, retain_graph=True) for row in logprobs()]
    norms = torch.stack([sum(value.square().sum() for value in row).sqrt() for row in each])
    found = ScoreNorms(policy.module, policy.head).run(logprobs)
    assert found.fallback == ""
    torch.testing.assert_close(found.norms, norms, rtol=1e-4, atol=1e-5)
    weights = torch.linspace(-1.0, 2.0, len(norms))
    found.gradient(weights)
    for number, parameter in enumerate(parameters):
        wanted = sum(weight * row[number] for weight, row in zip(weights, each, strict=True))
        torch.testing.assert_close(parameter.grad, wanted, rtol=1e-3, atol=1e-4)


def test_version_0_resets_the_adapters_and_a_checkpoint_restores_them(adapted, recipe, tools, tmp_path) -> None:
    adapted.follow(tmp_path / "never read", Version(0, 0, bytes(32)))
    assert all(not each.b.any() and each.a.any() for each in adapted.adapters.values()) and is_merged(adapted)
    assert same_weights(adapted.module, Policy.load(recipe, tmp_path / "models").module)
    advance(adapted, recipe, tools, 1)
    checkpoint.save(adapted, tmp_path / "saved", 1.0)
    other = Policy.load(lora(recipe), tmp_path / "models")
    assert checkpoint.restore_newest(other, tmp_path / "saved") == (adapted.version, [])
    for policy in (adapted, other):
        advance(policy, recipe, tools, 2)
    assert is_merged(other) and same_weights(adapted.module, other.module)
    full = Policy.load(recipe, tmp_path / "models")
    version, notes = checkpoint.restore_newest(full, tmp_path / "saved")
    assert version is None and "another model" in notes[0]


def test_a_version_is_sent_as_what_changed_in_the_adapters(recipe, tmp_path, tools) -> None:
    recipe = lora(recipe, learning_rate=1e-4)
    learner = Trainer(recipe, Policy.load(recipe, tmp_path), tmp_path)
    contents, bases = (), ()
    for number in range(3):
        step = tools.make_step(learner._policy, 4, number)
        reply = learner.handle(train_request(number, step, tmp_path))
        assert isinstance(reply, protocol.Trained)
        report = reply.report
        contents = write_contents(Path(report.path), report.version.hash, tmp_path, bases, keyframe=False).contents
        bases = (DeltaBase(report.version, report.path),)
    assert [content.kind for content in contents] == ["delta"]
    assert contents[0].content_bytes < 0.5 * Path(bases[0].path).stat().st_size


def test_a_checkpoint_holds_no_base_weights(adapted, tmp_path) -> None:
    path = checkpoint.save(adapted, tmp_path, 1.0).with_suffix(".safetensors")
    tensors = load_file(path)
    assert {name.partition("/")[0] for name in tensors} == {"master"}
    save_file(tensors | {f"base/{next(iter(adapted.masters))}": torch.zeros(2)}, path)
    manifest = path.with_suffix(".json")
    old = msgspec.json.decode(manifest.read_bytes(), type=checkpoint.CheckpointInfo)
    manifest.write_bytes(msgspec.json.encode(msgspec.structs.replace(old, data_hash=hash_of(path))))
    version, notes = checkpoint.restore_newest(adapted, tmp_path)
    assert version is None and "older p2prl" in notes[0]


def test_moments_of_an_older_checkpoint_are_restored(adapted, recipe, tools, tmp_path) -> None:
    advance(adapted, recipe, tools, 1)
    first = adapted.version
    checkpoint.save(adapted, tmp_path / "saved", 1.0)
    advance(adapted, recipe, tools, 2)
    adapted.write_weights(tmp_path / "two")
    other = Policy.load(lora(recipe), tmp_path / "models")
    other.follow(tmp_path / "two", adapted.version)
    assert checkpoint.restore_moments(other, tmp_path / "saved") == (first, [])
    assert other.optimiser.moments and is_merged(other) and other.version == adapted.version


def test_a_layer_with_a_transposed_weight_is_adapted_too() -> None:
    """Compare GPT-2's gradients and score norms with autograd through base + s B A."""
    torch.manual_seed(3)
    config = transformers.GPT2Config(n_embd=16, n_layer=1, n_head=2, vocab_size=23, n_positions=32)
    module = transformers.GPT2LMHeadModel(config).eval()
    plain = copy.deepcopy(module)
    adapters = adapt(module, Lora(3, 6.0, ("c_attn", "c_fc", "c_proj")), {})
    assert len(adapters) == 4 and all(each.target.transposed for each in adapters.values())
    with torch.no_grad():
        for each in adapters.values():
            for _, half in each.halves:
                half.copy_(0.1 * torch.randn(half.shape).bfloat16())
            each.target.weight.copy_(each.merged())
        for name, parameter in plain.named_parameters():
            parameter.copy_(module.get_parameter(name))
    ids = torch.randint(0, 23, (3, 9))

    def logprobs(model) -> torch.Tensor:
        return torch.log_softmax(model(input_ids=ids, use_cache=False).logits[:, :-1], -1)[..., 5]

    found = ScoreNorms(module).run(lambda: logprobs(module))
    assert found.fallback == ""
    torch.testing.assert_close(found.logp, logprobs(plain).detach())
    weights = [plain.get_parameter(name) for name in adapters]
    square = torch.zeros(3)
    for row, total in enumerate(logprobs(plain).sum(1)):
        for each, dense in zip(adapters.values(), torch.autograd.grad(total, weights, retain_graph=True), strict=True):
            square[row] += (2.0 * each.b.detach().t() @ dense.t()).square().sum()
            square[row] += (2.0 * dense.t() @ each.a.detach().t()).square().sum()
    torch.testing.assert_close(found.norms, square.sqrt(), rtol=1e-4, atol=1e-5)


def test_a_missing_target_is_named(policy) -> None:
    with pytest.raises(ConfigError, match="'c_attn'"):
        adapt(policy.module, Lora(4, 8.0, ("q_proj", "c_attn")), {})
