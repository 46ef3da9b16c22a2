"""The rules of `resolve.py` that follow from the task: lengths, the KL reference, the run's end, and evaluations."""

import math

from p2prl import recipe as recipes
from p2prl.errors import ConfigError
from p2prl.operations.defaults.agent_turns import agent_turns
from p2prl.operations.defaults.draft import Draft
from p2prl.operations.defaults.eval_size import MIN_PROMPTS, affordable_size
from p2prl.recipe.presets import FOR_HUB, OWN_DATA_EVAL, OWN_DATA_TOKENS, TOOL_RESULT_TOKENS, TOOL_TURNS
from p2prl.recipe.sections import MAX_NEW_TOKENS

LENGTH = "sampling.max_new_tokens"
KL_REFERENCE = "objective.kl_reference"
MIN_DEMONSTRATED_TOKENS = 64
TURNS = "environment.max_turns"
LAST_VERSION = "learner.last_version"
COUNTS_ROWS = "learner.counts_rows"


def _gets_tools(draft: Draft) -> bool:
    return draft.facts.has_task and draft.facts.has_tools


def _has_long_completions(draft: Draft) -> bool:
    has_data = draft.facts.has_own_data and not draft.facts.source.startswith("builtin:")
    return has_data or (_gets_tools(draft) and not draft.origin.has_tools)


def lengths(draft: Draft) -> None:
    facts = draft.facts
    origin = draft.origin
    is_folder = not facts.source.startswith(("builtin:", "hf:"))
    if _gets_tools(draft):
        _lengths_of_episodes(draft)
    elif _has_long_completions(draft):
        room = min(OWN_DATA_TOKENS, facts.lookups.shape(facts.source).max_positions // 4)
        draft.choose(LENGTH, max(origin.sampling.max_new_tokens, room), "a worked answer needs room")
    elif facts.has_task and is_folder and not facts.names_origin:
        draft.choose(LENGTH, recipes.find(FOR_HUB)[0].sampling.max_new_tokens, "it suits a pretrained model")
    if facts.agent is not None:
        turns = agent_turns(draft.recipe, facts.agent, facts.lookups.shape(facts.source).max_positions)
        draft.choose(TURNS, turns, "the agent's source asks for that many, as far as they fit")


def _lengths_of_episodes(draft: Draft) -> None:
    """Give the model's turns up to half of its context, and the tools' results up to a quarter."""
    origin = draft.origin
    if draft.facts.source.startswith("builtin:"):
        raise ConfigError("the built-in model can't call tools; name another with --model")
    limits = origin.environment.max_turns, origin.environment.max_given_tokens, origin.sampling.max_new_tokens
    why = f"{origin.name} has it"
    if not origin.has_tools:
        context = draft.facts.lookups.shape(draft.facts.source).max_positions
        limits = TOOL_TURNS, min(TOOL_RESULT_TOKENS, context // 4), min(OWN_DATA_TOKENS, context // (2 * TOOL_TURNS))
        why = "four rounds of calls and an answer must fit into the model's context"
    for key, value in zip((TURNS, "environment.max_given_tokens", LENGTH), limits, strict=True):
        draft.choose(key, value, why)


def demonstrated_length(draft: Draft) -> None:
    """Leave room for twice the longest demonstrated reply. More costs memory, and time for completions that never end."""
    recipe = draft.recipe
    facts = draft.facts
    is_new = recipe.warm_start.hash not in ("", draft.origin.warm_start.hash)
    if not is_new or LENGTH in draft.given or facts.source.startswith("builtin:"):
        return
    if (shown := facts.lookups.demonstrated(recipe)) is None:
        return
    current = recipe.sampling.max_new_tokens
    given_tokens = recipe.max_completion_tokens - recipe.max_sampled_tokens
    room = facts.lookups.shape(recipe.model.source).max_positions - given_tokens - 2 * shown.prompt
    room = max(current, min(room // recipe.environment.max_turns, MAX_NEW_TOKENS))
    longest = max((length for length in shown.replies if length <= room), default=0)  # Others are left out anyway.
    length = min(room, max(MIN_DEMONSTRATED_TOKENS, 32 * math.ceil(2 * longest / 32)))
    may_shrink = longest and facts.has_own_data and not (shown.model_can_think or recipe.has_tools)
    if length > current or (length < current and may_shrink):
        draft.choose(LENGTH, length, f"the longest demonstrated reply has about {longest} tokens")


def kl_reference(draft: Draft) -> None:
    """A run that has had both a penalty and a warm start keeps what its penalty refers to."""
    recipe = draft.recipe
    origin = draft.origin
    if not (recipe.objective.kl_base and recipe.warm_start.hash) or "kl_reference" in recipe.objective.model_fields_set:
        return
    if draft.facts.is_fresh or origin.kl_reference_step or not (origin.objective.kl_base and origin.warm_start.hash):
        draft.choose(KL_REFERENCE, "warm_start", "a penalty towards the base model would undo the warm start")


def end(draft: Draft) -> None:
    facts = draft.facts
    recipe = draft.recipe
    is_open = recipe.learner.counts_rows and COUNTS_ROWS not in draft.given
    if is_open and (LAST_VERSION in draft.given or _has_schedule(draft)):
        draft.drop(COUNTS_ROWS)
    if facts.epochs is not None:
        _end_after_epochs(draft, facts.epochs)
        return
    last_version = recipe.learner.last_version
    ratio = recipe.learner.groups_per_step / draft.origin.learner.groups_per_step
    if last_version and last_version == draft.origin.learner.last_version and ratio != 1:
        draft.warn(
            f"The run still ends at version {last_version}, but each step now takes {ratio:.3g} times as many rows, which "
            f"changes the number of epochs. To choose the end anew, give that number or set {LAST_VERSION}"
        )


def _has_schedule(draft: Draft) -> bool:
    """Whether the rate or the rewards depend on the step, so that the run needs all its steps."""
    return bool(draft.recipe.learner.versions) or draft.facts.lookups.reads_trainer_state(draft.recipe)


def _end_after_epochs(draft: Draft, epochs: float) -> None:
    recipe = draft.recipe
    first_step = draft.facts.first_step
    if not (num_rows := draft.facts.lookups.num_rows(recipe)):
        raise ConfigError(
            f"epochs need a single data set, and this task generates or mixes prompts. Set {LAST_VERSION} instead"
        )
    batch_size = recipe.learner.groups_per_step
    last_version = first_step + max(1, math.ceil(round(epochs * num_rows) / batch_size))
    why = f"{epochs:g} times {num_rows:,} training rows, with {batch_size} in each step"
    why += f", after version {first_step}" if first_step else ""
    draft.overrule(LAST_VERSION, last_version, f"your epochs are {why}")
    draft.note(f"{LAST_VERSION} = {last_version}: {why}")
    draft.drop(COUNTS_ROWS)
    if recipe.learner.batch_growth > 1 and not _has_schedule(draft):
        draft.overrule(COUNTS_ROWS, True, "your epochs count rows, and the batch may grow")
        draft.note("Where friends make the batches larger, the run ends after the same rows, in fewer versions.")


def evaluation_interval(draft: Draft) -> None:
    if _has_long_completions(draft):
        draft.choose("eval.every", OWN_DATA_EVAL["every"], "evaluating a real model is costly")


def evaluation_size(draft: Draft) -> None:
    if _has_long_completions(draft):
        draft.choose("eval.prompts", OWN_DATA_EVAL["prompts"], "evaluating a real model is costly")
    if not draft.facts.has_stored_code:
        return
    if draft.facts.is_fresh:
        _spread_evaluations(draft)
    else:
        _recheck_reward_code(draft)


def _allows_single_completions(draft: Draft) -> bool:
    return not draft.recipe.has_reward_code or draft.facts.lookups.scores_one_by_one(draft.recipe)


def _spread_evaluations(draft: Draft) -> None:
    recipe = draft.recipe
    is_given = draft.given.keys() & {"eval.prompts", "eval.completions"}
    is_demo = recipe.model.source.startswith("builtin:") and recipe.environment.name == "addition"
    if is_given or is_demo or not _allows_single_completions(draft):
        return
    prompts, completions = affordable_size(recipe, draft.facts.lookups.held_out_size(recipe))
    if "eval.every" not in draft.given or prompts > recipe.eval.prompts:
        for key, value in (("eval.prompts", prompts), ("eval.completions", completions)):
            draft.choose(key, value, "evaluations may take a tenth of a lone node's work")


def _recheck_reward_code(draft: Draft) -> None:
    """Go back to whole groups if a copy or a successor has new code that may need them."""
    recipe = draft.recipe
    origin = draft.origin
    is_inherited = recipe.eval.completions == origin.eval.completions > 0 and "eval.completions" not in draft.given
    is_new = (recipe.reward.hash, recipe.reward.functions) != (origin.reward.hash, origin.reward.functions)
    if is_inherited and is_new and not _allows_single_completions(draft):
        why = "the new code may compare completions"
        draft.choose("eval.completions", 0, why)
        draft.choose("eval.prompts", min(recipe.eval.prompts, MIN_PROMPTS), why)
        draft.note(f"{why.capitalize()}, so evaluations take whole groups, for {draft.recipe.eval.prompts} prompts.")
