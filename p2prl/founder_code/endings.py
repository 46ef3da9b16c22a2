"""Why episodes end, and the warnings that follow from many of them. Pure."""

from collections.abc import Mapping, Sequence
from statistics import fmean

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
    MAX_TURNS: ("ended_max_turns", "so the calls of their last turn are not run"),
    MAX_NEW_TOKENS: ("ended_max_new_tokens", "which cuts off a turn"),
    MAX_GIVEN_TOKENS: ("ended_max_given_tokens", "so a result that does not fit is dropped"),
}
CALLS_FAIL = "calls_fail"
NO_CALLS = "no_calls"
AT_LIMIT = "episodes_at_limit"
CODES = (CALLS_FAIL, NO_CALLS, AT_LIMIT)


def summarise(turns: Sequence[int], endings: Sequence[str], num_calls: int, num_failed_calls: int) -> dict[str, float]:
    """Return the metrics of some episodes. Hosts of 0.4.0 give no `endings`."""
    shares = {metric: endings.count(limit) / len(endings) for limit, (metric, _) in LIMITS.items() if endings}
    may_lack_tools = not num_calls and (AGENT in endings or AGENT_FAILURE in endings)
    return {
        "episode_turns": fmean(turns),
        **({} if may_lack_tools else {"tool_calls": num_calls / len(turns)}),
        "tool_failures": num_failed_calls / max(1, num_calls),
        **shares,
    }


def find_problems(metrics: Mapping[str, float], failure: str = "") -> dict[str, tuple[str, str]]:
    """Return a message and a remedy by code, for the metrics of `summarise`. `failure` describes one failed call."""
    problems = {}
    if (share := metrics.get("tool_failures", 0.0)) > 0.5:
        problems[CALLS_FAIL] = (
            f"{share:.0%} of the tool calls fail" + (f", such as: {failure}" if failure else ""),
            "read the errors with p2prl answers or p2prl generate, and correct the tool or the learner's reward.* settings",
        )
    are_all_cut_off = metrics.get("ended_max_new_tokens") == 1  # Then no turn had room to finish a call.
    if metrics.get("tool_calls") == 0 and metrics.get("episode_turns") == 1 and not are_all_cut_off:
        problems[NO_CALLS] = (
            "the model calls no tool, so it can't learn to use one",
            "take a model that was trained for tools, or teach it the format with a supervised warm start (docs/tools.md)",
        )
    shares = {limit: metrics.get(metric, 0.0) for limit, (metric, _) in LIMITS.items()}
    if (share := sum(shares.values())) > 0.5:
        limit = max(shares, key=shares.__getitem__)
        problems[AT_LIMIT] = (
            f"{share:.0%} of the episodes end at a limit, mostly at {limit}, {LIMITS[limit][1]}",
            f"if they need more room, raise {limit} in the recipe",
        )
    return problems
