"""`p2prl plan`: what this machine, or a hypothetical one, can do for a recipe.

Only the model's config is read, and the pace of any versions of the recipe that this home has.
"""

import math
import os
from typing import TYPE_CHECKING

import click
import msgspec

from p2prl.cli.options import choose_recipe, home_of, json_command, print_json, wants_json
from p2prl.cli.render import echo, format_duration, size, table
from p2prl.errors import ConfigError
from p2prl.operations.defaults.gpus import Fit, hypothetical_hardware, learns
from p2prl.planning.footprint import (
    Footprint,
    LearnerFootprint,
    learner_footprint,
    measured_pace,
    worker_footprint,
)
from p2prl.runtime.program import install_command

if TYPE_CHECKING:
    from p2prl.models.shape import Shape
    from p2prl.operations.speed_up import SpeedUp
    from p2prl.planning.machine import MachinePlan
    from p2prl.recipe import Recipe

TABLE_TOKENS = 256  # The limit of a completion in the table of new recipes.
SMALL = 3e9  # parameters, up to which 4 bits change nothing in the table


@click.command()
@click.argument("recipe", required=False)
@click.option("--gpu-memory", metavar="SIZE", help="Plan for a GPU with this much memory, like 12GB.")
@click.option("--gpus", default=1, type=click.IntRange(1, 64), help="Plan for this number of GPUs.")
@click.option("--model", metavar="SOURCE", help="Plan for another model than the recipe's, like hf:Qwen/Qwen3-4B.")
@click.option("--workers", type=click.IntRange(1, 10**6), help="Predict the speed-up from so many more such machines.")
@click.option(
    "--table", "as_table", is_flag=True, help="Compare models and GPUs, for new recipes or with RECIPE's settings."
)
@json_command
def plan(
    ctx: click.Context, recipe: str | None, gpu_memory: str | None, gpus: int, model: str | None, workers: int | None,
    as_table: bool, as_json: bool,
) -> None:  # fmt: skip
    """Show what this machine can do for RECIPE: roles, memory, time, disk and traffic.

    RECIPE defaults to the recipe that ran last.
    """
    from p2prl import config as configs
    from p2prl.models.shape import find_shape
    from p2prl.node.storage.stored_versions import versions_of
    from p2prl.operations.speed_up import predict
    from p2prl.planning.engine import Wish
    from p2prl.planning.machine import make_plan, plan_node
    from p2prl.versions.chain.credit import RECENT_VERSIONS

    home = home_of(ctx)
    settings, _ = configs.load(home.config_file, os.environ)
    if as_table:
        echo(gpus_table(choose_recipe(home, recipe)[0] if recipe else None))
        return
    chosen, _ = choose_recipe(home, recipe or settings.node.recipe)
    if model is None and not int(chosen.model.hash, 16):  # a template's hash is all zeros
        raise ConfigError(f"{chosen.name} is a template without a model. Name one: --model hf:Qwen/Qwen3-0.6B")
    shape = find_shape(model or chosen.model.source, home.models)
    if gpu_memory is not None:
        # `splits` allows tensor parallelism.
        machine_plan = make_plan(chosen, shape, hypothetical_hardware(gpu_memory, gpus), Wish(splits=True))
    elif gpus > 1:
        raise ConfigError("--gpus belongs to --gpu-memory SIZE. Write both")
    else:
        machine_plan = plan_node(settings, chosen, shape)
    too_small = "it has no memory for the optimiser" * machine_plan.only_helps
    if workers and (why := machine_plan.no_learner or machine_plan.no_engine or too_small):
        raise ConfigError(
            f"--workers compares with this machine alone, which can't train: {why}. Add --gpu-memory SIZE"
        )
    speed_up = predict(chosen, machine_plan, workers) if workers else None
    recent = () if model else versions_of(home, chosen, "").chain[-RECENT_VERSIONS:]
    num_workers = len({worker for manifest in recent for worker in manifest.workers})
    pace = measured_pace(recent, num_workers - 1)
    use = worker_footprint(chosen, machine_plan, pace, settings.storage.cache)
    as_learner = learner_footprint(chosen, machine_plan, pace, settings.storage.cache)
    traffic = use.traffic
    if wants_json(ctx, as_json):
        footprint = {
            "version_s": traffic.pace.version_s,
            "pace_is_measured": traffic.pace.is_measured,
            "daily_download_bytes": traffic.down,
            "daily_upload_bytes": traffic.up,
            "daily_write_bytes": use.daily_write_bytes,
            "worker_disk_bytes": use.disk_bytes,
            "daily_disk_growth_bytes": use.daily_growth_bytes,
            "worker_version_ram_bytes": use.version_ram_bytes,
            "learner_version_ram_bytes": as_learner.version_ram_bytes,
            "learner_daily_write_bytes": as_learner.daily_write_bytes,
            "daily_gradient_bytes": as_learner.daily_gradient_bytes,
        }
        footprint |= {"speed_up": speed_up._asdict()} if speed_up else {}
        print_json({"schema": 1, "role": machine_plan.role} | msgspec.to_builtins(machine_plan) | footprint)
    else:
        echo(plan_text(machine_plan))
        echo(_footprint_text(machine_plan, use, as_learner))
        if speed_up:
            echo(_speed_up_text(chosen, speed_up))


def plan_text(plan: MachinePlan) -> str:
    """Return the plan in full. `no_engine` and `no_learner` are the reasons why the machine can't generate or train."""
    machine = plan.hardware.machine
    engine = plan.engine
    learner = plan.learner_memory
    device = "the CPU" if machine.device == "cpu" else "a GPU"
    if plan.hardware.has_apple_gpu:
        device = "Apple's GPU and CPU"
    if plan.hardware.num_gpus > 1:
        device = f"{plan.hardware.num_gpus} GPUs, each"
    where = f"{device} with {size(machine.free_bytes)} free"
    generates = f"yes, with {engine.engine}: {engine.batch_tokens:,} tokens at once, context {engine.context:,}"
    generates += f", on {engine.num_gpus} GPUs together" if engine.num_gpus > 1 else ""
    learns = f"yes, in micro-batches of {plan.pass_tokens:,} tokens"
    learns += ", with gradient checkpointing" * plan.adds_checkpointing
    millions = plan.num_parameters / 1e6
    lines = [
        f"{plan.recipe}: {millions:,.{0 if millions > 10 else 1}f}M parameters, {plan.training} training, on {where}",
        f"  generates  {f'no: {plan.no_engine}' if plan.no_engine else generates}",
        f"  learns     {f'no: {plan.no_learner}' if plan.no_learner else learns}",
        f"  role       {plan.role}" + (", as a member of the committee: too small to lead" if plan.only_helps else ""),
        "",
    ]
    names = plan.engine_memory.__struct_fields__
    columns = {"engine": plan.engine_memory, "learner": learner}
    if plan.resting.total:  # trainer state that is offloaded to RAM while the engine has the GPU
        columns["learner, in RAM"] = plan.resting
    rows = [
        (name, *(size(number) if (number := getattr(memory, name)) else "" for memory in columns.values()))
        for name in names
    ]
    rows.append(("together", *(size(memory.total) for memory in columns.values())))
    lines.append(table(("memory", *columns), rows, right=(1, 2, 3)))
    if plan.resting.total:
        lines.append(
            f"engine and learner take turns on the GPU, which takes about {format_duration(plan.turn_s)} a version, and "
            f"moves {size(plan.moved_bytes)} between it and the RAM"
        )
    if plan.is_side_by_side:
        lines.append("engine and learner both stay on the GPU, which generates while it trains")
    if plan.is_unsure:
        lines.append("these sizes are unsure: this model's memory can't be counted exactly, so it may need more")
    if engine.base_bytes:
        lines.append("the base model stays on the GPU, so a version uploads only its adapter")
    if machine.device == "cuda" and (ram_bytes := plan.ram_with_base_bytes(plan.role)):
        lines.append(f"beside the GPU, this role needs up to {size(ram_bytes)} of RAM, without versions")
    lines.append("")
    if plan.draw_s:
        lines.append(f"without help, generating the rollouts of one version takes about {format_duration(plan.draw_s)}")
    if plan.learn_s:
        lines.append(f"learning from them takes about {format_duration(plan.learn_s)}")
        lines.append(f"publishing takes about {format_duration(plan.publish_s)}, while the next step may already run")
    if plan.draw_s or plan.learn_s:
        lines.append("these times assume short prompts, and completions of about two thirds of the token limit")
    return "\n".join(lines)


def _footprint_text(plan: MachinePlan, use: Footprint, as_learner: LearnerFootprint) -> str:
    traffic = use.traffic
    lines = [
        f"a new version is a download of about {size(traffic.pace.version_bytes)}, and of {size(plan.version_bytes)} after "
        "a pause",
        f"a worker's disk needs {use.disk_text}",
        f"a worker's memory is {use.memory_text}",
        f"a worker's traffic is {traffic}",
        f"at that pace, it has {use.wear_text}",
    ]
    if plan.no_learner:
        lines.append(f"a learner's disk needs at least {size(as_learner.disk_bytes)}")
    else:
        lines.append(f"as a learner, this machine needs {as_learner}")
        if plan.gradient_bytes:
            lines.append(f"shared gradients of {size(plan.gradient_bytes)} take {as_learner.sharing_text}")
    return "\n".join(lines)


def _speed_up_text(recipe: Recipe, speed_up: SpeedUp) -> str:
    from p2prl.operations.speed_up import DOWN_MBIT, UP_MBIT

    workers = "1 such worker" if speed_up.num_workers == 1 else f"{speed_up.num_workers:,} such workers"
    gain = "the swarm trains on about {:.1f} times as many groups as this machine alone"
    rarer = " and ".join(f"{factor:.1f} times if {share:.0%} do" for share, factor in speed_up.by_gradient_share)
    searched = f"that is if all groups teach: counting only those that do, it is {rarer}"
    lines = [f"\nwith {workers}, {gain.format(speed_up.factor)}", searched]
    if speed_up.num_learners > 1 and recipe.learner.founder and recipe.learner.members == "roster":
        lines = [
            f"\nwith {workers} as volunteers, {gain.format(speed_up.unshared_factor)}",
            searched,
            f"if you accept them as helpers (`swarm accept`), they share its steps, for {speed_up.factor:.1f} times",
        ]
    lines.append(
        f"a version then takes about {format_duration(speed_up.version_s)}, and {speed_up.bottleneck} limits the run"
    )
    if recipe.plans_sharing:
        shared = f"{speed_up.num_learners} machines share each step of {speed_up.num_groups} groups"
        outcome = shared if speed_up.num_learners > 1 else "sharing the steps would not pay"
        lines.append(f"with connections of {UP_MBIT} Mbit/s up and {DOWN_MBIT} down, {outcome}")
    bound = f"if all groups teach, a reward comes at best {speed_up.factor:.1f} times as soon"
    if speed_up.num_groups > recipe.learner.groups_per_step:
        lines.append(
            f"{bound}, and at best {speed_up.step_factor:.1f} times if the larger batch saves no steps, as on an easy task"
        )
    else:
        lines.append(f"{bound}, since stale rollouts can teach less")
    joining = format_duration(speed_up.joining_s)
    who = "volunteers, whose first work is checked," if recipe.learner.founder else "friends"
    lines.append(f"{who} begin to help after about {joining}, so a shorter run gains nothing")
    if speed_up.run_s:
        alone_s, together_s = speed_up.run_s
        verdict = ": it is too short to gain much" if alone_s < 2 * speed_up.joining_s else ""
        lines.append(
            f"this run takes about {format_duration(alone_s)} alone, and {format_duration(together_s)} with them{verdict}"
        )
    return "\n".join(lines)


def short_text(plan: MachinePlan) -> str:
    """Return the plan in a line, for `p2prl run`."""
    engine = plan.no_engine or (f"generates with {plan.engine.engine} in {size(plan.engine_memory.total)} of memory")
    learner = f"can learn, which takes {size(plan.learner_memory.total)}"
    if plan.no_learner:
        learner = f"too small to learn ({plan.no_learner}); to try it all the same: --role full"
    return f"plan: {engine}; {learner}" + "; these sizes are unsure for this model" * plan.is_unsure


def sharing_text(recipe: Recipe, plan: MachinePlan, cache_bytes: int) -> str:
    """Tell a friend what a place in the committee takes."""
    daily_bytes = learner_footprint(recipe, plan, None, cache_bytes).daily_gradient_bytes
    return (
        f"This node may keep a trainer in memory, to share the training. It uploads about {size(plan.gradient_bytes)} for "
        f"each shared step, which may be {size(daily_bytes)} a day. To only generate rollouts, add --role rollout"
    )


def fit_text(fitted: Fit) -> str:
    """Say what each computer will do."""
    lines = []
    for gpu, plan in fitted.plans:
        ability = "too small for this model" if plan.no_engine else "generates rollouts"
        if learns(plan):
            time = f"alone it takes about {rough_duration(max(1.0, plan.alone_s))} for a version"
            ability = "can train the model" if plan.no_engine else f"generates rollouts and can train; {time}"
        lines.append(f"  {gpu.number} x {gpu.name}: {ability}")
    if fitted.num_learners == 1:
        lines.append("  Only one of them can train: while it is away, the others wait.")
    if fitted.is_quantised:
        lines.append(f"  The model has 4 bits, to fit. On computers that train, run: {install_command('4bit')}")
    return "\n".join(lines)


def rough_duration(seconds: float) -> str:
    return f"{seconds:.0f} s" if seconds < 90 else f"{seconds / 60:.0f} min"


def table_rows(recipe: Recipe | None = None) -> dict[str, tuple[Recipe, Shape]]:
    """Return the models and ways of training that `gpus_table` compares, by their title. By default, recipes are new."""
    from p2prl.models.shape import MODELS, family_shapes
    from p2prl.operations.defaults.typical_recipe import typical_recipe

    rows = {}
    for name, shape in (MODELS | family_shapes()).items():
        # Title, training mode, and whether the base model is quantised.
        modes = (("full", "full", False), ("LoRA", "lora", False), ("LoRA, 4 bits", "lora", True))
        for title, training, is_quantised in modes[: 3 if shape.size > SMALL else 2] if name in MODELS else modes[1:2]:
            if recipe is None:
                variant = typical_recipe(shape, {"learner.training": training, "sampling.max_new_tokens": TABLE_TOKENS})
            else:
                variant = recipe.model_copy(
                    update={"learner": recipe.learner.model_copy(update={"training": training})}
                )
            rows[f"{name}, {title}"] = variant, msgspec.structs.replace(shape, is_quantised=is_quantised)
    return rows


def gpus_table(recipe: Recipe | None) -> str:
    """Compare models and GPUs in Markdown."""
    from p2prl.operations.defaults.gpus import table_cards
    from p2prl.planning.machine import make_plan

    cards = table_cards()
    lines = ["| | " + " | ".join(cards) + " |", "|---|" + "---|" * len(cards)]
    for title, (variant, shape) in table_rows(recipe).items():
        plans = (make_plan(variant, shape, card) for card in cards.values())
        lines.append(f"| {title} | " + " | ".join(map(_cell_text, plans)) + " |")
    return "\n".join(
        [*lines, "", "These assume that vLLM is installed. transformers generates where vLLM does not fit."]
    )


def _cell_text(plan: MachinePlan) -> str:
    if plan.role == "relay":
        return "no"
    work = {"full": f"all, {rough_duration(plan.alone_s)}", "rollout": "rollouts", "learner": "learns"}
    return f"{work[plan.role]}, {math.ceil(plan.ram_with_base_bytes(plan.role) / 1e9)} GB RAM" + ", resident" * bool(
        plan.engine.base_bytes
    )
