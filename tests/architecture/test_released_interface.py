"""A call, command line or record that worked with the last release still works."""

import json
import re

import pytest

from tests.architecture.signatures import RELEASES, accepts_calls_of, describe, signatures
from tests.architecture.surface import surface
from tests.architecture.test_public_imports import PUBLIC

# The changelog lists each of these breaks. A removed name also stands for all that is in it.
REMOVED = """
    p2prl.groups.lottery p2prl.models.inverse_draw p2prl.rollout.plan
    p2prl.objectives.baseline p2prl.objectives.gepo_vcpo p2prl.objectives.trust
    p2prl.objectives:gepo p2prl.objectives:gepo_vcpo p2prl.objectives.gepo:is_clipped
    p2prl.objectives.objective:answer_mean p2prl.objectives.objective:answer_share p2prl.objectives.objective:within_answer
    p2prl.objectives.objective:one_of p2prl.objectives.objective:positive
    p2prl.recipe:Recipe.defaults p2prl.recipe:Recipe.rules p2prl.recipe:Recipe.most_drawn p2prl.recipe:Recipe.longest_answer
    p2prl.recipe:Recipe.pool_sizes p2prl.recipe:Recipe.group_sizes p2prl.recipe:Recipe.weighs_pools
    p2prl.recipe:Recipe.max_pool_multiple p2prl.recipe:Recipe.has_sharing_formats p2prl.recipe:Recipe.replays_steps
    p2prl.recipe:SamplingSection.num_kept p2prl.recipe:SamplingSection.is_dictated p2prl.recipe:WeightsSection
    p2prl.recipe:Recipe.batch_scale p2prl.recipe:LearnerSection.has_brake
    p2prl.recipe:LearnerSection.max_groups p2prl.recipe:LearnerSection.max_quota p2prl.recipe:LearnerSection.max_screening
    p2prl.recipe:SamplingSection.max_group_size p2prl.records:Group.teaches p2prl.rollout.messages:Setup.most_batch_tokens
""".split()
REMOVED_ARGUMENTS = {
    "Batch": "sample_weight signal_share",
    "Recipe": "weights wire",
    "Setup": "adapters named_adapters",
    "StepInput": "bases anchor kept chances pool_multiple pools",
}
RENAMED = {
    "maker": "worker", "makers": "workers", "allowance": "quota", "new_allowance": "new_quota", "rho_on": "on_policy_ess",
    "group_answers": "group_sizes", "Lot": "WorkUnit", "LotRequest": "WorkUnitRequest", "steered_rate": "automatic_rate",
}  # fmt: skip
REMOVED_FROM_SURFACE = {"wire", "weights.codec", "rollout.adapters", "HeldLots", "invite_is_whole", "eval_average"}
REMOVED_FROM_SURFACE |= {
    "p2prl_audits",
    "p2prl_buffer_dropped_groups",
    "p2prl_gossip_messages",
    "p2prl_gpu_memory_bytes",
    "p2prl_gpu_utilization_ratio",
    "p2prl_log_messages",
    "p2prl_peer_rtt_seconds",
    "p2prl_rollouts_running",
}


def frozen(kind):
    (path,) = RELEASES.glob(f"{kind}-*.json")
    return json.loads(path.read_text())


def renamed(name):
    return re.sub(r"^\w+", lambda word: RENAMED.get(word[0], word[0]), name)


def removed_arguments(name):
    return REMOVED_ARGUMENTS.get(name.partition(":")[2], "").split()


def test_released_signatures_are_kept():
    is_removed = re.compile(rf"({'|'.join(map(re.escape, REMOVED))})($|[:.])").match
    released = {
        name: [renamed(each) for each in signature if each.partition("=")[0] not in removed_arguments(name)]
        for name, signature in frozen("signatures").items()
        if not is_removed(name)
    }
    current = signatures(PUBLIC)
    assert released.keys() - current.keys() == set()
    assert {name: current[name] for name in released if not accepts_calls_of(released[name], current[name])} == {}


def test_the_surface_only_grows():
    released = frozen("surface")
    released["wire"] = {renamed(name): list(map(renamed, fields)) for name, fields in released["wire"].items()}
    current = surface()
    for part, names in released.items():
        assert set(names) - REMOVED_FROM_SURFACE <= set(current[part]), part
    assert released["errors"].items() <= current["errors"].items()
    for part in ("commands", "api"):
        for name, members in released[part].items():
            assert set(members) - REMOVED_FROM_SURFACE <= set(current[part][name]), name
    for name, fields in released["wire"].items():
        assert name in REMOVED_FROM_SURFACE or current["wire"][name][: len(fields)] == fields, name


@pytest.mark.parametrize(
    ("changed", "is_compatible"),
    [
        (lambda a, b=1, new=0, *, c=2, other=0: None, True),
        (lambda a=0, b=1, c=2: None, True),
        (lambda a, new=0, b=1, *, c=2: None, False),
        (lambda a, b=1, *, c=2, new: None, False),
        (lambda a, *, b=1, c=2: None, False),
        (lambda a, b=1, *, c=3: None, False),
        (lambda renamed, b=1, *, c=2: None, False),
    ],
)
def test_a_breaking_change_is_told_from_an_addition(changed, is_compatible):
    assert accepts_calls_of(describe(lambda a, b=1, *, c=2: None), describe(changed)) is is_compatible
