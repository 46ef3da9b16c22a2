"""What each value of a recipe's `revision` means. All other code reads these two tables, and never compares the number.

`Rules` are what the nodes of a swarm must agree on. `Defaults` say how a recipe is written: they are part of swarm ids, and a
script finds its swarm again only if they stay. So the row of a released revision never changes.

To change a behaviour, add a field whose default is the old behaviour, and set it in the row of the newest revision.
If that revision has been released, add a row first. A default that depends on nothing needs only an entry in `plain_values`.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from p2prl.recipe import presets
from p2prl.recipe.sections import SURPLUS_SCREENING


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


@dataclass(frozen=True, kw_only=True)
class Defaults:
    """The default values are those of revision 1."""

    states_revision: bool = False  # the recipe has the key `revision`, which the first releases refuse
    is_invite_only: bool = False
    plain_values: Mapping[str, tuple[Any, str]] = field(
        default_factory=presets.PLAIN_VALUES.copy
    )  # each with its reason
    # Data and code.
    revises_data: bool = False  # see `ConvertOptions.is_revised`
    keeps_statement_order: bool = False  # of reward code that is written from a script's objects
    flattens_tables: bool = False  # a table among the settings changes only its own keys
    translates_trl_exactly: bool = False  # TRL's loss gets its effective values, and reward weights go by name
    suits_agent: bool = False  # an agent's source decides on `tools.thoughts`, `tools.at_limit` and the turns
    keeps_given_rewards: bool = False  # TRL's config neither drops a function that was named, nor refuses unclear names
    # The model.
    treats_folders_like_hub: bool = False  # a local model gets the batch, length and precision of one from the Hub
    checks_lora_targets: bool = False
    stops_at_end_of_turn: bool = False  # the template's end of a reply becomes an end token
    finds_inner_adapter: bool = False  # the one that verl writes into a model's folder
    dithers_merges: bool = False  # an adapter that training starts from is merged with random rounding
    # The kind of training.
    hub_objective: Mapping[str, Any] = field(default_factory=presets.REVISION_1_OBJECTIVE.copy)
    hub_surplus: int = presets.HUB_SURPLUS
    chooses_training: bool = False  # by the model's size and the founder's machine
    shares_steps: bool = False  # a recipe may have a committee that the founder did not ask for, in any precision
    committee: int = 16  # of a recipe that shares steps
    prefers_adapter: bool = False
    clears_step_unsolved: bool = False  # for an objective without a preset
    spreads_evaluations: bool = False
    # The rate and the length of the run.
    rate_follows_curve: bool = False  # that of `rates.RATES`
    rate_follows_length: bool = False
    has_brake: bool = True
    large_models_step_kl: float = 0.001  # a fixed limit of their brake; 0.0 if they have the usual one
    keeps_given_values: bool = False  # neither a trial nor a growing batch changes a founder's rate or last version
    copies_adapt_rate: bool = False  # a copy keeps `max_step_kl` when it is given another rate
    counts_rows: bool = False  # the batch of a run with epochs may grow
    extends_decay: bool = False  # a successor's rate decays until its new end
    allows_harmless_cuts: bool = False  # a trial keeps a length at which truncated completions earn the full reward
    # The estimates by which a kind of training is chosen.
    plans_auto_compute: bool = False  # otherwise as float32
    plans_added_checkpointing: bool = False  # a node may switch it on by itself
    knows_old_cards: bool = False  # those without bfloat16, by their names
    fits_auto_compute: bool = False  # to save memory, the precision becomes "auto" and not "bfloat16"
    has_exact_estimates: bool = False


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

DEFAULTS = {1: Defaults()}
DEFAULTS[2] = replace(
    DEFAULTS[1],
    states_revision=True,
    is_invite_only=True,
    revises_data=True,
    treats_folders_like_hub=True,
    checks_lora_targets=True,
    hub_objective=presets.REVISION_3_OBJECTIVE,
    hub_surplus=SURPLUS_SCREENING,
    chooses_training=True,
    shares_steps=True,
)
DEFAULTS[3] = replace(
    DEFAULTS[2],
    keeps_statement_order=True,
    flattens_tables=True,
    stops_at_end_of_turn=True,
    finds_inner_adapter=True,
    prefers_adapter=True,
    rate_follows_curve=True,
    large_models_step_kl=0.0,
    keeps_given_values=True,
    counts_rows=True,
    plans_auto_compute=True,
    plans_added_checkpointing=True,
    knows_old_cards=True,
)
DEFAULTS[4] = replace(
    DEFAULTS[3],
    translates_trl_exactly=True,
    dithers_merges=True,
    hub_objective=presets.HUB_OBJECTIVE,
    clears_step_unsolved=True,
    spreads_evaluations=True,
    rate_follows_length=True,
    has_brake=False,
    extends_decay=True,
    allows_harmless_cuts=True,
    fits_auto_compute=True,
    has_exact_estimates=True,
)
DEFAULTS[5] = replace(DEFAULTS[4], suits_agent=True, keeps_given_rewards=True, copies_adapt_rate=True, committee=48)

REVISION = max(RULES)  # the revision of new recipes


def defaults_of(revision: object) -> Defaults:
    """Return the defaults of a revision that a user may have typed, or else the newest. `Recipe` refuses wrong values."""
    return next((defaults for number, defaults in DEFAULTS.items() if number == revision), DEFAULTS[REVISION])
