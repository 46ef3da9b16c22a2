"""Every family of docs/models.md against plain transformers: plan, engine, gradient, full and LoRA steps, export."""

from types import SimpleNamespace

import pytest
import torch
import transformers
from peft import PeftModel
from safetensors.torch import load_file

from p2prl.models.adapter_start import merge_adapter
from p2prl.models.export.card import Training
from p2prl.models.export.export import Request, export
from p2prl.models.load import _from_folder, load_tokenizer, prepare
from p2prl.models.lora_rule import lora_of
from p2prl.models.shape import find_shape
from p2prl.operations.exported_adapter import read_adapter
from p2prl.planning.engine import Plan
from p2prl.planning.hardware import describe
from p2prl.planning.trainer import num_trained
from p2prl.recipe import Recipe
from p2prl.records import Sampling, Trajectory, Version
from p2prl.rollout.messages import Probe, Setup
from p2prl.rollout.probe import Prober
from p2prl.rollout.transformers_engine import open_engine
from p2prl.step_records import DeltaBase, StepInput
from p2prl.trainer.collate import collate
from p2prl.trainer.logprobs import all_logprobs, token_logprobs
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.trainer import Trainer
from p2prl.versions.chain.contents import max_content_bytes
from p2prl.versions.publish import write_contents
from tests import factories, families
from tests.snapshots import train_request

pytestmark = pytest.mark.slow
EXACT = 1e-4
SAMPLING = Sampling(1.0, 1.0, 0, 6)
QUESTIONS = ("What is the sum of 3 and 4?", "Name the longest river of Africa.")


@pytest.fixture(autouse=True)
def one_thread():
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(threads)


def recipe_of(case, **learner):
    model = {"source": case.source, "hash": case.files.hash.hex()}
    sections = {"model": model, "environment": {"name": "addition"}, "learner": {"learning_rate": 1e-2} | learner}
    return Recipe.model_validate({"schema": 5, "name": "family"} | sections)


def probed_engine(case, weights, version, lora=None):
    """Return an engine that has passed its probe with all shortcuts."""
    setup = Setup(case.source, str(case.cache), (1,), 0, lora=lora)
    engine = open_engine(setup, Plan("transformers", "cpu", "float32", batch_tokens=4096))
    engine.load(weights, version)
    probed = Prober(setup, case.files, "float32", engine.context).run(engine, Probe(0, str(weights), version))
    assert probed.gap < EXACT
    assert not probed.note or case.family.kind == "state space"
    return engine


def generate(case, engine):
    """Return a step of the engine's rollouts."""
    groups = []
    for prompt, group in zip(case.prompts, engine.generate(case.prompts, 3, SAMPLING, 0).completions, strict=True):
        trajectories = tuple(Trajectory(completion, place % 2) for place, completion in enumerate(group))
        groups.append(factories.group(prompt_ids=tuple(prompt), trajectories=trajectories, sampling=SAMPLING))
    return StepInput(tuple(groups), (b"a" * 32, b"b" * 32), ((0,), (0,)), engine.version, 1, 1.0)


def plain_logprobs(model, step):
    rows = [(group.prompt_ids, each.completion.token_ids) for group in step.groups for each in group.trajectories]
    return torch.cat([families.logprobs(model, *row) for row in rows])


def sampled_logprobs(step):
    batch = collate(step, 1).batch
    return batch.behavior_logp[batch.mask]


def trainer_logprobs(policy, step):
    rows = collate(step, 1)
    return all_logprobs(policy, rows, 4096)[rows.batch.mask]


@torch.no_grad()
def assert_agrees(model, step, logprobs, tolerance=EXACT):
    torch.testing.assert_close(logprobs, plain_logprobs(model, step), atol=tolerance, rtol=0)


def exported(case, name, report, lora=None, adapter=False):
    training = Training(
        "00", "1.1", 1, 1, report.version.hash.hex(), "family", "", "", "", case.source, 0, 0, (), (), ()
    )
    target = case.work / name
    given = (case.source, case.files.hash.hex(), str(case.cache), report.path, str(target), adapter, lora, training)
    (case.files.folder / "files.msgpack").touch()  # as on a node that got the model from its peers
    (case.files.folder / "config.json").chmod(0o600)
    result = export(Request(*given), lambda _: None)
    assert not (target / "files.msgpack").exists()
    assert adapter or (target / "config.json").stat().st_mode == (target / "README.md").stat().st_mode
    return target, result


def train(case, recipe, policy, step):
    folder = case.work / recipe.learner.training
    learner = Trainer(recipe, policy, folder / "checkpoints")
    report = learner.handle(train_request(1, step, folder)).report
    assert (trainer_logprobs(policy, step) - sampled_logprobs(step)).abs().max() > 0.01, "the step changed the policy"
    assert (folder / report.path).stat().st_size <= max_content_bytes(case.files.weights, lora_of(recipe))
    return report


def check_gradient(case, policy, step):
    rows = collate(step, 1)
    every = torch.arange(len(rows.ids))
    policy.zero_gradient()
    token_logprobs(policy, rows, rows.batch, every).logp.sum().backward()
    ours = dict(zip(policy.shapes, policy.take_gradient(), strict=True))
    plain_logprobs(case.plain, step).sum().backward()
    theirs = {name: each.grad for name, each in case.plain.named_parameters() if each.grad is not None}
    if case.family.name in ("qwen3_5", "qwen4"):  # transformers' causal model of this family is the text part alone
        theirs = {name.replace("language_model.", ""): gradient for name, gradient in theirs.items()}
    difference = torch.cat([(ours[name] - gradient).flatten() for name, gradient in theirs.items()])
    assert difference.norm() < EXACT * torch.cat([each.flatten() for each in theirs.values()]).norm()
    assert not any("vision" in name or "visual" in name for name in ours), "towers are not trained"


def check_full_step(case, step):
    recipe = recipe_of(case)
    policy = Policy.load(recipe, case.cache)
    assert not any("float32" in note for note in policy.notes), policy.notes
    assert policy.head.layer.weight.dtype == torch.bfloat16 or case.family.kind == "state space"
    assert policy.shares_prompts == case.family.shares_prompts, policy.notes
    assert policy.packs_sequences == case.family.is_packed, policy.notes
    assert_agrees(case.plain, step, trainer_logprobs(policy, step))
    check_gradient(case, policy, step)
    parent = DeltaBase(step.parent, str(case.files.weights))
    report = train(case, recipe, policy, step)
    assert write_contents(case.work / report.path, report.version.hash, case.work, [parent], keyframe=False).contents
    folder, written = exported(case, "whole", report)
    assert written.weights_hash == report.version.hash.hex()
    base, trained = (load_file(each / "model.safetensors") for each in (case.folder, folder))
    assert {name: each.shape for name, each in trained.items()} == {name: each.shape for name, each in base.items()}
    untrained = [name for name in base if "vis" in name or name.endswith(("correction_bias", "layer_scalar"))]
    assert all(torch.equal(trained[name], base[name]) for name in untrained)
    model = families.load(case.family, folder)
    assert_agrees(model, step, trainer_logprobs(policy, step))
    after = generate(case, probed_engine(case, case.work / report.path, report.version))
    assert_agrees(model, after, sampled_logprobs(after))
    policy.follow(case.files.weights, step.parent)
    assert_agrees(case.plain, step, trainer_logprobs(policy, step))


def check_lora_step(case, step, shape):
    recipe = recipe_of(case, training="lora", lora={"rank": 2, "targets": ["all-linear"]}, gradient_checkpointing=True)
    recipe = recipe.model_copy(update={"revision": 3})
    lora = lora_of(recipe)
    policy = Policy.load(recipe, case.cache)
    assert num_trained(shape, recipe.learner) == sum(map(torch.numel, policy.trained))
    report = train(case, recipe, policy, step)
    model = families.load(case.family, exported(case, "merged", report, lora)[0])
    assert_agrees(model, step, trainer_logprobs(policy, step))
    after = generate(case, probed_engine(case, case.work / report.path, report.version, lora))
    assert_agrees(model, after, sampled_logprobs(after))
    adapters = exported(case, "adapters", report, lora, adapter=True)[0]
    assert read_adapter(adapters, recipe, case.work / "back").hash == report.version.hash
    named = getattr(transformers, case.plain.config.architectures[0])
    assert model.config.architectures == [named.__name__]
    bases = _from_folder(case.folder, torch.float32), named.from_pretrained(case.folder, dtype=torch.float32)
    with torch.no_grad():
        effect = (plain_logprobs(bases[0], step) - trainer_logprobs(policy, step)).abs().median()
    adapted = [PeftModel.from_pretrained(base, adapters) for base in bases]
    if type(bases[0]) is not named:  # the adapter has each tensor under two names, and can start another run
        merge_adapter(adapters, case.source, case.work / "next")
        adapted.append(families.load(case.family, case.work / "next"))
    for each in adapted:
        with torch.no_grad():  # peft does not round the merged weights
            gaps = plain_logprobs(each, step) - trainer_logprobs(policy, step)
        # Random residuals have twice the variance of plain rounding, and the adapter's own effect must stand out.
        assert gaps.abs().median() < min(0.04, effect / 2)


def with_marks(family):
    """The common families and the first of each kind run with every change."""
    first = next(each for each in families.FAMILIES.values() if each.kind == family.kind)
    is_rare = family is not first and family.model_type not in ("qwen2", "qwen3", "gemma3_text", "gpt2")
    return pytest.param(family, id=family.name, marks=[pytest.mark.long] * is_rare)


# An adapter of a multimodal family has each tensor under two names, and a model reads only one of them.
@pytest.mark.filterwarnings("ignore:Found unexpected adapter keys")
@pytest.mark.parametrize("family", [*map(with_marks, families.FAMILIES.values())])
def test_a_family_matches_plain_transformers(family, tmp_path):
    if family.model_type not in transformers.CONFIG_MAPPING:
        pytest.skip(f"{family.title} is newer than this release of transformers")
    case = SimpleNamespace(family=family, work=tmp_path, cache=tmp_path / "cache")
    case.folder = families.write(family, tmp_path / "model")
    case.source = f"folder:{case.folder}"
    case.plain = families.load(family, case.folder)
    estimate = find_shape(case.source, case.cache)
    case.files = prepare(case.source, case.cache, lambda _: None)
    case.prompts = [load_tokenizer(case.source, case.cache).encode_prompt(text) for text in QUESTIONS]
    shape = find_shape(case.source, case.cache)
    assert describe(case.files).num_parameters == shape.size == pytest.approx(estimate.size, rel=0.02)

    step = generate(case, probed_engine(case, case.files.weights, Version(0, 0, case.files.hash)))
    assert_agrees(case.plain, step, sampled_logprobs(step))
    check_full_step(case, step)
    check_lora_step(case, step, shape)


def test_the_manual_lists_these_families():
    assert families.table() in families.MANUAL.read_text(), "run: python -m tests.families"
