"""Why episodes end, and the warnings that follow from many of them. Pure."""

from collections.abc import Iterable, Mapping, Sequence
from itertools import combinations
from statistics import fmean
from typing import NamedTuple

# People read these as "ended by ...". Hosts sign them, and `--json` has them.
ANSWER = "an answer"
UNREADABLE_CALL = "an unreadable call"
ENVIRONMENT = "the environment"
AGENT = "the agent"
AGENT_FAILURE = "a failure of the agent"
MAX_TURNS = "environment.max_turns"
MAX_NEW_TOKENS = "sampling.max_new_tokens"
MAX_GIVEN_TOKENS = "environment.max_given_tokens"

LIMITS = {  # the metric of each, and what it does to an episode
    MAX_TURNS: ("ended_max_turns", "so their last turn gets no reply"),
    MAX_NEW_TOKENS: ("ended_max_new_tokens", "which cuts off a turn"),
    MAX_GIVEN_TOKENS: ("ended_max_given_tokens", "so a result that does not fit is dropped"),
}
CALLS_FAIL = "calls_fail"
NO_CALLS = "no_calls"
AT_LIMIT = "episodes_at_limit"
AGENT_FAILS = "agent_fails"
NOTABLE_SHARE = 0.1

TURNS = "episode_turns"  # This and the next four are metrics.
CALLS = "tool_calls"
AGENT_FAILURES = "agent_failures"
LONGER_EARNS = "longer_earns"
LIMIT_EARNS = "limit_earns"


class Episode(NamedTuple):
    num_turns: int
    ending: str
    reward: float


def summarise(turns: Sequence[int], endings: Sequence[str], num_calls: int, num_failed_calls: int) -> dict[str, float]:
    """Return the metrics of some episodes."""
    shares = {metric: endings.count(limit) / len(endings) for limit, (metric, _) in LIMITS.items() if endings}
    if AGENT in endings or AGENT_FAILURE in endings:
        shares[AGENT_FAILURES] = endings.count(AGENT_FAILURE) / len(endings)
    may_lack_tools = not num_calls and (AGENT in endings or AGENT_FAILURE in endings)
    return {
        TURNS: fmean(turns),
        **({} if may_lack_tools else {CALLS: num_calls / len(turns)}),
        "tool_failures": num_failed_calls / max(1, num_calls),
        **shares,
    }


def reward_order(groups: Iterable[Sequence[Episode]]) -> dict[str, float]:
    """Compare the episodes of each group in pairs, from -1 (they always earn less) to 1 (always more).

    LONGER_EARNS is about the longer of two that ended by themselves, and LIMIT_EARNS about one that had no room to go on.
    """
    signs: dict[str, list[int]] = {LONGER_EARNS: [], LIMIT_EARNS: []}
    for group in groups:
        stopped = [each for each in group if each.ending in (MAX_TURNS, MAX_GIVEN_TOKENS)]
        whole = sorted(each for each in group if each.ending not in (*LIMITS, AGENT_FAILURE))
        pairs = (pair for pair in combinations(whole, 2) if pair[0].num_turns < pair[1].num_turns)
        signs[LONGER_EARNS] += (_order(longer, shorter) for shorter, longer in pairs)
        signs[LIMIT_EARNS] += (_order(each, other) for each in stopped for other in whole)
    return {name: fmean(values) for name, values in signs.items() if values}


def _order(first: Episode, second: Episode) -> int:
    return (first.reward > second.reward) - (first.reward < second.reward)


def find_problems(metrics: Mapping[str, float], failure: str = "") -> dict[str, tuple[str, str]]:
    """Return a message and a remedy by code, for the metrics of `summarise`. `failure` describes one failed call."""
    problems = {}
    if (share := metrics.get("tool_failures", 0.0)) > 0.5:
        problems[CALLS_FAIL] = (
            f"{share:.0%} of the tool calls fail" + (f", such as: {failure}" if failure else ""),
            "read the errors with p2prl answers or p2prl generate RECIPE, and correct the tool or the learner's "
            "reward.* settings",
        )
    if (share := metrics.get(AGENT_FAILURES, 0.0)) >= NOTABLE_SHARE:
        problems[AGENT_FAILS] = (
            f"the agent fails in {share:.0%} of the episodes, which get the lowest reward",
            "it crashes, hangs, meets an outage, or sends a request that can't be trained on. Each error is in "
            "children.log of the learner that ran it. Correct the agent, or let it return a reward where the model "
            "is at fault",
        )
    are_all_cut_off = metrics.get("ended_max_new_tokens") == 1  # Then no turn had room to finish a call.
    if metrics.get(CALLS) == 0 and metrics.get(TURNS) == 1 and not are_all_cut_off:
        problems[NO_CALLS] = (
            "the model calls no tool, so it can't learn to use one",
            "take a model that was trained for tools, or show it a few calls with --demonstrations (docs/demonstrations.md)",
        )
    shares = {limit: metrics.get(metric, 0.0) for limit, (metric, _) in LIMITS.items()}
    if (share := sum(shares.values())) > 0.5:
        limit = max(shares, key=shares.__getitem__)
        problems[AT_LIMIT] = (
            f"{share:.0%} of the episodes end at a limit, mostly at {limit}, {LIMITS[limit][1]}",
            f"if they need more room, raise {limit} in the recipe",
        )
    return problems
