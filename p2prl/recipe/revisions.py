"""What each value of a recipe's `revision` means. All other code reads these two tables, and never compares the number.

`Rules` are what the nodes of a swarm must agree on. `Defaults` say how a recipe is written: they are part of swarm ids, and a
script finds its swarm again only if they stay. So the row of a released revision never changes.

To change a behaviour, add a field whose default is the old behaviour, and set it in the row of the newest revision.
If that revision has been released, add a row first. A default that depends on nothing needs only an entry in `plain_values`.
"""

from dataclasses import dataclass, replace


@dataclass(frozen=True, kw_only=True)
class Rules:
    """The default values are those of revision 1."""

    needs: str = ""  # the oldest release that knows the revision
    has_epochs: bool = False  # rows are drawn without replacement
    knows_thought_marks: bool = False  # graders get a model's own marks of a thought as <think>
    calls_rewards_like_trl: bool = False  # with exactly `group_size` completions, and with the epoch in `trainer_state`
    has_fixed_evaluations: bool = False  # the conditions of `evaluation/conditions.py` hold
    has_sharing_formats: bool = False  # a committee's deltas may have small pieces, and its gradients a dense encoding
    has_many_metrics: bool = False  # all members read twice `MAX_METRICS` in a manifest
    hides_open_invite: bool = False  # the status of a swarm without an owner lacks the invite
    starts_with_residuals: bool = False  # a trainer's weights start at random distances from the published ones
    merges_with_residuals: bool = False  # see `models/lora.py`
    max_batch_scale: float = 4.0  # the largest multiple of `TUNED_BATCH` which raises the rate
    undoes_collapses: bool = False
    answers_like_servers: bool = False  # see `founder_code/agents/chat_api.py`


RULES = {1: Rules()}
RULES[2] = replace(
    RULES[1],
    needs="0.6.0",
    has_epochs=True,
    knows_thought_marks=True,
    calls_rewards_like_trl=True,
    has_fixed_evaluations=True,
    has_sharing_formats=True,
    has_many_metrics=True,
    hides_open_invite=True,
    starts_with_residuals=True,
)
RULES[3] = replace(RULES[2], needs="0.7.0", merges_with_residuals=True, max_batch_scale=16.0)
RULES[4] = replace(RULES[3], needs="0.8.0", undoes_collapses=True)
RULES[5] = replace(RULES[4], needs="0.9.0", answers_like_servers=True)
