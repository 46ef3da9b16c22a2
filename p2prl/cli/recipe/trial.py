"""`p2prl recipe try`: measure how many groups have nonzero advantages under the base model, and propose settings."""

import asyncio
import math
import os
import shlex
import sys
import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import click

from p2prl.cli.options import home_of, json_command, print_json, wants_json
from p2prl.cli.recipe.generate import run
from p2prl.cli.render import echo, format_duration
from p2prl.cli.trust import require_trust, trust_option
from p2prl.errors import ConfigError, P2prlError
from p2prl.runtime.toml_model import decode_toml

if TYPE_CHECKING:
    from p2prl.environments.display import DecodedCompletion, DecodedGroup
    from p2prl.recipe import Recipe

SIZES = (8, 16)  # of a group; the trial samples the larger one
GOOD = 0.5  # a good share of groups with signal, that is, with rewards that vary
WEAK = 0.1  # below this share, the model can't learn
MANY_CUT = 0.05  # share of truncated completions above which the length limit is doubled
NUM_TASKS = 64
MIN_TASKS = 4
SMALL = 135e6  # parameters up to which the two rates below, those of shipped recipes, apply unscaled
SMALL_RATE = 3e-5
LORA_RATE = 3e-4
LOWEST_SHARE = 1 / 30  # larger models scale the rate down, but not below this fraction


class Proposal(NamedTuple):
    key: str  # section.key
    value: object
    why: str


class Trial(NamedTuple):
    """`shares`: of groups with signal, by group size. `cut`: the share of truncated completions."""

    num_tasks: int
    shares: dict[int, float]
    verdict: str
    cut: float
    proposals: list[Proposal]

    @property
    def teaches(self) -> bool:
        """Whether enough groups have nonzero advantages for the model to learn."""
        return max(self.shares.values()) >= WEAK


@click.command("try")
@click.argument("name")
@click.option(
    "--prompts", default=NUM_TASKS, show_default=True, type=click.IntRange(4, 1000), help="How many prompts to try."
)
@click.option("--write", is_flag=True, help="Write the proposed settings into the recipe, which must be a file.")
@trust_option
@json_command
def try_(ctx: click.Context, name: str, prompts: int, write: bool, trust_code: bool | None, as_json: bool) -> None:
    """Sample the base model on some prompts, and say whether it can learn from them.

    A model learns from prompts whose completions differ in reward. Ctrl-C ends the trial early.
    """
    from p2prl import recipe as recipes

    recipe, _ = recipes.find(name, (home_of(ctx).recipes,))
    if write and not Path(name).is_file():
        raise ConfigError(f"{name} is no file, so nothing can be written into it: make one with p2prl recipe new")
    require_trust(home_of(ctx), recipe, name, trust_code)  # consent to run the recipe's reward code
    trial = try_recipe(ctx, recipe, prompts)
    new = changes(recipe, trial.proposals)
    if write:
        write_into(Path(name), new)
    if wants_json(ctx, as_json):
        summary = {
            "teaching": trial.shares,
            "verdict": trial.verdict,
            "proposals": [proposal._asdict() for proposal in trial.proposals],
        }
        print_json({"schema": 1, "recipe": recipe.name, "prompts": trial.num_tasks, **summary})
        return
    echo(trial_text(recipe, trial))
    if new and not write:
        echo(f"\nWrite these into the recipe: {home_of(ctx).command} recipe try {shlex.quote(name)} --write")
    echo(next_steps(ctx, name, recipe))


def next_steps(ctx: click.Context, name: str, recipe: "Recipe") -> str:
    command = home_of(ctx).command
    trust_flag = " --trust-code" if recipe.has_reward_code else ""
    return (
        f"\nStart the swarm:             {command} run {shlex.quote(name)}{trust_flag}\n"
        f"Then, in another terminal:   {command} invite\n"
        f"and send your friends:       {command} run 'WHAT THAT PRINTED'"
    )


def try_recipe(ctx: click.Context, recipe: "Recipe", count: int) -> Trial:
    """Sample groups for `count` prompts, and summarise their rewards."""
    from p2prl.models.shape import find_shape

    groups = [completions for completions in sample_groups(ctx, recipe, count) if completions]
    if not groups:
        raise P2prlError(f"no prompt got a completion. See why: {home_of(ctx).command} generate {recipe.name}")
    shares = {size: signal_share(groups, size) for size in SIZES}
    size = find_shape(recipe.model.source, home_of(ctx).models).size
    return Trial(
        num_tasks=len(groups),
        shares=shares,
        verdict=verdict_on(groups, shares),
        cut=cut_share(groups),
        proposals=propose(recipe, groups, shares, size),
    )


def trial_text(recipe: "Recipe", trial: Trial) -> str:
    new = {proposal.key for proposal in changes(recipe, trial.proposals)}
    lines = [f"  {key} = {value}{'' if key in new else ' (as it is)'}: {why}" for key, value, why in trial.proposals]
    if trial.cut > 0.5:
        lines.append("Most completions were truncated, so this says little. Try again with the higher limit.")
    return "\n".join([f"\n{trial.verdict}\n", *lines])


def sample_groups(ctx: click.Context, recipe: "Recipe", count: int) -> "list[tuple[DecodedCompletion, ...]]":
    """Return a group of the largest size for each prompt; after Ctrl-C, for those that are done."""
    from p2prl import config as configs
    from p2prl.node.standalone_rollouts import standalone_rollouts, with_sampling
    from p2prl.runtime.children import open_log

    home = home_of(ctx)
    settings, _ = configs.load(home.config_file, os.environ)
    home.create()
    groups: list[DecodedGroup] = []
    started = time.monotonic()

    def show(shown: "DecodedGroup", number: int) -> None:
        groups.append(shown)
        if sys.stderr.isatty():
            eta = (
                f", about {format_duration((time.monotonic() - started) / number * (count - number))} left"
                if number < count
                else ""
            )
            print(f"\r{number} of {count} prompts are tried{eta:<28}", end="", file=sys.stderr, flush=True)

    with open_log(home) as log:
        trial_recipe = with_sampling(recipe, group_size=SIZES[-1])
        rollouts = standalone_rollouts(trial_recipe, home, settings, lambda text: echo(text, err=True), log)
        try:
            asyncio.run(run(rollouts, count, 0, None, show))
        except KeyboardInterrupt:
            if len(groups) < MIN_TASKS:
                raise
    return [group.answers for group in groups]


def signal_share(groups: "Sequence[Sequence[DecodedCompletion]]", size: int) -> float:
    """Return the expected share of groups of this size whose rewards vary, over all subsets of the sampled groups."""

    def probability_all_equal(completions: "Sequence[DecodedCompletion]") -> float:
        counts = Counter(completion.reward for completion in completions).values()
        return sum(math.comb(count, size) for count in counts) / math.comb(len(completions), size)

    large_enough = [completions for completions in groups if len(completions) >= size]
    return (
        sum(1.0 - probability_all_equal(completions) for completions in large_enough) / len(large_enough)
        if large_enough
        else 0.0
    )


def verdict_on(groups: "Sequence[Sequence[DecodedCompletion]]", shares: dict[int, float]) -> str:
    rewards = [completion.reward for completions in groups for completion in completions]
    mean = sum(rewards) / len(rewards)
    best = max(shares.values())
    summary = f"The model gets {mean:.2f} of the reward. In groups of {SIZES[-1]} completions, rewards differed for "
    summary += f"{best:.0%} of {len(groups)} prompts."
    if best >= GOOD:
        return f"{summary} It can learn from them."
    if best >= WEAK:
        return f"{summary} It can learn, but slowly: most groups would have zero advantage. Other tasks may suit it better."
    if mean > 0.5:
        return f"{summary} There is nothing left to learn: take harder tasks."
    return f"{summary} It can't learn from them: take easier tasks, a stronger model, or a reward for partial success."


def cut_share(groups: "Sequence[Sequence[DecodedCompletion]]") -> float:
    completions = [completion for group in groups for completion in group]
    return sum(completion.finish_reason == "length" for completion in completions) / len(completions)


def propose(
    recipe: "Recipe", groups: "Sequence[Sequence[DecodedCompletion]]", shares: dict[int, float], num_parameters: int
) -> list[Proposal]:
    """Return the settings that the trial supports, including those that the recipe has already."""
    size = next((size for size, share in shares.items() if share >= GOOD), SIZES[-1])
    why = f"only groups whose rewards differ give a gradient. With {size} completions, {shares[size]:.0%} of them do"
    why += f"; with 8, {shares[8]:.0%}" if size > 8 else ""
    proposals = [Proposal("sampling.group_size", size, why)]
    longest = recipe.sampling.max_new_tokens
    truncated_share = cut_share(groups)
    lengths = sorted(completion.num_tokens for group in groups for completion in group)
    p99_length = lengths[int(0.99 * (len(lengths) - 1))]
    if recipe.environment.max_turns == 1:
        length = longest
        why = f"99 % of the completions have at most {p99_length} tokens"
        if truncated_share > MANY_CUT:
            length = 2 * longest
            why = f"{truncated_share:.0%} of the completions were truncated at {longest} tokens"
        elif 4 * p99_length <= longest:
            length = 2 * p99_length
            why = f"{why}, and room for more costs memory"
        proposals.append(Proposal("sampling.max_new_tokens", length, why))
    return [*proposals, rate_for(recipe, num_parameters)]


def rate_for(recipe: "Recipe", num_parameters: int) -> Proposal:
    """Propose a learning rate by model size. The recipe's own is kept if it is within a factor of 4 of that."""
    key = "learner.learning_rate"
    rate = recipe.learner.learning_rate
    if recipe.model.source.startswith("builtin:"):
        return Proposal(key, rate, "measured with this model")
    is_lora = recipe.learner.training == "lora"
    suggested = (LORA_RATE if is_lora else SMALL_RATE) * max(LOWEST_SHARE, min(1.0, SMALL / num_parameters))
    with_lora = " with LoRA" if is_lora else ""
    why = f"a rule of thumb for {num_parameters / 1e6:,.0f}M parameters{with_lora}; larger models want less"
    return Proposal(key, rate if suggested / 4 <= rate <= suggested * 4 else float(f"{suggested:.1g}"), why)


def changes(recipe: "Recipe", proposals: Sequence[Proposal]) -> list[Proposal]:
    """Return the proposals that differ from the recipe's current values."""
    current = recipe.model_dump()
    return [
        proposal
        for proposal in proposals
        if current[proposal.key.partition(".")[0]][proposal.key.partition(".")[2]] != proposal.value
    ]


def write_into(file: Path, proposals: Sequence[Proposal]) -> None:
    """Change these settings of a recipe's file, and keep its comments."""
    import tomlkit

    document = tomlkit.parse(decode_toml(file.read_bytes()))
    for key, value, _ in proposals:
        section, _, name = key.partition(".")
        document.setdefault(section, {})[name] = value
    file.write_text(tomlkit.dumps(document), "utf-8")
