"""A founder's edits of rewards and data reach the next recipe whole, and a new recipe tries its reward."""

import json
import re
import shutil
from pathlib import Path

import pytest
from transformers import LlamaConfig, LlamaForCausalLM

from p2prl import recipe as recipes
from p2prl.cli.swarm.join import remember_run
from p2prl.founder_code import consent
from p2prl.node.storage.stored_versions import StoredVersions
from p2prl.operations.inputs.stored_rows import common_preamble
from p2prl.recipe.sections import LINEAR_LAYERS
from p2prl.runtime.identity import Identity
from p2prl.runtime.paths import Home
from tests.families import write_tokenizer
from tests.unit.cli.test_own_data import p2prl, sums

FUNCTION = "def {}(completions, answer, **columns):\n    return [float(len(each)) for each in completions]\n"
REWARD = ("--reward", "rewards.py:short=2", "--no-trust-code")


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("rows.jsonl").write_text(sums(10, 40))
    Path("test.jsonl").write_text(sums(70, 73))
    Path("more.jsonl").write_text(sums(10, 60))
    write_functions("short", "unwanted")


def write_functions(*names):
    Path("rewards.py").write_text("\n".join(map(FUNCTION.format, names)))


def run(*words):
    result = p2prl(Path.cwd(), *words)
    assert result.exit_code == 0, result.output
    return result.output


def found(*words):
    """Write mine.toml, and leave the home as if a node had run it."""
    run("recipe", "new", "mine", "--env", "rows.jsonl", "--test", "test.jsonl", *words)
    home = Home.locate("home")
    home.create()
    Identity.create(home.identity)
    remember_run(home, *recipes.find("mine.toml"))
    return recipes.load(Path("mine.toml"))


def continued(*words):
    output = run("recipe", "continue", "mine.toml", "--no-trust-code", *words)
    return recipes.load(Path("mine.toml")), output


@pytest.mark.parametrize(
    ("setting", "rate", "is_automatic"),
    [
        ("eval.every=7", 1.5e-3, True),
        ("learner.learning_rate=1e-4", 1e-4, False),
        ("learner.learning_rate=auto", "auto", True),
        ("learner.max_step_kl=0", 1.5e-3, False),
    ],
)
def test_a_stored_automatic_rate_keeps_its_ceiling_until_the_founder_names_a_rate(
    monkeypatch, setting, rate, is_automatic
):
    with monkeypatch.context() as patch:
        patch.setattr("p2prl.operations.defaults.training_rules.UNUSED_KEYS", {})
        found("--set", "learner.max_step_kl=10", "--set", "learner.surplus=4")
    recipe = continued("--set", setting)[0]
    assert (recipe.learner.learning_rate, recipe.learner.has_automatic_rate) == (rate, is_automatic)
    assert recipe.undoes_collapses


def test_added_and_removed_functions_follow_the_file():
    found(*REWARD)
    write_functions("short", "unwanted", "tidy")
    assert "tidy" in continued("--dry-run")[1]
    reward = continued()[0].reward
    assert (reward.functions, reward.weights) == (("short", "tidy"), (2, 1))
    write_functions("short", "unwanted", "neat", "kind")
    reward = continued("--set", "reward.weights=[3,4,5]")[0].reward
    assert (reward.functions, reward.weights) == (("short", "neat", "kind"), (3, 4, 5))
    write_functions("short", "unwanted", "neat", "last")
    Path("mine.toml").write_text(Path("mine.toml").read_text().replace('"kind"', '"unwanted"'))
    recipe, output = continued()
    assert recipe.reward.functions == ("short", "neat", "unwanted") and "last" in output


@pytest.mark.slow
def test_changed_data_is_read_again_with_the_same_choices():
    before = found("--param", "grader=exact", "--system", "1", "--shots", "1").environment
    Path("rows.jsonl").touch()
    assert "nothing would change" in p2prl(Path.cwd(), "recipe", "continue", "mine.toml").output
    Path("rows.jsonl").write_text(sums(10, 41))
    assert "--data" in run("recipe", "continue", "--set", "eval.every=3", "--dry-run")
    assert "environment.params.hash" in continued("--dry-run")[1]
    for words, sizes in (((), "30 rows to train on, 3"), (("--env", "more.jsonl"), "49 rows to train on, 3")):
        recipe, output = continued(*words)
        after = recipe.environment
        assert sizes in output and after.params["hash"] != before.params["hash"]
        assert (after.params["grader"], after.system, after.examples) == ("exact", "1", before.examples)
    assert str(Path.cwd()) not in Path("mine.toml").read_text()


@pytest.mark.slow
def test_a_copy_with_other_data_keeps_the_reward_and_checks_its_columns():
    origin = found(*REWARD, "--system", "1")
    copy = ("--from", "mine.toml", "--env", "more.jsonl")
    assert "not tried" in run("recipe", "new", "a", *copy), "a copied recipe's code needs consent"
    Path("rewards.py").unlink()
    run("recipe", "new", "b", *copy)
    for made in map(recipes.load, (Path("a.toml"), Path("b.toml"))):
        assert (made.reward, made.environment.system) == (origin.reward, "1")
    assert "replaces short" in run("recipe", "new", "c", *copy, "--param", "grader=exact")
    Path("more.jsonl").write_text(sums(10, 60).replace("answer", "label"))
    for words in (("new", "d", *copy), ("continue", "--env", "more.jsonl")):
        assert "takes 'answer'" in p2prl(Path.cwd(), "recipe", *words).output


@pytest.mark.slow
def test_a_copy_in_another_home_finds_the_reward_file_beside_its_origin():
    found(*REWARD)
    shutil.rmtree("home")
    said = run("recipe", "new", "copy", "--from", "mine.toml", "--data", "more.jsonl", "--trust-code")
    assert "Its reward:" in said and "is not here" not in said


@pytest.mark.slow
def test_a_copy_has_the_same_defaults_in_any_home():
    Path("rewards.py").write_text(
        "def short(completions, trainer_state, **columns):\n    return [trainer_state.global_step] * len(completions)\n"
    )
    found(*REWARD)
    copy = "recipe new copy --from mine.toml --data more.jsonl --epochs 2 --set learner.batch_growth=4".split()
    run(*copy, "--out", "here.toml")
    shutil.rmtree("home")
    run(*copy, "--out", "there.toml")
    assert recipes.load(Path("there.toml")).learner == recipes.load(Path("here.toml")).learner


@pytest.mark.slow
def test_a_new_recipe_shows_the_error_of_its_reward_and_stores_no_consent():
    Path("rewards.py").write_text("def broken(completions, **columns):\n    raise RuntimeError('the judge is down')\n")
    assert "the judge is down" in run("recipe", "new", "mine", "--env", "rows.jsonl", "--reward", "rewards.py")
    assert consent.stored_consent(Home.locate("home"), recipes.load(Path("mine.toml")).reward.hash) is None


@pytest.mark.slow
def test_env_show_scores_a_completion_of_the_recipes_model():
    found(*REWARD)
    assert "--trust-code" in p2prl(Path.cwd(), "env", "show", "mine.toml").output
    result = p2prl(Path.cwd(), "env", "show", "mine.toml", "--trust-code", "--json")
    shown = json.loads(result.stdout)
    assert shown["preview"]["prompt"] == "10+1=" != shown["completion"]
    assert shown["reward"] == 2 * len(shown["completion"])


@pytest.mark.slow
def test_an_outdated_run_with_more_data_tests_on_no_trained_row():
    def rows_of(recipe):
        return set((Home.locate("home").datasets / recipe.environment.name.partition(":")[2]).read_text().splitlines())

    run("recipe", "new", "mine", "--data", "rows.jsonl")
    Path("mine.toml").write_text(Path("mine.toml").read_text().replace("revision = 5", "revision = 1"))
    before, text = recipes.find("mine.toml")
    Identity.create(Home.locate("home").identity)
    remember_run(Home.locate("home"), before, text)
    after, _ = continued("--data", "more.jsonl")
    assert rows_of(before) < rows_of(after)


@pytest.mark.slow
def test_no_lora_target_is_dropped_in_silence():
    def new(name, target, *words):
        settings = ("learner.training=lora", f'learner.lora.targets=["all-linear","{target}"]')
        return p2prl(Path.cwd(), "recipe", "new", name, *words, *(f"--set={each}" for each in settings))

    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
    LlamaForCausalLM(LlamaConfig(vocab_size=258, tie_word_embeddings=False, **sizes)).save_pretrained("untied")
    write_tokenizer("untied")
    new("both", "lm_head", "--model", "folder:untied")
    assert set(recipes.load(Path("both.toml")).learner.lora.targets) == {*LINEAR_LAYERS, "lm_head"}
    for target in ("embed_tokens", "lm_head"):  # the built-in model ties them
        refused = new("wrong", target)
        assert refused.exit_code and target in refused.output


@pytest.mark.slow
def test_a_batch_that_the_founder_sets_later_stops_growing():
    found("--set", "learner.committee=4", "--set", "learner.batch_growth=4")
    assert continued("--set", "learner.groups_per_step=6")[0].learner.max_batch == 6


@pytest.mark.slow
def test_a_rate_that_the_founder_edits_later_is_constant_and_a_low_one_for_an_adapter_gets_a_warning():
    keys = ("committee=4", "batch_growth=4", "training=lora", "optimiser=adamw", "learning_rate=auto")
    found(*(f"--set=learner.{key}" for key in keys))
    Path("mine.toml").write_text(re.sub("learning_rate = .*", "learning_rate = 1e-6", Path("mine.toml").read_text()))
    after, said = continued()
    assert not after.learner.has_automatic_rate and after.learner.max_batch == 128 and "very slowly" in said


@pytest.mark.slow
def test_a_successor_goes_on_counting_rows_until_it_gets_another_end(monkeypatch):
    end = found("--set=learner.committee=4", "--set=learner.batch_growth=4", "--epochs", "8").learner.last_version
    monkeypatch.setattr(StoredVersions, "progress", lambda self, step: step + 3)
    recipe = continued("--set", "eval.every=7")[0]
    assert recipe.progress(step=1, num_groups=64) == 5 and recipe.learner.last_version == end
    monkeypatch.setattr(StoredVersions, "progress", lambda self, step: end)
    assert "--epochs" in p2prl(Path.cwd(), "recipe", "continue", "--set", "eval.every=9").output
    assert continued("--epochs", "2")[0].progress(step=1, num_groups=64) == 2
    assert "counts_rows: true → false" in continued("--set", "learner.versions=9", "--dry-run")[1]
    Path("mine.toml").write_text(re.sub("last_version = .*", "last_version = 9", Path("mine.toml").read_text()))
    assert "counts_rows" not in continued("--dry-run")[1]
    assert continued("--set", "learner.last_version=9")[0].progress(step=1, num_groups=64) == 1


@pytest.mark.slow
def test_a_recipe_that_is_made_anew_continues_without_the_trained_rows_in_its_test_set():
    found()
    run("recipe", "new", "other", "--data", "more.jsonl")
    assert "leaves out 6 rows" in run("recipe", "continue", "other.toml", "--dry-run")
    said = run("recipe", "continue", "--data", "more.jsonl", "--epochs", "2", "--dry-run")
    assert "leaves out" not in said and "learner.last_version: 0 → 4" in said


@pytest.mark.slow
@pytest.mark.parametrize("is_shared", [True, False])
def test_an_export_gets_the_system_prompt_and_the_examples_that_all_rows_share(is_shared):
    def chat(number):
        texts = ("1" if is_shared else str(number % 2), "1+1=", "2", f"{number}+1=")
        roles = ("system", "user", "assistant", "user")
        return [{"role": role, "content": text} for role, text in zip(roles, texts, strict=True)]

    Path("chats.jsonl").write_text("\n".join(json.dumps({"prompt": chat(each), "answer": "2"}) for each in range(20)))
    run("recipe", "new", "mine", "--data", "chats.jsonl")
    preamble = common_preamble(Home.locate("home"), recipes.load(Path("mine.toml")))
    assert list(preamble) == (chat(0)[:3] if is_shared else [])


@pytest.mark.slow
def test_a_successor_sends_a_column_only_while_it_is_listed():
    Path("rows.jsonl").write_text(Path("rows.jsonl").read_text().replace("{", '{"email": "a@example.org", '))
    home = Home.locate("home")

    def shared(recipe):
        return (home.datasets / recipe.environment.name.removeprefix("dataset:")).read_text()

    assert "@example.org" in shared(found("--param", "columns=email"))
    without, said = continued("--param", "columns=[]")
    assert "@example.org" not in shared(without) and "only their names: email" in said
    Path("rows.jsonl").unlink()
    again, _ = continued("--param", "columns=email")
    assert "@example.org" in shared(again)


@pytest.mark.parametrize(
    ("stored", "setting", "cap"),
    [
        ("screening=8", "eval.every=7", 8),
        ("screening=8", "learner.surplus=2", 2),
        ("screening=8", "learner.screening=3", 3),
        ("fill_step=true", "learner.surplus=1", 1),
    ],
)
def test_a_stored_screening_stays_the_cap_until_the_founder_names_another(monkeypatch, stored, setting, cap):
    with monkeypatch.context() as patch:
        patch.setattr("p2prl.operations.defaults.training_rules.UNUSED_KEYS", {})
        found("--set", f"learner.{stored}", "--set", "learner.surplus=1")
    assert continued("--set", setting)[0].learner.max_surplus == cap
