"""Diagnoses a run from its stored history, so that all nodes agree and a restart forgets nothing.

`facts.py` reads a bounded sample of that history. The rest is pure. Completions are read where they arise, and the history
keeps what they showed: see `evaluation/answers.py` and `evaluation/symptoms.py`.
"""

from p2prl.evaluation.diagnosis import completions, episodes, levels, rewards, signal
from p2prl.evaluation.diagnosis.facts import RunFacts
from p2prl.evaluation.diagnosis.warm_start import harmful_warm_start, weak_warm_start
from p2prl.telemetry.report import Finding

# These findings describe a version's weights, and the others how its training goes.
ABOUT_THE_MODEL = frozenset(
    {"score_collapsed", "reward_collapsed", "function_fell", "set_fell", "one_answer", "label_never_right", "loops"}
)
_SIGNS_OF_AN_END = ("score_plateau", "entropy_collapsed", "little_signal", "exploring_costs")
_SIGNS_OF_DAMAGE = ("label_never_right", "many_truncated", "lengths_grow", "standstill")
# A cause hides the findings that follow from it, whose advice would mislead.
_EXPLAINS = {
    "score_collapsed": ("reward_collapsed", "set_fell", *_SIGNS_OF_DAMAGE, *_SIGNS_OF_AN_END),
    "reward_collapsed": ("one_answer", *_SIGNS_OF_DAMAGE, *_SIGNS_OF_AN_END),
    "function_fell": ("one_answer", "label_never_right", "standstill", *_SIGNS_OF_AN_END),
    "one_answer": ("label_never_right", "standstill", *_SIGNS_OF_AN_END),
    "label_never_right": _SIGNS_OF_AN_END,
    "loops": ("many_truncated", "lengths_grow", "standstill", *_SIGNS_OF_AN_END),
    "limit_pays_defeat": ("episodes_at_limit", "tools_given_up"),
    "agent_fails": ("one_answer",),
    "tools_given_up": ("no_calls",),
    "standstill": ("little_signal", "warm_start_weak"),
    "warm_start_harms": ("warm_start_weak",),
    "warm_start_weak": _SIGNS_OF_AN_END,
}


def diagnose(run: RunFacts) -> list[Finding]:
    """Return what is wrong with the run at its last step, with causes first."""
    run = run.without_undone()
    checks = (*rewards.CHECKS, *completions.CHECKS, *episodes.CHECKS, *signal.CHECKS, *levels.CHECKS)
    learning = run.after_warm_start()
    found = [*harmful_warm_start(run), *weak_warm_start(run)]
    found += [finding for check in checks for finding in check(learning)]
    explained = {code for finding in found for code in _EXPLAINS.get(finding.code, ())}
    return [finding for finding in found if finding.code not in explained]
