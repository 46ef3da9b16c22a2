"""The model card stays readable whatever peers wrote into their manifests."""

import math
from pathlib import Path

import msgspec
import pytest

from p2prl.evaluation.results import scores_by_step
from p2prl.models.export.card import ExportInfo, Training, card, training_summary
from p2prl.models.export.export import licence_of
from p2prl.operations.runs.export import describe_prompts
from p2prl.recipe import find
from p2prl.records import Manifest
from p2prl.runtime.identity import friendly_name
from p2prl.step_records import DEMONSTRATIONS
from p2prl.versions.chain.credit import credit_of, short_peer_hash
from tests import factories

RECIPE = {
    "swarm": "ab" * 32,
    "recipe_name": "sums",
    "recipe_text": 'name = "sums"\n',
    "environment": "addition",
    "objective": "gepo_vcpo: clip = 0.2",
    "source": "builtin:addition",
}
SCORES = {0: 0.1, 2: 0.7, 45: 0.9}  # rewards on held-out prompts, by step
WHOLE = ExportInfo("whole", "cd" * 32, "apache-2.0", True, "p2prl 0.1.0")


def chain(length: int) -> list[Manifest]:
    return [
        factories.manifest(step, step % 3 == 0, group_rewards=(step / length,), group_sizes=(8,))
        for step in range(1, length + 1)
    ]


def training(length: int = 45, **over) -> Training:
    return msgspec.structs.replace(training_summary(factories.version(length), chain(length), SCORES, **RECIPE), **over)


def test_versions_are_summed_up_in_a_few_rows() -> None:
    made = training()
    assert (made.step, made.num_groups, made.num_answers) == (45, 45, 360)
    assert made.learners == ((factories.identity(0).peer_id, 30), (factories.identity(1).peer_id, 15))
    assert [made.spans[0].first, made.spans[0].last, made.spans[-1].last] == [1, 3, 45]
    assert len(made.spans) == 15 and made.spans[0].reward is not None
    assert math.isclose(made.spans[0].reward, 2 / 45)
    assert all(one.last + 1 == other.first for one, other in zip(made.spans, made.spans[1:], strict=False))


def test_nobody_is_credited_for_the_batch_of_a_warm_start() -> None:
    tags = [short_peer_hash(name) for name in ("early", "late")]
    manifests = [msgspec.structs.replace(each, workers=(tag,)) for each, tag in zip(chain(2), tags, strict=True)]
    manifests[0] = msgspec.structs.replace(manifests[0], metrics={DEMONSTRATIONS: 8.0})
    summary = training_summary(factories.version(2), manifests, {}, **RECIPE)
    assert summary.makers == ((friendly_name("late"), 1),) and (summary.num_groups, summary.num_answers) == (1, 8)
    assert [credit_of(manifests, name).groups for name in ("early", "late")] == [0, 1]


def test_the_card_names_who_wrote_the_answers() -> None:
    peers = [factories.identity(number).peer_id for number in range(2)]
    steps = [
        factories.manifest(1, workers=(short_peer_hash(peers[0]),)),
        factories.manifest(2, workers=(*map(short_peer_hash, peers),)),
    ]
    text = card(training_summary(steps[-1].version, steps, {}, **RECIPE), WHOLE)
    assert f"| {friendly_name(peers[0])} (2 groups), {friendly_name(peers[1])} (1 groups) |" in text


def test_the_card_has_all_sections() -> None:
    made = training()
    text = card(made, WHOLE)
    wanted = [
        made.swarm,
        made.version,
        made.state_hash,
        "```toml",
        'name = "sums"',
        "clip = 0.2",
        "license: apache-2.0",
    ]
    for words in [
        *wanted,
        made.learners[0][0],
        "AutoTokenizer",
        "| 1-3 | 3 | 24 | 0.0444 | 0.7000 |",
        "held-out prompts | 0.9000, before the training 0.1000 |",
        "0123456789+-*= ",
    ]:
        assert words in text
    assert "| mean reward on held-out prompts | 0.9000, before the training 0.1000 |" in text
    assert "PeftModel" in card(made, msgspec.structs.replace(WHOLE, kind="adapter"))
    unknown = card(made, msgspec.structs.replace(WHOLE, licence=""))
    assert "license:" not in unknown and "Not known here" in unknown
    assert "## Training record" in card(training(0), WHOLE)


def test_numbers_that_are_not_finite_are_left_out() -> None:
    metrics = {"eval_reward": math.inf, "eval_step": 1.0}
    odd = factories.manifest(1, group_rewards=(math.nan,), metrics=metrics, published_at=1e300, group_sizes=(0,))
    made = training_summary(odd.version, [odd], scores_by_step([odd]), **RECIPE)
    assert made.spans[0].reward is None and made.spans[0].eval_reward is None
    assert "| 1 | 1 | 0 |  |  |  |  |" in card(made, WHOLE)
    assert msgspec.json.decode(msgspec.json.encode(made), type=Training) == made


def test_a_recipe_stays_inside_its_fence_and_a_source_inside_its_cell() -> None:
    text = card(training(1, recipe_text="```\n# heading\n````", source="folder:/a`|b\n# c"), WHOLE)
    assert "\n`````toml\n```\n# heading\n````\n`````\n" in text
    assert "`folder:/a b # c`" in text


def test_a_hostile_recipe_leaves_a_page_without_control_characters() -> None:
    hostile = "\x9b2J\u202e\x1b]0;owned\x07"
    text = card(training(1, recipe_text=f"# {hostile}", source=hostile, environment=hostile), WHOLE)
    assert text.replace("\n", "").isprintable() and "\\x9b2J" in text


@pytest.mark.parametrize("licence", ["mit\x1b]0;owned\x07", "mit | [free](http://evil)"])
def test_a_hostile_card_of_the_base_model_ends_in_a_plain_sentence(licence: str, tmp_path: Path) -> None:
    (tmp_path / "config.json").write_text("{}")
    (tmp_path / "README.md").write_text(f"---\nlicense: '{licence}'\n---\n")
    source = f"folder:{tmp_path}"
    text = card(training(1, source=source), msgspec.structs.replace(WHOLE, licence=licence_of(source, Path("nowhere"))))
    assert f"Not known here: see where the base model `{source}` comes from." in text
    assert "evil" not in text and "owned" not in text


@pytest.mark.parametrize("path", ["/home/ann/tuned", "/home/ann's models/a@b/tuned/", "../ann/tuned"])
def test_no_local_path_is_published(path: str) -> None:
    source = f"folder:{path}@{'0' * 32}"
    text = f"source = \"{source}\"  # and/or\nname = 'dataset:/home/ann/rows.jsonl'  # 1/2\n"
    local = {"source": source, "recipe_text": text, "environment": "dataset:/home/ann/rows.jsonl"}
    made = training_summary(factories.version(1), chain(1), SCORES, **RECIPE | local)
    assert "ann" not in msgspec.json.encode(made).decode() and made.source.startswith("folder:tuned")
    assert made.recipe_text == f"source = \"{made.source}\"  # and/or\nname = 'dataset:rows.jsonl'  # 1/2\n"


def test_rewards_from_before_a_change_of_reward_are_left_out() -> None:
    made = training_summary(factories.version(45), chain(45), SCORES, 2, **RECIPE)
    assert (made.spans[0].first, made.num_groups) == (3, 45)
    assert "0.9000, at version 2 0.7000" in card(made, WHOLE)


@pytest.mark.parametrize("kind", ["adapter", "merged"])
@pytest.mark.parametrize(("template", "has_own_words"), [("{prompt}", False), ("Pie: food. {text}:", True)])
def test_the_card_says_how_to_prompt_the_model(kind, template, has_own_words):
    recipe = find("smollm2-chain-sum")[0]
    environment = recipe.environment.model_copy(update={"params": {"template": template}})
    model = recipe.model.model_copy(update={"text_prompts": "exact"})
    prompts = describe_prompts(recipe.model_copy(update={"environment": environment, "model": model}))
    text = card(training(prompts=prompts), msgspec.structs.replace(WHOLE, kind=kind, has_char_tokenizer=False))
    assert "add no chat template" in text and ("template in the recipe" in text) == has_own_words
    assert f"max_new_tokens={recipe.sampling.max_new_tokens}" in text


@pytest.mark.parametrize("text_prompts", ["exact", "message"])
def test_the_card_says_what_stop_strings_need(text_prompts):
    recipe = find("smollm2-chain-sum")[0]
    model = recipe.model.model_copy(update={"text_prompts": text_prompts})
    for stop in ((), ("</answer>",)):
        sampling = recipe.sampling.model_copy(update={"stop": stop})
        prompts = describe_prompts(recipe.model_copy(update={"model": model, "sampling": sampling}))
        assert ("tokenizer=tokenizer" in prompts) == bool(stop)
