"""`p2prl data export`: write the archive of `learner.keep = "all"` as Parquet, a row for each completion."""

import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from p2prl.cli.options import home_of, json_command, print_json, run_option, wants_json
from p2prl.cli.render import echo, size
from p2prl.errors import ConfigError
from p2prl.records import Trajectory, Version
from p2prl.runtime.program import install_command
from p2prl.step_records import StepInput

if TYPE_CHECKING:
    from p2prl.models.chat.tokenizer import Tokenizer
    from p2prl.node.storage.stored_versions import StoredVersions

MAX_ROWS = 16_384
MAX_TOKENS = 2**22  # buffered in memory before a row group is written
WHY_MISSING = "a node keeps only the steps that it led itself with learner.keep=all, as far as storage.archive has room"


@click.group()
def data() -> None:
    """Export the rollouts that the model was trained on, for research.

    A node that learns keeps them all with keep = "all" in the section [learner] of its settings, up to the space that
    archive in [storage] gives: p2prl run RECIPE --set learner.keep=all --set storage.archive=50GB
    """


@data.command()
@click.option(
    "--parquet", "file", required=True, type=click.Path(dir_okay=False, path_type=Path), metavar="FILE",
    help="The file to write.",
)  # fmt: skip
@run_option
@json_command
def export(ctx: click.Context, file: Path, run: str, as_json: bool) -> None:
    """Write a row for each completion that this node's learner trained on.

    \b
    step, version       the version that was trained on the completion
    group, maker        one group for each prompt; maker is the worker's peer id
    prompt, text        the prompt and the completion
    prompt_ids          the prompt, as tokens
    token_ids           the completion, as tokens
    logprobs            of each token, under the policy that sampled it
    drawn               false for tokens that the environment gave between two turns
    token_steps         the version that sampled each token
    token_ages          its staleness, in versions, when it was trained on
    reward, detail      the completion's reward, and the reason

    Read it with pyarrow.parquet.read_table(FILE), or with pandas. The file's metadata has the recipe. `bin/bench
    replay` trains on the same rollouts again.
    """
    from p2prl.core.runs import find_run
    from p2prl.learner.archive import list_steps, read_steps
    from p2prl.node.storage.stored_versions import versions_of

    home = home_of(ctx)
    versions = versions_of(home, *find_run(home, run, as_written=True))  # each recipe has its own archive
    folder = versions.home.archive
    if not list_steps(folder):
        raise ConfigError(no_archive(versions))
    version_by_step = {manifest.version.step: manifest.version for manifest in versions.history()}
    num_steps, num_rows = write_parquet(file, read_steps(folder, version_by_step), versions)
    num_missing = max(0, versions.head.step - num_steps)  # `head`: the newest version
    if wants_json(ctx, as_json):
        about = {"file": str(file), "steps": num_steps, "answers": num_rows, "num_bytes": file.stat().st_size}
        print_json({"schema": 1, **about, "missing_steps": num_missing})
        return
    echo(f"{file} has {num_rows} completions from {num_steps} training steps, {size(file.stat().st_size)}")
    if num_missing:
        echo(f"{num_missing} of the swarm's {versions.head.step} steps are not in it: {WHY_MISSING}", err=True)


def no_archive(versions: StoredVersions) -> str:
    """Return the error message for a swarm whose rollouts weren't archived."""
    others = versions.home.archive.parent
    elsewhere = ". There are rollouts of another swarm: name its recipe with --recipe" if others.is_dir() else ""
    return (
        f"no rollouts of the swarm {versions.recipe.name} are kept here. A node keeps them while it trains with these "
        f"settings: {versions.home.command} run {versions.recipe.run_id} --set learner.keep=all{elsewhere}"
    )


def write_parquet(file: Path, steps: Iterator[tuple[Version, StepInput]], versions: StoredVersions) -> tuple[int, int]:
    """Write the table atomically, in row groups. Return the numbers of steps and rows."""
    try:
        import pyarrow
        import pyarrow.parquet
    except ImportError:
        raise ConfigError(
            f"Parquet files need the package pyarrow; install it with: {install_command('data')}"
        ) from None
    from p2prl.models.load import load_tokenizer

    num_steps = num_rows = num_tokens = 0
    rows: list[dict[str, Any]] = []
    schema = _schema(pyarrow).with_metadata({"recipe": versions.recipe_text})
    tokenizer = load_tokenizer(versions.recipe.model.source, versions.home.models)
    try:
        with tempfile.TemporaryDirectory(prefix=f".{file.name[:100]}.", dir=file.absolute().parent) as scratch:
            staged = Path(scratch) / "table"
            with pyarrow.parquet.ParquetWriter(staged, schema, compression="zstd") as writer:
                for version, step in steps:
                    num_steps += 1
                    for row in rows_of(version, step, tokenizer):
                        rows.append(row)
                        num_rows += 1
                        num_tokens = num_tokens + len(row["token_ids"])
                        if len(rows) == MAX_ROWS or num_tokens >= MAX_TOKENS:
                            writer.write_table(pyarrow.Table.from_pylist(rows, schema))
                            rows = []
                            num_tokens = 0
                if rows:
                    writer.write_table(pyarrow.Table.from_pylist(rows, schema))
            staged.replace(file)
    except OSError as error:
        raise ConfigError(f"can't write {file}: {error.strerror or error}; name another file") from None
    return num_steps, num_rows


def _schema(pa: Any) -> Any:
    text = pa.string()
    integer = pa.int64()
    number = pa.float64()
    tokens = pa.list_(pa.int32())
    columns = {
        "step": integer, "version": text, "group": text, "maker": text, "made_at": number, "engine": text,
        "environment": text, "prompt_index": integer, "prompt": text,
        "text": text, "prompt_ids": tokens, "temperature": number, "token_ids": tokens,
        "logprobs": pa.list_(pa.float32()), "drawn": pa.list_(pa.bool_()), "token_steps": pa.list_(integer),
        "token_ages": tokens, "reward": number, "detail": text, "finish_reason": text,
    }  # fmt: skip
    return pa.schema(columns)


def rows_of(version: Version, step: StepInput, tokenizer: Tokenizer) -> Iterator[dict[str, Any]]:
    """Yield the row of each completion of a step."""
    import numpy

    for group_id, group, ages in zip(step.group_ids, step.groups, step.ages, strict=True):
        group_columns = {
            "step": version.step, "version": str(version), "group": group_id.hex(), "maker": group.worker,
            "made_at": group.made_at, "environment": group.environment, "prompt_index": group.prompt_index,
            "prompt": tokenizer.decode(group.prompt_ids), "prompt_ids": group.prompt_ids,
            "temperature": group.sampling.temperature, "engine": group.engine,
        }  # fmt: skip
        for trajectory in group.trajectories:
            completion = trajectory.completion
            yield group_columns | {
                "text": tokenizer.decode(completion.token_ids),
                "token_ids": completion.token_ids,
                "logprobs": numpy.frombuffer(completion.logprobs, "<f4"),
                "drawn": _per_token(trajectory, [segment.drawn for segment in completion.segments]),
                "token_steps": _per_token(
                    trajectory, [group.versions[segment.version].step for segment in completion.segments]
                ),
                "token_ages": _per_token(trajectory, [ages[segment.version] for segment in completion.segments]),
                "reward": trajectory.reward,
                "detail": trajectory.detail,
                "finish_reason": completion.finish_reason,
            }


def _per_token(trajectory: Trajectory, segment_values: list[Any]) -> list[Any]:
    """Return the value of each token, from that of its segment: a run of tokens from one version or environment turn."""
    segments = zip(trajectory.completion.segments, segment_values, strict=True)
    return [value for segment, value in segments for _ in range(segment.num_tokens)]
