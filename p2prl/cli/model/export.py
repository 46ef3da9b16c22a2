"""`p2prl export`: write a version as a Hugging Face or PEFT folder, with a model card."""

from pathlib import Path

import click
import msgspec

from p2prl.cli.options import home_of, json_command, print_json, run_option, wants_json
from p2prl.cli.render import echo
from p2prl.cli.terminal import Terminal


@click.command()
@click.argument("folder", type=click.Path(path_type=Path), metavar="DIR")
@click.option(
    "--version",
    "step",
    type=click.IntRange(min=0),
    metavar="N",
    help="The version's number. Default: the newest one that no learner disputes, unless another is clearly better.",
)
@click.option(
    "--best",
    is_flag=True,
    help="Export the version with the highest reward on held-out prompts.",
)
@click.option(
    "--average",
    default=1,
    show_default=True,
    type=click.IntRange(1, 1000),
    metavar="N",
    help="Write the mean weights of the recipe's last N versions on this disk.",
)
@run_option
@click.option(
    "--dropped",
    default="",
    metavar="VERSION",
    help="The last version of a branch that was lost, as `weights` names it.",
)
@click.option("--adapter", is_flag=True, help="Only the adapters of a LoRA recipe, for the peft library.")
@click.option(
    "--push-to-hub", "repository", metavar="OWNER/NAME", help="Upload the folder to the Hugging Face Hub, too."
)
@click.option("--public/--private", help="Whether anybody may see the upload. Default: private.")
@click.option("-y", "--yes", is_flag=True, help="Do not ask before exporting the base model or an old version.")
@json_command
def export(
    ctx: click.Context, folder: Path, step: int | None, best: bool, average: int, adapter: bool,
    repository: str | None, public: bool, run: str, dropped: str, yes: bool, as_json: bool,
) -> None:  # fmt: skip
    """Write a version as a Hugging Face folder, ready for AutoModelForCausalLM.from_pretrained.

    DIR must be new or empty. This works whether or not the node is running.
    """
    from p2prl.operations.runs import export as operation

    request = operation.ExportRequest(
        folder=folder,
        recipe=run,
        step=step,
        best=best,
        average=average,
        adapter=adapter,
        repository=repository,
        is_public=public,
        dropped=dropped,
        is_confirmed=yes,
    )
    written = operation.export(home_of(ctx), request, Terminal())
    if wants_json(ctx, as_json):
        print_json({"schema": 1, **msgspec.to_builtins(written, enc_hook=str)})
        return
    kinds = {"whole": "weights", "merged": "weights with the adapters merged", "adapter": "adapters"}
    whose = f"{written.averaged} versions up to" if written.averaged > 1 else "version"
    mean = "mean " if written.averaged > 1 else ""
    echo(
        f"{folder} has the {mean}{kinds[written.kind]} of {whose} {written.version} of {written.recipe}: "
        f"{written.num_bytes / 1e6:.1f} MB, {', '.join(written.files)}"
    )
    if written.url:
        echo(f"It is on the hub: {written.url}")
