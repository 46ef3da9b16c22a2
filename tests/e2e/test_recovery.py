"""Three real nodes undo a collapse while the owner is offline, and a later leader keeps the lower rate."""

import pytest

from p2prl import recipe as recipes
from p2prl.core.runs import find_run
from p2prl.node.storage.stored_versions import versions_of
from p2prl.runtime.paths import Home
from p2prl.step_records import RESTORED_STEP, Recoveries
from tests.e2e.recipe_files import write_recipe
from tests.e2e.test_chaos import address
from tests.e2e.test_own_task import p2prl

pytestmark = [pytest.mark.long, pytest.mark.timeout(1500)]
REWARD = """
def correct(prompts, completions, trainer_state, **columns):
    sums = (sum(map(int, prompt.rstrip("=").split("+"))) for prompt in prompts)
    right = [float(text == str(total)[::-1]) for text, total in zip(completions, sums)]
    if 30 <= trainer_state.global_step < 56:  # This breaks the model, and ends before two evaluations can show that.
        return [1 - each for each in right]
    return [1.0] * len(right) if 56 <= trainer_state.global_step < 110 else right  # It must not heal by training.
"""
RECOVERED = "code=recovered"
SETTINGS = {
    "objective.name": "gepo_token",
    "learner.training": "lora",
    "learner.optimiser": "adamw",
    "learner.learning_rate": 5e-3,
    "learner.groups_per_step": 16,
    "eval.every": 14,
    "eval.prompts": 32,
}


def test_friends_undo_a_collapse_without_the_owner(make_node, tmp_path):
    (tmp_path / "reward.py").write_text(REWARD)
    path = write_recipe(tmp_path, SETTINGS, environment="addition", reward=str(tmp_path / "reward.py"))
    owner = make_node("owner").start("--trust-code", recipe=path)
    owner.wait(lambda: owner.status().get("swarm", {}).get("addresses"), "addresses")
    friends = [make_node(name).start("--trust-code", "--join", address(owner), recipe=path) for name in "ab"]
    for node in friends:
        node.wait(lambda node=node: node.step() >= 30, "versions", 600)
    owner.kill()
    for node in friends:
        node.wait(lambda node=node: RECOVERED in node.log or node.step() > 144, "a recovery", 600)
        assert RECOVERED in node.log
    leader, heir = sorted(friends, key=lambda node: "the score has collapsed" not in node.log)
    leader.kill()
    last = max(160, heir.step() + 17)  # Learning resumes at step 110, and at this rate the score may dip at first.
    owner.start("--trust-code", "--join", address(heir), recipe=path)
    owner.wait(lambda: owner.step() >= last, "later versions", 600)
    assert owner.end() == heir.end() == 0

    stored = versions_of(Home.locate(owner.home), *recipes.find(path))
    chain = {each.version.step: each for each in stored.chain}
    (recovery,) = (each for each in chain.values() if RESTORED_STEP in each.metrics)
    restored = int(recovery.metrics[RESTORED_STEP])
    # The base may be best. It comes back as new adapters, which have another hash (unit/trainer/test_snapshots.py).
    assert restored == 0 or recovery.version.hash == chain[restored].version.hash
    assert recovery.learner != chain[last].learner
    scores = {step: row["eval_reward"] for step, row in stored.curves().items() if "eval_reward" in row}
    assert scores[max(scores)] > (scores[0] + recovery.metrics["recovery_score"]) / 2 > min(scores.values())
    metrics = chain[last].metrics
    rate = SETTINGS["learner.learning_rate"] * metrics["lr_multiplier"] * metrics["unsolved_multiplier"]
    assert metrics["lr"] == pytest.approx(rate / 2)
    assert Recoveries.of(metrics, last).last_step == recovery.version.step

    p2prl(owner.home, "recipe", "continue", "--set", "eval.every=8", "--trust-code", "--yes")
    assert find_run(Home.locate(owner.home), "")[0].parent.recoveries == 1
