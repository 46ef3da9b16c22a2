"""The advice for a reward that may rank its group works as it is printed."""

import shlex
from pathlib import Path

import pytest

from p2prl import recipe as recipes
from p2prl.evaluation.levels import Doubt, remedy
from p2prl.operations.document import editable_copy, set_values
from p2prl.operations.inputs.reward_file import RewardFile
from p2prl.operations.reporter import Reporter
from p2prl.recipe import Recipe
from p2prl.runtime.identity import Identity
from p2prl.runtime.paths import Home
from p2prl.step_records import RewardLevels
from tests.unit.cli.homes import add_versions
from tests.unit.cli.test_weights import p2prl

HEAD = 3
RANKS = Doubt(comparing=("centred",))
CENTRED = "def centred(completions):\n    return [len(each) - len(completions[0]) for each in completions]\n"
EXACT = "def exact(completions):\n    return [float(each == '4') for each in completions]\n"
TIDY = EXACT.replace("exact", "tidy")


class Founder:
    """A run at version HEAD, whose files are in `folder`."""

    def __init__(self, folder: Path, source: str, last_version: int = 0, best_by: str = "") -> None:
        self.code = folder / "rewards.py"
        self.code.write_text(source)
        self.path = folder / "mine.toml"
        home = Home.locate(folder / "home")
        home.create()
        _, document = editable_copy(recipes.find("addition"))
        document["reward"] = RewardFile(f"{self.code}:centred").section(home, folder, False, Reporter())
        set_values(document, {"learner.last_version": last_version, "eval.best_by": best_by})
        self.path.write_text(document.as_string())
        self.home = home.of(self.recipe.swarm_id)
        self.home.create()
        Identity.create(home.identity)
        (home.state / "last-recipe.toml").write_text(document.as_string())
        add_versions(self.home, HEAD, (HEAD,), recipe=self.recipe)

    @property
    def recipe(self) -> Recipe:
        return recipes.find(str(self.path))[0]

    def follow(self, command: str, *more: str) -> dict[str, float]:
        """Return the reward functions of the recipe's file afterwards, with their weights."""
        words = [
            {"EDITED.toml": str(self.path)}.get(word, word)
            for word in shlex.split(command.replace("FUNCTION", "exact"))
        ]
        result = p2prl(self.home, *words[1:], *more)
        assert result.exit_code == 0, result.output
        reward = self.recipe.reward
        return dict(zip(reward.functions, reward.all_weights, strict=True))


@pytest.mark.slow
@pytest.mark.parametrize("last_version", [0, HEAD], ids=["going on", "finished"])
def test_a_function_that_is_added_as_advised_only_judges_versions(tmp_path, last_version):
    founder = Founder(tmp_path, CENTRED, last_version)
    _, command = remedy(founder.recipe, RewardLevels(), RANKS)
    founder.code.write_text(CENTRED + EXACT)
    assert founder.follow(command) == {"centred": 1, "exact": 0}
    successor = founder.recipe
    assert successor.eval.best_by == "exact" and successor.start.step == HEAD
    assert not successor.learner.is_finished(HEAD + successor.eval.every)


@pytest.mark.parametrize(
    ("before", "after", "more", "weights"),
    [
        (CENTRED + EXACT, CENTRED + EXACT, (), {"centred": 1, "exact": 0}),
        (CENTRED, CENTRED + EXACT + TIDY, (), {"centred": 1, "tidy": 1, "exact": 0}),
        (CENTRED, CENTRED + EXACT, ("--set", "reward.weights=[1, 2]"), {"centred": 1, "exact": 2}),
        (CENTRED, EXACT, (), {"exact": 1}),
    ],
    ids=["unlisted so far", "beside a new reward", "with a given weight", "in place of the reward"],
)
def test_other_edits_go_together_with_a_new_measure(tmp_path, before, after, more, weights):
    founder = Founder(tmp_path, before, best_by="centred")
    founder.code.write_text(after)
    assert (
        founder.follow("p2prl recipe continue EDITED.toml --no-trust-code --set eval.best_by=exact", *more) == weights
    )


@pytest.mark.parametrize(
    ("levels", "doubt"),
    [(RewardLevels(), Doubt(unproven=("centred",))), (RewardLevels(absolute=frozenset({"centred"})), RANKS)],
)
def test_the_other_remedies_work_on_a_finished_run(tmp_path, levels, doubt):
    founder = Founder(tmp_path, CENTRED, HEAD)
    founder.follow(remedy(founder.recipe, levels, doubt)[1])
