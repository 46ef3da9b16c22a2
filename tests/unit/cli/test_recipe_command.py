"""`p2prl recipe`: ids, new recipes with names, versions and hashes filled in, and mistakes named in a sentence."""

import json
import tomllib
from pathlib import Path
from types import SimpleNamespace

import pytest
from click.testing import CliRunner, Result

from benchmarks.recipes import plain_recipe
from benchmarks.staleness.staleness import TASKS
from p2prl import recipe
from p2prl.cli.demo.command import why_unfinished, with_committee
from p2prl.cli.main import group
from p2prl.cli.recipe.commands import _warnings
from p2prl.data.convert import ConvertOptions, convert
from p2prl.data.files import find_files
from p2prl.data.rows import data_hash
from p2prl.runtime.paths import Home

pytestmark = pytest.mark.usefixtures("prepare_in_process")


def p2prl(home: Path, *args: str) -> Result:
    return CliRunner(env={"P2PRL_HOME": "", "NO_COLOR": "1"}).invoke(group, ["--home", str(home), "recipe", *args])


def changed(folder: Path, before: str, after: str) -> Path:
    """The recipe addition with one change."""
    text = "invite_only = true\n" + plain_recipe("addition")[1]
    assert before in text
    path = folder / "changed.toml"
    path.write_text(text.replace(before, after))
    return path


def test_id_prints_the_swarm_id(tmp_path: Path) -> None:
    wanted = recipe.find("addition")[0].swarm_id.hex()
    assert p2prl(tmp_path, "id", "addition").output == wanted + "\n"
    assert json.loads(p2prl(tmp_path, "id", "addition", "--json").stdout)["swarm"] == wanted


def test_show_prints_every_key_as_a_recipe_with_the_same_id(tmp_path: Path) -> None:
    text = p2prl(tmp_path, "show", "school-maths").output
    assert recipe.parse(text.replace('version = ""\n', ""), "shown").swarm_id == recipe.find("school-maths")[0].swarm_id
    assert tomllib.loads(text)["learner"]["max_age"] == 256
    shown = json.loads(p2prl(tmp_path, "show", "addition", "--json").stdout)
    assert shown["recipe"]["environment"]["name"] == "addition"
    assert "qwen-five-tasks" in p2prl(tmp_path, "show").output.split()


def test_check_prints_the_id_and_what_was_tried(tmp_path: Path) -> None:
    assert "No recipe has run" in p2prl(tmp_path, "check").output
    home = Home.locate(tmp_path)
    home.create()
    home.last_recipe.write_text(recipe.find("addition")[1])
    result = p2prl(tmp_path, "check")
    assert result.exit_code == 0, result.output
    assert recipe.find("addition")[0].swarm_id.hex() in result.output
    assert "right answers  1.000" in result.output


def test_check_warns_of_a_committee_that_thins_adapters(tmp_path: Path) -> None:
    text = with_committee(recipe.find("addition-lora")[1], 4)
    whole = text.replace("committee = 4", "committee = 4\npart_share = 1.0")
    found = [_warnings(recipe.parse(each, "mine"), Home.locate(tmp_path)) for each in (text, whole)]
    assert "part_share = 1.0" in found[0][0] and not found[1]


@pytest.mark.slow
def test_check_refuses_prompts_that_the_model_can_not_read(tmp_path: Path) -> None:
    section = 'name = "reasoning_gym:chain_sum"\nversion = "reasoning-gym==0.1.25"'
    path = changed(tmp_path, 'name = "addition"\nparams = { digits = 2 }', section)
    result = p2prl(tmp_path, "check", str(path))
    assert result.exit_code == 2, result.output
    assert "the built-in policy can't read 'S'" in result.stderr


@pytest.mark.slow
def test_new_fills_in_names_versions_and_hashes(tmp_path: Path) -> None:
    path = tmp_path / "mine.toml"
    args = ("--env", "letter_counting", "--param", "max_words=5", "--set", "learner.max_age=4", "--out", str(path))
    result = p2prl(tmp_path, "new", "mine", "--from", "smollm2-chain-sum", *args)
    assert result.exit_code == 0, result.output
    made = recipe.load(path)
    assert made.name == "mine"
    assert (made.environment.name, made.environment.version) == (
        "reasoning_gym:letter_counting",
        "reasoning-gym==0.1.25",
    )
    assert made.environment.params == {"max_words": 5}
    assert (made.learner.max_age, made.learner.learning_rate) == (4, "auto")
    assert made.swarm_id.hex() in result.output
    assert p2prl(tmp_path, "new", "mine", "--out", str(path)).exit_code == 2


def test_new_with_another_objective_drops_the_options_of_the_old_one(tmp_path: Path) -> None:
    path, args = tmp_path / "mine.toml", ("--set", "objective.name=tis")
    result = p2prl(tmp_path, "new", "mine", "--from", "smollm2-chain-sum", *args, "--out", str(path))
    assert result.exit_code == 0, result.output
    assert recipe.load(path).objective.options == {}


@pytest.mark.parametrize(("given", "share"), [((), 1.0), (("--set", "learner.part_share=0.1"), 0.1)])
def test_new_does_not_thin_adapters_unless_asked(tmp_path: Path, given: tuple[str, ...], share: float) -> None:
    path = tmp_path / "mine.toml"
    result = p2prl(tmp_path, "new", "mine", "--set", "learner.training=lora", *given, "--out", str(path))
    assert result.exit_code == 0, result.output
    assert recipe.load(path).learner.part_share == share


def test_new_writes_the_newest_schema_and_keeps_what_an_older_recipe_means(tmp_path: Path) -> None:
    older = changed(tmp_path, "schema = 5", "schema = 3")
    for origin, rules in ((str(older), (0.5, False, 0.0)), ("addition", (0.5, True, 2.0))):
        path = tmp_path / f"{rules[1]}.toml"
        result = p2prl(tmp_path, "new", "mine", "--from", origin, "--out", str(path))
        assert result.exit_code == 0, result.output
        made = recipe.load(path)
        assert made.schema_ == recipe.SCHEMA
        assert (made.objective.step_power, made.objective.step_unsolved, made.learner.relative_grad_norm) == rules


@pytest.mark.parametrize(
    ("settings", "warning"),
    [
        (
            ("objective.name=gepo_token", "objective.clip=0.1"),
            "objective.clip has no effect, since gepo_token has no",
        ),
        (("objective.clip=0.1", "objective.options.clip=0.3"), "objective.options.clip overrides it"),
        (("objective.name=grpo", "objective.clip=0.1"), ""),
    ],
)
def test_new_warns_of_a_setting_that_the_objective_ignores(tmp_path: Path, settings, warning) -> None:
    options = [word for setting in settings for word in ("--set", setting)]
    result = CliRunner().invoke(
        group, ["--home", str(tmp_path), "recipe", "new", "mine", "--out", str(tmp_path / "mine.toml"), *options]
    )
    assert result.exit_code == 0 and warning in result.output, result.output
    assert ("no effect" in result.output) == bool(warning)


def test_new_fills_in_the_hash_of_a_data_file(tmp_path: Path) -> None:
    path = tmp_path / "maths.toml"
    params = ("--param", "grader=math", "--param", "template={question}")
    result = p2prl(tmp_path, "new", "maths", "--env", "dataset:school-maths.jsonl", *params, "--out", str(path))
    assert result.exit_code == 0, result.output
    section = recipe.load(path).environment
    assert section.version == "math-verify==0.9.0" and section.params["same_form"] is section.params["no_copy"] is True
    assert section.params["hash"] == data_hash(Home.locate(tmp_path).datasets / section.name.removeprefix("dataset:"))
    assert (recipe.load(path).objective.step_size, recipe.load(path).objective.solved) == ("segments", "best")


def made_from(folder: Path, origin: str, *given: str) -> Path:
    path = folder / f"{len(list(folder.glob('*.toml')))}.toml"
    result = p2prl(folder, "new", "mine", "--from", origin, *(f"--set={each}" for each in given), "--out", str(path))
    assert result.exit_code == 0, result.output
    return path


@pytest.mark.parametrize(
    ("given", "max_in_flight"),
    [
        (["learner.groups_per_step=16"], 16),
        (["learner.groups_per_step=2"], 8),
        (["learner.groups_per_step=16", "learner.max_in_flight=4"], 4),
    ],
)
def test_one_worker_can_fill_a_batch_of_a_new_recipe(tmp_path: Path, given: list[str], max_in_flight: int) -> None:
    path = made_from(tmp_path, "smollm2-chain-sum", *given)
    assert recipe.load(path).learner.max_in_flight == max_in_flight


def test_a_copy_of_a_founders_recipe_is_told_that_it_keeps_its_settings(tmp_path: Path) -> None:
    edited = changed(tmp_path, "revision = 5", f'revision = 5\nneeds = "{recipe.NEEDS}"')
    result = p2prl(tmp_path, "new", "mine", "--from", str(edited), "--out", str(tmp_path / "b.toml"))
    assert recipe.load(tmp_path / "b.toml").swarm_id == recipe.load(edited).swarm_id and "--from" in result.stderr


@pytest.mark.parametrize("origin", ["addition", "addition-lora"])
def test_a_key_of_an_inner_table_can_be_set(tmp_path: Path, origin: str) -> None:
    given = ("learner.training=lora", "learner.lora.rank=4", "learner.lora.alpha=2", "environment.params.digits=1")
    made = recipe.load(made_from(tmp_path, origin, *given))
    assert (made.learner.lora.rank, made.learner.lora.alpha, made.environment.params) == (4, 2, {"digits": 1})


def test_adamw_keeps_its_own_rate(tmp_path: Path) -> None:
    path = made_from(tmp_path, "addition", "learner.optimiser=adamw")
    adamw = {"optimiser": "adamw", "learning_rate": 2e-4}
    assert recipe.load(path).learner == recipe.find("addition")[0].learner.model_copy(update=adamw)


@pytest.mark.parametrize("given", ["eval.every=9", "objective.name=grpo", "learner.training=lora"])
def test_another_model_does_not_get_the_rate_of_the_tiny_model(tmp_path: Path, given: str) -> None:
    for number, origin in enumerate(("addition", str(made_from(tmp_path, "addition")))):
        path, model = tmp_path / f"other-{number}.toml", f"folder:{TASKS / 'two-largest'}"
        result = p2prl(tmp_path, "new", "other", "--from", origin, "--model", model, "--set", given, "--out", str(path))
        assert result.exit_code == 0, result.output
        learner = recipe.load(path).learner
        assert (learner.optimiser, learner.learning_rate) == ("adamw", "auto")


@pytest.mark.parametrize("origin", ["gepo-as-published", "addition-lora"])
def test_a_copy_of_another_recipe_keeps_its_objective(tmp_path: Path, origin: str) -> None:
    assert recipe.load(made_from(tmp_path, origin)).objective == recipe.find(origin)[0].objective


def test_an_option_is_added_to_the_default_and_another_objective_loses_its_clip(tmp_path: Path) -> None:
    path = made_from(tmp_path, "addition", "objective.options={ kl = 0.005 }")
    default = {"clip_high": 1.0, "near": 0.2, "near_age": 4, "min_spread": 0.35}
    assert recipe.load(path).objective.options == default | {"kl": 0.005}
    assert recipe.load(made_from(tmp_path, "addition", "objective.options={}")).objective.options == {}
    other = recipe.load(made_from(tmp_path, str(path), "objective.name=vcpo", "objective.options={ cap = 4.0 }"))
    assert (other.objective.clip, other.objective.options) == (0.2, {"cap": 4.0})


def test_new_fills_in_the_hash_of_a_model(tmp_path: Path) -> None:
    path = tmp_path / "mine.toml"
    result = p2prl(
        tmp_path, "new", "mine", "--from", "qwen-five-tasks", "--model", "builtin:addition", "--out", str(path)
    )
    assert result.exit_code == 0, result.output
    assert recipe.load(path).model == recipe.find("addition")[0].model
    assert len(recipe.load(path).environment.mix) == 5
    assert recipe.load(path).learner.learning_rate == 1.5e-3


@pytest.mark.slow
@pytest.mark.parametrize(
    ("args", "message"),
    [
        (("id", "additoin"), "did you mean 'addition'"),
        (("check", "qwen-five-tasks"), "name a Hugging Face model folder on this machine"),
        (("new", "Bad Name"), "name: "),
        (("new", "x", "--param", "a=1"), "--param belongs to --data"),
        (("new", "x", "--set", "learner.max_aeg=3"), "did you mean 'max_age'"),
        (("new", "x", "--env", "chain_su"), "did you mean 'chain_sum'"),
        (("new", "x", "--set", "objective.name=gepoo"), "no objective 'gepoo'; did you mean 'gepo'"),
        (("new", "x", "--out", "/nowhere/at/all.toml"), "can't write /nowhere/at/all.toml"),
    ],
)
def test_a_mistake_is_named_in_a_sentence_with_exit_code_2(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, args: tuple[str, ...], message: str
) -> None:
    monkeypatch.chdir(tmp_path)
    result = p2prl(tmp_path, *args)
    assert result.exit_code == 2
    assert message in result.stderr
    assert not list(tmp_path.glob("*.toml"))


def test_check_refuses_an_objective_that_no_learner_could_use(tmp_path: Path) -> None:
    path = changed(tmp_path, 'name = "gepo_vcpo"', 'name = "a3po"\noptions = { cap = "high" }')
    result = p2prl(tmp_path, "check", str(path))
    assert result.exit_code == 2, result.output
    assert "can't use the options" in result.stderr


def test_new_takes_an_objective_that_a_learner_can_use(tmp_path: Path) -> None:
    path = tmp_path / "mine.toml"
    given = ("--set", "objective.name=decoupled_ppo", "--set", 'objective.prox="recompute"')
    assert p2prl(tmp_path, "new", "mine", "--out", str(path), *given).exit_code == 0
    assert recipe.load(path).objective.name == "decoupled_ppo"


def test_check_warns_of_a_path_on_this_machine(tmp_path: Path) -> None:
    data = tmp_path / "rows.jsonl"
    data.write_text("\n".join(json.dumps({"question": f"{n}=", "answer": str(n)}) for n in range(50)))
    convert(find_files(str(data)), data := tmp_path / "converted.jsonl", ConvertOptions(), lambda count: None)
    section = f'name = "dataset:{data}"\nparams = {{ revision = 2, hash = "{data_hash(data)}" }}'
    path = changed(tmp_path, 'name = "addition"\nparams = { digits = 2 }', section)
    result = p2prl(tmp_path, "check", str(path))
    assert result.exit_code == 0, result.output
    assert "is a path of this machine" in result.output


def test_new_overwrites_nothing(tmp_path: Path) -> None:
    link, target = tmp_path / "link.toml", tmp_path / "target"
    link.symlink_to(target)
    assert p2prl(tmp_path, "new", "mine", "--out", str(link)).exit_code == 2
    assert not target.exists()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("args", "message"),
    [
        (("--model", ""), "no model source"),
        (("--env", ""), "no environment"),
        (("--set", "name.x=3"), "name is not a section"),
        (("--set", "learner.learning_rate=\udcff"), "not UTF-8"),
        (("--env", "addition", "--param", "digits=nan"), "not usable"),
    ],
)
def test_new_refuses_impossible_values_in_a_sentence(tmp_path: Path, args: tuple[str, ...], message: str) -> None:
    path = tmp_path / "mine.toml"
    result = p2prl(tmp_path, "new", "mine", "--out", str(path), *args)
    assert result.exit_code == 2, result.exception
    assert message in result.stderr
    assert not path.exists()


def test_a_null_character_in_the_model_source_is_refused(tmp_path: Path) -> None:
    path = changed(tmp_path, "builtin:addition", "a\\u0000b")
    result = p2prl(tmp_path, "check", str(path))
    assert result.exit_code == 2, result.exception
    assert "control characters" in result.stderr


@pytest.mark.parametrize(
    ("reward", "are_over", "cause"),
    [
        (0.8, (False, False), "lower --target-reward"),
        (0.9, (False, True), "--kill-leader-at"),
        (0.9, (True, False), "--kill-member-at"),
        (0.9, (True, True), "still behind"),
    ],
)
def test_a_demo_that_runs_out_of_time_names_what_is_missing(reward, are_over, cause):
    faults = (SimpleNamespace(is_over=is_over) for is_over in are_over)
    assert cause in why_unfinished(SimpleNamespace(reward=reward, target=0.9), *faults, 600)
