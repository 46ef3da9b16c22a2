"""Prompts with images against plain transformers: tokens, the engine, the trainer's paths, audits and the export."""

import json
import math
import pickle
import re
import shutil
import subprocess
import sys
from functools import cache
from importlib.util import find_spec
from types import SimpleNamespace

import pytest
import torch
import transformers
from msgspec.structs import replace

from p2prl.errors import ConfigError
from p2prl.groups.prompt_assignment import numbers_of
from p2prl.learner.committee.leader import unit_of
from p2prl.learner.images import with_images
from p2prl.models.export.card import Training
from p2prl.models.export.export import Request, export
from p2prl.models.images.families import FAMILIES, check_sizes, write_processor_files
from p2prl.models.images.processor import ImageProcessor, as_picture
from p2prl.models.load import load_tokenizer, prepare
from p2prl.models.lora_rule import lora_of
from p2prl.planning.engine import Plan
from p2prl.planning.images import image_cost
from p2prl.recipe.sections import ImagesSection
from p2prl.records import Pixels, Prompt, Sampling, Trajectory, Version
from p2prl.rollout.messages import Probe, Setup
from p2prl.rollout.probe import Prober
from p2prl.rollout.transformers_engine import open_engine
from p2prl.step_records import Episode, PartFile, StepInput
from p2prl.trainer import protocol, warm_start
from p2prl.trainer.collate import collate
from p2prl.trainer.logprobs import all_logprobs, run_micro_batch
from p2prl.trainer.micro_batches import own_micro_batches
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.step import compute_gradient
from p2prl.trainer.trainer import Trainer
from p2prl.trust.audits import LOG_LIMIT, log_likelihood_ratio
from tests import factories, families, vision
from tests.several_ranks import run_ranks
from tests.snapshots import train_request

pytestmark = pytest.mark.slow
EXACT = 1e-4
SAMPLING = Sampling(1.0, 1.0, 0, 6)
# The first two prompts have equal tokens, and the last has no image.
IMAGES = ([vision.noise(0)], [vision.noise(1)], [vision.noise(0), vision.noise(2, 30, 70)], [])
every_family = pytest.mark.parametrize("case", vision.CASES, indirect=True)
smolvlm = pytest.mark.parametrize("case", ["idefics3"], indirect=True)


@pytest.fixture
def case(request, tmp_path_factory):
    return prepared_case(request.param, tmp_path_factory.getbasetemp() / request.param)


@cache
def prepared_case(name, work):
    case = SimpleNamespace(family=vision.CASES[name][0], cache=work / "cache")
    case.folder = vision.write(name, work / "model")
    case.recipe = vision.recipe_of(case.folder, case.cache)
    vars(case.recipe)["swarm_id"] = bytes(
        32
    )  # It seeds the sampling, and would otherwise depend on the temporary folder.
    model = case.recipe.model
    case.files = prepare(model.source, case.cache, lambda _: None)
    case.base = Version(0, 0, case.files.hash)
    case.plain = families.load(case.family, case.folder)
    case.tokenizer = load_tokenizer(model.source, case.cache, model.tokenizer_options)
    case.prompts = [tuple(case.tokenizer.encode_prompt(vision.question(images))) for images in IMAGES]
    case.inputs = [vision.plain_inputs(case.tokenizer.images.processor, images) for images in IMAGES]
    case.step = generate(case, engine_of(case))
    return case


def engine_of(case, weights=None, version=None, lora=None, dtype="float32"):
    """Return an engine that has passed its probe with all shortcuts."""
    model = case.recipe.model
    setup = Setup(model.source, str(case.cache), (1,), 0, lora=lora, images=model.image_settings)
    engine = open_engine(setup, Plan("transformers", "cpu", dtype, batch_tokens=4096))
    probe = Probe(0, str(weights or case.files.weights), version or case.base)
    engine.load(weights or case.files.weights, probe.version)
    probed = Prober(setup, case.files, dtype, engine.context).run(engine, probe)
    assert (probed.gap < EXACT or dtype != "float32") and not probed.note
    return engine


def generate(case, engine, images=IMAGES, **options):
    """Return a step of groups that the engine has sampled verifiably."""
    begun = [
        factories.group(
            counter=index, prompt_index=index, prompt_ids=ids, sampling=SAMPLING, versions=(engine.version,)
        )
        for index, ids in enumerate(case.prompts)
    ]
    numbers = [numbers_of(case.recipe.swarm_id, group, 0) for group in begun]
    drawn = engine.generate(case.prompts, 4, SAMPLING, 0, numbers=numbers, images=images, **options)
    groups = tuple(
        replace(group, trajectories=tuple(Trajectory(each, place % 2) for place, each in enumerate(completions)))
        for group, completions in zip(begun, drawn.completions, strict=True)
    )
    hashes = {index: tuple(image.hash for image in own) for index, own in enumerate(IMAGES)}
    ids = tuple(bytes([index]) * 32 for index in range(len(groups)))
    return StepInput(groups, ids, ((0,),) * len(groups), engine.version, 1, 1.0, images=hashes)


def with_image_token(step):
    """Let a completion of each group have the token that stands for an image's features."""
    forged = Trajectory(factories.completion(7, vision.FIRST_SPECIAL, 8, 1), 0.0)
    return replace(step, groups=tuple(replace(each, trajectories=(*each.trajectories, forged)) for each in step.groups))


def plain_logprobs(case, step, model=None):
    rows = [(group.prompt_index, each.completion.token_ids) for group in step.groups for each in group.trajectories]
    return torch.cat([vision.plain_logprobs(model or case.plain, case.inputs[index], ids) for index, ids in rows])


def sampled_logprobs(step):
    batch = collate(step, 1).batch
    return batch.behavior_logp[batch.mask]


def policy_of(case, objective=None, **learner):
    sections = {"learner": {"learning_rate": 1e-2, "part_share": 1.0} | learner, "objective": objective or {}}
    recipe = vision.recipe_of(case.folder, case.cache, **sections)
    policy = Policy.load(recipe, case.cache)
    policy.images.show(image for images in IMAGES for image in images)
    return recipe, policy


def assert_close(actual, expected):
    torch.testing.assert_close(actual.detach(), expected.detach(), atol=EXACT, rtol=0)


def assert_same_gradient(actual, expected):
    actual, expected = (torch.cat([each.flatten() for each in gradient]) for gradient in (actual, expected))
    assert (actual - expected).norm() < EXACT * expected.norm()


@every_family
def test_a_prompt_has_the_tokens_of_the_processor_without_its_pixels(case):
    assert case.prompts == [tuple(inputs["input_ids"][0].tolist()) for inputs in case.inputs]
    assert case.prompts[0] == case.prompts[1]
    assert case.tokenizer.images.processor.image_processor.backend == "pil", "which is the same beside torchvision"


def test_the_environment_encodes_every_family_without_torch(tmp_path_factory):
    cases = [prepared_case(name, tmp_path_factory.getbasetemp() / name) for name in vision.CASES]
    code = (
        "import json, sys; from pathlib import Path; from p2prl.models.load import load_tokenizer; "
        "sys.modules['torch'] = None; text, models = json.load(sys.stdin); "
        "print(json.dumps([load_tokenizer(name, Path(cache), how).encode_prompt(text) for name, cache, how in models]))"
    )
    models = [(each.recipe.model.source, str(each.cache), each.recipe.model.tokenizer_options) for each in cases]
    printed = subprocess.check_output(
        [sys.executable, "-c", code], input=json.dumps([vision.question(IMAGES[2]), models]), text=True
    )
    assert json.loads(printed) == [list(each.prompts[2]) for each in cases]


@every_family
def test_vllm_gets_one_placeholder_for_each_image_and_later_turns_as_they_were_sampled(case):
    no_text = tuple(case.tokenizer.encode_plain("\u00e9")[:1])  # half of a character
    short = case.tokenizer.images.collapse(case.prompts[2] + no_text, IMAGES[2])
    placeholder = vision.CASES[case.family.name][2]
    text = f"user: {placeholder}and {placeholder}and How many?<end>assistant: "
    assert short == [*case.tokenizer.encode_plain(text), *no_text]


@smolvlm
@pytest.mark.parametrize(
    ("text", "reason"),
    [
        (vision.question(IMAGES[0], "<image>"), "2 times <image>"),
        (vision.question(IMAGES[0] * 17), "at most 16"),
        (vision.question([vision.noise(0, 100, 100)]), "max_pixels"),
    ],
    ids=["placeholder", "count", "size"],
)
def test_a_prompt_that_the_model_cannot_read_is_refused(case, text, reason):
    with pytest.raises(ConfigError, match=reason):
        case.tokenizer.encode_prompt(text)


@pytest.mark.parametrize(
    ("kind", "processor", "image_processor"),
    [
        ("idefics3", {"image_seq_len": 10**5}, {}),
        ("idefics3", {}, {"max_image_size": {"longest_edge": 5000}}),
        ("idefics3", {}, {"max_image_size": {"longest_edge": 64}}),
        ("gemma3", {}, {"size": {"shortest_edge": 5000}}),
        ("gemma3", {}, {"size": [5000, 16]}),
        ("qwen2_5_vl", {}, {"min_pixels": 2**23}),
        ("qwen2_5_vl", {}, {"merge_size": 8}),
        ("mistral3", {}, {"patch_size": {"height": 128, "width": 128}}),
    ],
)
def test_a_recipe_cannot_enlarge_an_image_without_bounds(tmp_path, kind, processor, image_processor):
    (tmp_path / "config.json").write_text(f'{{"model_type": "{kind}"}}')
    settings = {"max_pixels": 64, "processor": processor, "image_processor": image_processor}
    with pytest.raises(ConfigError, match="in model.images .*at most"):
        ImageProcessor(tmp_path, settings, transformers.ByT5Tokenizer())
    check_sizes(FAMILIES["qwen3_vl"], {"size": {"shortest_edge": 2**16, "longest_edge": 2**24}})  # Qwen3-VL's own


@every_family
def test_the_engine_matches_plain_transformers(case):
    assert_close(sampled_logprobs(case.step), plain_logprobs(case, case.step))


@every_family
def test_a_quantised_engine_and_a_trainer_in_bfloat16_read_images_too(case):
    step = generate(case, engine_of(case, dtype="int8"))
    recipe, policy = policy_of(case, compute="bfloat16", training="lora")
    rows = collate(step, 1)
    assert (all_logprobs(policy, rows, 4096)[rows.batch.mask] - sampled_logprobs(step)).abs().mean() < 0.1
    assert 0 < policy.gradient_norm(compute_gradient(policy, rows, recipe).gradient) < math.inf


@every_family
def test_the_engine_encodes_an_image_once_although_it_rebuilds_its_cache(case):
    engine = engine_of(case)
    inner = engine._module.model
    tower = next(layer for name, layer in inner.named_children() if name.startswith("vis"))
    calls = []
    tower.register_forward_hook(lambda *_: calls.append(1))
    step = generate(case, engine, between=lambda may_load: may_load and engine.load(case.files.weights, case.base))
    assert_close(sampled_logprobs(step), sampled_logprobs(case.step))
    assert len(calls) == 3


@every_family
def test_the_engine_takes_an_image_token_in_an_earlier_turn_for_text(case):
    turn = (7, vision.FIRST_SPECIAL, 8)
    drawn = engine_of(case).generate([case.prompts[2] + turn], 1, SAMPLING, 0, images=IMAGES[2:3])
    (completion,) = drawn.completions[0]
    expected = vision.plain_logprobs(case.plain, case.inputs[2], turn + completion.token_ids)[len(turn) :]
    assert_close(torch.frombuffer(bytearray(completion.logprobs), dtype=torch.float32), expected)


@every_family
@pytest.mark.parametrize("checkpoints", [False, True], ids=["plain", "checkpointed"])
def test_the_trainer_matches_plain_transformers_on_every_path(case, checkpoints):
    step = with_image_token(case.step)
    rows = collate(step, 1)
    _, policy = policy_of(case, gradient_checkpointing=checkpoints)
    assert policy.shares_prompts and not policy.notes
    assert not any(re.search("vis|connector|projector", name) for name in policy.shapes), "the tower is frozen"
    expected = plain_logprobs(case, step)
    parameters = dict(case.plain.named_parameters())
    gradient = torch.autograd.grad(expected.sum(), [parameters[name] for name in policy.shapes])
    for policy.shares_prompts, budget in ((True, 4096), (True, 1), (False, 4096)):  # whole groups, split ones, padded
        assert_close(all_logprobs(policy, rows, budget)[rows.batch.mask], expected)
        for micro_batch in own_micro_batches(policy, rows, budget):
            run_micro_batch(policy, rows, micro_batch)[1].logp.sum().backward()
        assert_same_gradient(policy.take_gradient(), gradient)


@smolvlm
@pytest.mark.parametrize("name", ["gepo_explore", "vcpo"])
def test_an_objective_of_whole_groups_or_score_norms_has_one_gradient_at_any_size(case, name):
    gradients = []
    for size in (4096, 64):
        recipe, policy = policy_of(case, {"name": name}, micro_batch_tokens=size)
        gradients.append(compute_gradient(policy, collate(case.step, 1), recipe).gradient)
    assert_same_gradient(*gradients)


def gradient_norm(ranks, folder):
    recipe, step = pickle.loads((folder / "given").read_bytes())
    policy = Policy.load(recipe, folder / f"cache {ranks.number}", ranks=ranks)
    policy.images.show(image for images in IMAGES for image in images)
    with ranks.in_lockstep():
        return policy.gradient_norm(compute_gradient(policy, collate(step, 1), recipe).gradient)


@pytest.mark.long
@pytest.mark.parametrize("case", ["qwen3_vl"], indirect=True)
def test_two_ranks_have_the_gradient_of_one(case, tmp_path):
    recipe, policy = policy_of(case)
    (tmp_path / "given").write_bytes(pickle.dumps((recipe, case.step)))
    alone = policy.gradient_norm(compute_gradient(policy, collate(case.step, 1), recipe).gradient)
    assert run_ranks(gradient_norm, 2, tmp_path) == pytest.approx([alone] * 2, rel=EXACT)


@smolvlm
async def test_a_committee_gets_its_images_from_the_nodes_own_environment(case, tmp_path, monkeypatch):
    monkeypatch.setattr(ImagesSection, "per_message", 2)
    recipe, reference = policy_of(case)
    trainer = Trainer(recipe, Policy.load(recipe, case.cache), tmp_path)
    stored = {image.hash: image for images in IMAGES for image in images}

    class Environment:
        async def prompts(self, indices):
            return [Prompt(index, "", case.prompts[index], case.step.images[index]) for index in indices]

        async def pixels(self, hashes):
            assert len(hashes) <= 2
            return tuple(stored[name] for name in hashes)

    async def plain_request(make):
        return trainer.handle(make(1))

    request = with_images(plain_request, Environment(), recipe)
    step = replace(case.step, images={})
    own, other = unit_of(step, step.group_ids[:2]), unit_of(step, step.group_ids[2:])
    path = str(tmp_path / "part")
    await request(lambda number: protocol.Compute(number, other, path))
    assert isinstance(await request(lambda number: protocol.Check(number, other, path)), protocol.Checked)
    await request(lambda number: protocol.Add(number, replace(other, parts=(PartFile(path, 2),)), is_first=True))
    await request(lambda number: protocol.Add(number, own, is_first=False))
    summed = replace(train_request(1, unit_of(step, other.group_ids + own.group_ids), tmp_path), is_summed=True)
    shared = (await request(lambda number: summed)).report
    alone = Trainer(recipe, reference, tmp_path).handle(train_request(2, case.step, tmp_path)).report
    assert shared.metrics["grad_norm"] == pytest.approx(alone.metrics["grad_norm"], rel=0.02)
    assert max(abs(ratio) for group in shared.log_ratios for ratio in group) < 0.01


@every_family
def test_a_plan_counts_about_the_tokens_of_the_largest_image(case):
    num_tokens = case.tokenizer.encode_prompt(vision.question([vision.noise(0, 96, 96)])).count(vision.FIRST_SPECIAL)
    assert num_tokens <= image_cost(case.recipe.model.images).num_tokens <= 4 * num_tokens


@every_family
def test_a_worker_with_blank_images_fails_its_audit(case, tmp_path):
    trainer = Trainer(case.recipe, Policy.load(case.recipe, case.cache), tmp_path)
    trainer.handle(protocol.Show(0, tuple(image for images in IMAGES for image in images), is_first=True))
    blank = [[Pixels(each.hash, each.width, each.height, b"\xff" * len(each.rgb)) for each in own] for own in IMAGES]
    honest, lazy = (
        [log_likelihood_ratio(group) for group in trainer.handle(protocol.Audit(1, step)).evidence]
        for step in (case.step, generate(case, engine_of(case), blank))
    )
    assert max(honest) < 0 and lazy[3] < 0
    assert sum(lazy[:3]) > LOG_LIMIT


@every_family
@pytest.mark.parametrize("training", ["lora", "full"])
def test_a_step_reaches_the_engine_and_the_export(case, training, tmp_path, monkeypatch):
    recipe, policy = policy_of(case, training=training)
    lora = lora_of(recipe)
    report = Trainer(recipe, policy, tmp_path / "checkpoints").handle(train_request(1, case.step, tmp_path)).report
    model = recipe.model
    facts = Training("00", "1.1", 1, 1, report.version.hash.hex(), "images", "", "", "", model.source, 0, 0, (), (), ())
    target = tmp_path / "export"
    given = (model.source, model.hash, str(case.cache), report.path, str(target), False, lora, facts)
    export(Request(*given, tokenizer_options=model.tokenizer_options), lambda _: None)
    exported = families.load(case.family, target)
    after = generate(case, engine_of(case, tmp_path / report.path, report.version, lora))
    assert_close(sampled_logprobs(after), plain_logprobs(case, after, exported))
    assert (sampled_logprobs(after) - plain_logprobs(case, after)).abs().max() > 0.01, "the step changed the policy"
    if case.family.name not in ("idefics3", "gemma3") and not find_spec("torchvision"):
        return  # The processors of the other families need it.
    processor = transformers.AutoProcessor.from_pretrained(target)
    processor.image_processor = transformers.AutoImageProcessor.from_pretrained(target, backend="pil")
    torch.testing.assert_close(vision.plain_inputs(processor, IMAGES[2]), case.inputs[2])
    monkeypatch.chdir(target)
    as_picture(IMAGES[0][0]).save("image.png")
    card = (target / "README.md").read_text()
    assert "pipeline_tag: image-text-to-text\n" in card and ("llama.cpp" in card) == (case.family is vision.SMOLVLM)
    names = {}
    exec(re.search(r"```python\n(.*?)```", card, re.DOTALL)[1], names)
    assert "pixel_values" in names["inputs"] and names["output"].shape[1] > names["inputs"]["input_ids"].shape[1]


@smolvlm
@pytest.mark.needs("trl")
def test_a_warm_start_has_the_loss_of_trl(case, tmp_path):
    import trl
    from datasets import Dataset

    answers = ("one", "three", "seven")
    rows = [
        {
            "images": [*map(as_picture, images)],
            "prompt": [{"role": "user", "content": "How many?"}],
            "completion": [{"role": "assistant", "content": answer}],
        }
        for images, answer in zip(IMAGES, answers, strict=False)
    ]
    episodes = []
    for images, answer in zip(IMAGES, answers, strict=False):
        prompt = case.tokenizer.encode_prompt(vision.question(images).replace("and ", ""))
        reply = case.tokenizer.encode_plain(f"{answer}<end>")
        episodes.append(Episode(tuple(prompt), (tuple(reply),), tuple(image.hash for image in images)))
    recipe, policy = policy_of(case)
    loss, _ = warm_start.likelihood_gradient(policy, warm_start.collate_episodes(episodes), recipe)
    write_processor_files(case.files.folder, recipe.model.image_settings, tmp_path)
    case.tokenizer.images.processor.tokenizer.save_pretrained(tmp_path)
    shutil.copy(case.folder / "chat_template.jinja", tmp_path)
    processor = transformers.AutoProcessor.from_pretrained(tmp_path, backend="pil")
    config = trl.SFTConfig(
        str(tmp_path), use_cpu=True, bf16=False, report_to=[], save_strategy="no", max_steps=1, max_length=None,
        per_device_train_batch_size=len(rows),
    )  # fmt: skip
    model = families.load(case.family, case.folder)
    theirs = trl.SFTTrainer(model, config, train_dataset=Dataset.from_list(rows), processing_class=processor).train()
    assert loss == pytest.approx(theirs.training_loss, abs=EXACT)
