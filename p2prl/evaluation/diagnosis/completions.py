"""Findings about what the model writes: its answers, loops and lengths. Pure."""

from collections.abc import Iterator, Sequence
from functools import partial
from statistics import fmean

from p2prl.evaluation import symptoms
from p2prl.evaluation.details import TOTAL
from p2prl.evaluation.diagnosis.advice import before, checked_first, finding, go_on, lower_rate, more_entropy, more_room
from p2prl.evaluation.diagnosis.facts import RunFacts, Step
from p2prl.evaluation.diagnosis.trends import first_above, mean, streak
from p2prl.evaluation.results import Score
from p2prl.runtime.text import quote
from p2prl.step_records import REWARD_HIGH
from p2prl.telemetry.report import Finding

CUT = "truncated_fraction"
LENGTH = "completion_length"
MIN_STEPS = 4
MIN_GROUPS = 16
RECENT_GROUPS = 64
MANY = 0.25
RUNAWAY_GROWTH = 2.0
NEAR_LIMIT = 0.6
MIN_PROMPTS = 3  # So many must need another answer before its absence means anything.
NEVER = 0.05
LASTING_SCORES = 3


def _recent(run: RunFacts) -> Sequence[Step]:
    """Return enough of the last steps to judge a share of completions, or none. A short run is judged by its end."""
    if len(run.steps) < MIN_STEPS:
        return run.steps if sum(step.num_groups for step in run.steps) >= MIN_GROUPS else ()
    wanted = min(len(run.steps) // 4, int(RECENT_GROUPS / run.steps[-1].num_groups))
    return run.steps[-max(MIN_STEPS, wanted) :]


def _has_lasted(run: RunFacts, steps: Sequence[int]) -> bool:
    """Whether a fault of these newest scores is more than a phase. A run that ends with it won't outgrow it."""
    return len(steps) >= LASTING_SCORES or (run.is_finished and run.last_step in steps)


def _has_one_answer(score: Score) -> bool:
    answers = score.details.answers
    others = 1 - answers.fair_share
    return round(others * answers.num_prompts) >= MIN_PROMPTS and 1 - answers.share <= min(0.2, 0.4 * others)


def _may_be_solved(run: RunFacts, steps: Sequence[Step]) -> bool:
    """Rewards that are at most 0 never count as full, so those are judged by their range."""
    is_at_top = mean(steps, REWARD_HIGH) <= 0 and mean(steps, "solved_groups") >= 0.9 * mean(steps, "groups") > 0
    return mean(steps, symptoms.SOLVED) >= 0.9 or is_at_top or bool(run.training_doubt(TOTAL).comparing)


def _one_answer(run: RunFacts) -> Iterator[Finding]:
    steps = streak(run.scores, _has_one_answer)
    recent = _recent(run)
    is_evaluated = any(score.details.answers.num_prompts for score in run.scores.values())
    # A model that begins with one answer gets some time to find others.
    if steps and (len(steps) < len(run.scores) or _has_lasted(run, steps)):
        answers = run.scores[steps[-1]].details.answers
        first = steps[0]
        if not answers.labels and run.doubt(TOTAL).comparing:
            return  # A right answer ties with its copies, so the rewards can't vouch for it.
        evidence = f"{answers.share:.0%} of the held-out completions give {quote(answers.commonest)}"
        if (
            round(answers.fair_share * answers.num_prompts) > 1
        ):  # Older leaders state one prompt where they know nothing.
            evidence += f", although no answer seems right for more than {answers.fair_share:.0%} of the prompts"
    elif not is_evaluated and mean(recent, symptoms.SAME) > 0.95 and not _may_be_solved(run, recent):
        first = first_above(run.steps, lambda step: step.get(symptoms.SAME), 0.9)
        evidence = f"{mean(recent, symptoms.SAME):.0%} of the completions are the same, whatever the prompt"
    else:
        return
    fix = (
        "early in a run, this can pass by itself. If it lasts, the founder can go back and keep the model exploring "
        "with {}. It also helps if each answer is right for equally many training rows"
    )
    yield finding(
        "one_answer",
        first,
        f"one answer has taken over since version {first}: {evidence}",
        checked_first(run.training_doubt(TOTAL), fix),
        go_on(run, *more_entropy(run), start=before(run, first)),
    )


def _is_lost(label: str, score: Score) -> bool:
    """A few hard prompts prove nothing, unless the model avoids their label altogether."""
    answers = score.details.answers
    own = next((each for each in answers.labels if each.label == label), None)
    others = [each for each in answers.labels if each is not own]
    if own is None or not others or own.right > NEVER or own.num_prompts < MIN_PROMPTS:
        return False
    usual = fmean(each.right for each in others)
    is_avoided = own.given < 0.1 * fmean(each.given for each in others)
    return usual > MANY and (is_avoided or (1 - usual) ** own.num_prompts < 0.001)


def _lost_labels(run: RunFacts) -> Iterator[Finding]:
    labels = run.scores[max(run.scores)].details.answers.labels if run.scores and not run.only_compares else ()
    streaks = {each: streak(run.scores, partial(_is_lost, each.label)) for each in labels}
    lost = {each: steps[0] for each, steps in streaks.items() if _has_lasted(run, steps)}
    if lost:
        listed = ", ".join(f"{quote(each.label)} ({each.num_prompts} held-out prompts)" for each in lost)
        favourite = max(labels, key=lambda each: each.given)
        yield finding(
            "label_never_right",
            min(lost.values()),
            f"the model is almost never right where the answer is {listed}. It gives {quote(favourite.label)} in "
            f"{favourite.given:.0%} of its completions",
            "it learns an answer only after trying it, which can take hundreds of steps. The founder can train longer, "
            "let it explore more with {}, or show it those answers with --demonstrations",
            go_on(run, *more_entropy(run)),
        )


def _loops(run: RunFacts) -> Iterator[Finding]:
    recent = _recent(run)
    if (share := mean(recent, symptoms.LOOPS)) <= MANY:
        return
    first = first_above(run.steps, lambda step: step.get(symptoms.LOOPS), share / 2)
    if run.recipe.has_reward_code:
        fix = "the founder can let the reward file pay less for repeated text than for any other, and go back with {}"
        command = go_on(run, start=f"EDITED.toml --trust-code {before(run, first)}")
    elif first > run.steps[0].number:
        fix = "the founder can go back at a lower rate with {}"
        command = go_on(run, lower_rate(run, first), start=before(run, first))
    else:
        fix = "it did so from the start. Read some with {}, and check the chat template, the temperature and sampling.stop"
        command = "p2prl answers --worst"
    message = f"the model loops: {share:.0%} of the completions repeat themselves until they are cut off"
    yield finding("loops", first, message, f"more room would not help: {fix}", command)


def _truncated(run: RunFacts) -> Iterator[Finding]:
    recent = _recent(run)
    share = min(1.0, mean(recent, CUT))
    limit = run.recipe.sampling.max_new_tokens
    is_harmless = symptoms.is_cut_harmless(
        run.recipe, share, mean(recent, symptoms.CUT_SOLVED), mean(recent, symptoms.SOLVED)
    )
    if share <= MANY or is_harmless:
        return
    message = f"{share:.0%} of the completions are cut off at the limit of {limit} tokens"
    if run.recipe.objective.mask_truncated:
        message += ", and objective.mask_truncated leaves them out of training"
    first = first_above(run.steps, lambda step: step.get(CUT), MANY)
    fix = "the founder can give them more room with {}, or set sampling.stop"
    yield finding("many_truncated", first, message, fix, more_room(run))


def _growth(run: RunFacts) -> Iterator[Finding]:
    recipe = run.recipe
    limit = recipe.sampling.max_new_tokens * recipe.environment.max_turns
    width = max(MIN_STEPS, len(_recent(run)))
    if (length := mean(_recent(run), LENGTH)) < NEAR_LIMIT * limit:
        return
    steps = [step for step in run.steps if 0 < step.get(LENGTH) <= recipe.max_completion_tokens]
    windows = (steps[first : first + width] for first in range(0, len(steps) - width, width))
    shortest = min((mean(window, LENGTH) for window in windows), default=length)
    if length >= RUNAWAY_GROWTH * shortest:
        yield finding(
            "lengths_grow",
            first_above(steps, lambda step: step.get(LENGTH), (shortest + length) / 2),
            f"the mean length of completions has grown from {shortest:.0f} to {length:.0f} tokens, of at most {limit}",
            "read some with {}. If they ramble, the founder can add a length penalty to the reward; if they need the "
            "room, raise sampling.max_new_tokens",
            "p2prl answers",
        )


CHECKS = (_loops, _one_answer, _lost_labels, _truncated, _growth)
