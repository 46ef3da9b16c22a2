"""Checks that a successor (a changed recipe that continues a run) needs no more resources than the owner agreed to."""

from p2prl.planning.machine import MachinePlan
from p2prl.recipe import Recipe

MAX_FACTOR = 1.5
SLACK_BYTES = 256e6  # a smaller increase needs no consent
CODE_GRADER = "python_tests"


def extra_demands(agreed: Recipe, agreed_plan: MachinePlan | None, recipe: Recipe, plan: MachinePlan | None) -> str:
    """Return what `recipe` takes beyond `agreed`, as a clause; "" if nothing. A plan is None for a model of unknown shape."""
    if runs_completions(recipe) and not runs_completions(agreed):
        return "it runs the model's completions as programs, in a sandbox, which you have not agreed to"
    if agreed_plan is None or plan is None:
        return ""
    before = _demands(agreed_plan)
    grown = [
        f"{amount / 1e9:.1f} GB {name} instead of {before[name] / 1e9:.1f} GB"
        for name, amount in _demands(plan).items()
        if amount > MAX_FACTOR * before[name] + SLACK_BYTES
    ]
    return f"it takes more than you agreed to: {', '.join(grown)}" if grown else ""


def _demands(plan: MachinePlan) -> dict[str, int]:
    return {
        "of memory to generate": plan.engine_memory.total,
        "of disk": plan.disk_bytes,
        "of downloads a day": plan.daily_download_bytes,
    }


def runs_completions(recipe: Recipe) -> bool:
    """Whether any of the recipe's environments or evaluation sets executes completions as programs."""
    members = (*recipe.environment.members, *recipe.eval.sets)
    return any(member.params.get("grader") == CODE_GRADER for member in members)
