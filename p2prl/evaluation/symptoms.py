"""What the completions of a step show, as metrics for the diagnosis. Tokens suffice, so it needs no evaluation. Pure."""

from collections import Counter
from collections.abc import Mapping, Sequence
from statistics import fmean

from p2prl.environments.display import ScoredTrajectory
from p2prl.recipe import Recipe
from p2prl.records import Group
from p2prl.step_records import SYMPTOM

# Each is a share of the step's completions, and is left out where it would say nothing.
LOOPS = SYMPTOM + "loops"
SAME = SYMPTOM + "same"
SOLVED = SYMPTOM + "solved"
CUT_SOLVED = SYMPTOM + "cut_solved"
MAX_READ = 16
LOOP_WINDOWS = (16, 128, 1024)
PHRASE_TOKENS = 4
MAX_NEW_PHRASES = 0.4


def symptom_metrics(groups: Sequence[Group]) -> dict[str, float]:
    trajectories = [each for group in groups for each in group.trajectories]
    if not trajectories:
        return {}
    count = len(trajectories)
    cut = [place for place, each in enumerate(trajectories) if each.completion.finish_reason == "length"]
    read = [trajectories[place].completion.token_ids for place in cut[:: 1 + len(cut) // MAX_READ]]
    same = max(Counter(each.completion.token_ids[-128:] for each in trajectories).values()) / count
    is_same = same > 0.5 and len({group.prompt_ids for group in groups}) > 1
    solved = are_solved(
        [(each.reward, each.by_function if isinstance(each, ScoredTrajectory) else {}) for each in trajectories]
    )
    metrics = {
        LOOPS: fmean(map(is_loop, read)) * len(cut) / count if cut else 0.0,
        SAME: same if is_same else 0.0,
        SOLVED: fmean(solved),
        CUT_SOLVED: sum(solved[place] for place in cut) / count,
    }
    return {name: value for name, value in metrics.items() if value}


def is_loop(token_ids: Sequence[int]) -> bool:
    """Whether a completion's end mostly consists of phrases that it has used before."""
    for window in LOOP_WINDOWS if len(token_ids) >= LOOP_WINDOWS[0] else ():
        tail = token_ids[-window:]
        phrases = list(zip(*(tail[first:] for first in range(PHRASE_TOKENS)), strict=False))
        if len(set(phrases)) <= MAX_NEW_PHRASES * len(phrases):
            return True
    return False


def are_solved(rewards: Sequence[tuple[float, Mapping[str, float | None]]]) -> list[bool]:
    """Say which completions earn the full reward, from their totals and their values by function.

    Reward code has no known maximum. There it means the highest total, with something from every function.
    """
    highest = max(total for total, _ in rewards)
    return [total >= highest > 0 and 0 not in values.values() if values else total >= 1 for total, values in rewards]


def is_cut_harmless(recipe: Recipe, cut: float, cut_solved: float, solved: float) -> bool:
    """Whether cut-off completions earn the full reward about as often as the others. All three are shares of all."""
    if recipe.objective.mask_truncated:
        return False
    others = (solved - cut_solved) / (1 - cut) if cut < 1 else 0.0
    return recipe.sampling.max_new_tokens == 1 or cut_solved >= cut * max(0.1, 0.75 * others)
