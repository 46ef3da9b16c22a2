"""`p2prl weights`: list the versions on this disk, verify them, delete what is no longer needed.

A version is stored as a state (its full weights), as deltas from earlier versions, or both. `gc` needs a stopped daemon,
since a running one collects garbage itself. The last and the best version of other recipes are deleted only by
`gc --forget`.

In the store, `contents` are downloadable files (deltas, or full weights) and `parts` are unfinished downloads. The chain is
the manifests of the head and its ancestors.
"""

import os
import shlex
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

import click

from p2prl.api.client import NodeFile, is_running
from p2prl.cli.advice import NAMED_RUN
from p2prl.cli.options import home_of, json_command, json_option, print_json, run_option, wants_json
from p2prl.cli.render import echo, size
from p2prl.errors import ConfigError, HomeLocked, StoreError
from p2prl.evaluation.best import find_unsaved
from p2prl.evaluation.ranking import score_name
from p2prl.runtime.paths import LOCK_WAIT_S, Home
from p2prl.runtime.text import counted

if TYPE_CHECKING:
    from p2prl.node.storage.account import DiskAccount
    from p2prl.node.storage.stored_versions import StoredVersions
    from p2prl.versions.disk_report import DiskReport, VersionFiles
    from p2prl.versions.weight_files import WeightStore

NUM_SHOWN = 5  # versions in the overview
CORRUPT = ".corrupt"  # suffix of a file that was set aside
FOUND_CORRUPT = 1  # exit code


@click.group(invoke_without_command=True)
@run_option
@json_option
@click.pass_context
def weights(ctx: click.Context, run: str, as_json: bool) -> None:
    """Show what takes up the node's disk space, and verify or delete versions of the model."""
    if run and ctx.invoked_subcommand not in (None, "list"):
        raise click.UsageError(f"`weights {ctx.invoked_subcommand}` covers the whole home, so leave out --recipe.")
    if ctx.invoked_subcommand is None:
        _list(ctx, as_json, NUM_SHOWN)


@weights.command("list")
@json_command
def list_(ctx: click.Context, as_json: bool) -> None:
    """List the versions on this disk, and why each is kept."""
    _list(ctx, as_json)


def _list(ctx: click.Context, as_json: bool, num_shown: int | None = None) -> None:
    from p2prl.node.storage.account import measure_home
    from p2prl.versions.dropped import read_dropped

    versions = _versions(ctx)
    dropped = [branch for swarm in versions.lineage() for branch in read_dropped(swarm.home) if not branch.is_unlikely]
    account = measure_home(versions.home)
    limit_bytes = _limit_bytes(versions.home)
    usage = _disk_report(versions, _store(versions.home))
    other_swarms = _other_swarm_sizes(versions.home)
    retained = [stored for stored in usage.versions if stored.kept]  # `kept`: the reason to keep its files
    awaited = usage.awaited  # the version that is being downloaded, if any
    if wants_json(ctx, as_json):
        print_json(
            {
                "schema": 1,
                "head": str(versions.head),
                "awaited": awaited
                and {
                    "version": str(awaited.version),
                    "files": awaited.total.num_files,
                    "files_here": awaited.whole.num_files,
                    "bytes": awaited.total.num_bytes,
                    "bytes_here": awaited.here_bytes,
                },
                "versions": [_row(stored) for stored in retained],
                "dropped": [
                    {"version": str(branch.head), "versions": branch.num_versions, "expires_at": branch.expires_at}
                    for branch in dropped
                ],
                "ahead": {"files": usage.ahead.num_files, "bytes": usage.ahead.num_bytes},
                "others": {"files": usage.others.num_files, "bytes": usage.others.num_bytes},
                "other_recipes": {"folders": len(other_swarms), "bytes": sum(other_swarms.values())},
                "bytes": usage.num_bytes,
                "home": {
                    "bytes": account.total_bytes,
                    "limited_bytes": account.limited_bytes,
                    "limit_bytes": limit_bytes,
                    "by_kind": account.by_kind,
                },
            }
        )
        return
    newest = f"newest version {versions.head}" if versions.chain else "no version yet but the base model"
    echo(f"{newest} of {versions.recipe.name}; {counted(len(retained), 'version')} here, {size(usage.num_bytes)}")
    if awaited and awaited.total.num_files:
        files = f"{awaited.whole.num_files} of {counted(awaited.total.num_files, 'file')}"
        num_bytes = f"{size(awaited.here_bytes)} of {size(awaited.total.num_bytes)}"
        echo(f"waiting for {awaited.version}: {files} here, {num_bytes}")
    scores = versions.scores()
    with suppress(ConfigError, StoreError):  # none has a score
        step, best = versions.best()
        if step:
            name = score_name(versions.recipe)
            export = f"{versions.home.command} export DIR --best"
            echo(f"best trained version {versions.version(step)}, {name} {best:.3f}; to save it: {export}")
            for warning in versions.best_warnings():
                echo(f"! {warning}")
    for branch in dropped:
        echo(f"a branch of {branch.num_versions} versions was dropped; {branch.how_to_export(versions.home)}")
    shown = retained[:num_shown]
    for stored in shown:
        score = (
            f", reward {scores[stored.version.step]:.3f} on held-out prompts" if stored.version.step in scores else ""
        )
        state = [f"full copy {size(stored.state_bytes)}"] if stored.state_bytes else []
        deltas = [part for part in stored.parts if part.is_held and part.kind == "delta"]
        files = ", ".join([*state, *(f"change since {part.base_step} ({size(part.num_bytes)})" for part in deltas)])
        echo(f"{stored.version.step:>8}  {stored.version!s:<20} {files}: {stored.kept}{score}")
    if num_hidden := len(retained) - len(shown):
        echo(f"{'...':>8}  and {num_hidden} more; to see all, run: {versions.home.command} weights list")
    if versions.base.step:
        echo(
            f"{versions.base.step:>8}  {versions.base!s:<20} where this recipe starts, in {versions.home.start.parent}"
        )
    is_built_in = versions.recipe.model.source.startswith("builtin:")
    place = "which comes with p2prl" if is_built_in else f"in {versions.home.models}"
    echo(f"{0:>8}  {versions.version(0)!s:<20} the base model, {place}")
    for files, what in (
        (usage.ahead, "of versions that are newer than the one this node uses"),
        (usage.others, f"of no version known here; to delete them, run: {versions.home.command} weights gc"),
    ):
        if files.num_files:
            echo(f"{counted(files.num_files, 'file')}, {size(files.num_bytes)}, {what}")
    for swarm in dict.fromkeys(folder.name for folder in other_swarms):
        folders = {folder: num_bytes for folder, num_bytes in other_swarms.items() if folder.name == swarm}
        echo(_describe_other(replace(versions.home, swarm=swarm), folders))
    _show_account(account, limit_bytes)
    if account.by_kind["other_recipes"] and account.limited_bytes > limit_bytes:
        echo(f"To delete all weights of another recipe: {versions.home.command} weights gc --forget SWARM")


def _show_account(account: DiskAccount, limit_bytes: int) -> None:
    from p2prl.node.storage.account import KINDS, OUTSIDE_LIMIT

    echo(
        f"\nThis node's files take {size(account.total_bytes)}. Of these, {size(account.limited_bytes)} count towards "
        f"the limit of {size(limit_bytes)} (storage.cache)."
    )
    for kind, num_bytes in account.by_kind.items():
        if num_bytes:
            echo(f"{size(num_bytes):>10}  {KINDS[kind]}{' (outside the limit)' if kind in OUTSIDE_LIMIT else ''}")


def _describe_other(home: Home, folders: dict[Path, int]) -> str:
    """Say what another swarm of this home has trained, and how to get at it."""
    from p2prl.node.storage.stored_versions import read_versions

    where = f"{size(sum(folders.values()))} in {' and '.join(map(str, folders))}"
    try:
        other = read_versions(home, str(home.recipe_file))
    except ConfigError, StoreError:
        export = f"{home.command} export DIR --recipe FILE"
        return f"trained weights of another recipe or an older release, {where}; to save them: {export}"
    return (
        f"trained weights of {other.recipe.name} (swarm {home.swarm[:8]}) up to version {other.head.step}, {where}; "
        f"to save them: {home.command} export DIR --recipe {shlex.quote(str(home.recipe_file))}"
    )


@weights.command()
@json_command
def verify(ctx: click.Context, as_json: bool) -> None:
    """Read all files and compare them with their hashes. Corrupt ones are set aside, unless the daemon runs.

    Exit code 1 when a file is corrupt.
    """
    from p2prl.versions.weight_files import why_content_invalid, why_state_invalid

    home = home_of(ctx)
    is_running = _daemon_runs(home)
    num_files = 0
    total = 0
    faults = []
    for store in map(_store, _homes(home)):
        on_disk = store.held
        for names, path_of, why_invalid in (
            (on_disk.states, store.state_path, why_state_invalid),
            (on_disk.contents, store.content_path, why_content_invalid),
        ):
            num_files = num_files + len(names)
            total = total + sum(names.values())
            for name in sorted(names):
                path = path_of(name)
                why = why_invalid(path_of(name), name)
                if why and path.exists():  # a running daemon may have deleted it meanwhile
                    aside = "" if is_running else str(path.rename(path.with_name(path.name + CORRUPT)))
                    faults.append({"path": str(path), "why": why, "set_aside": aside})
    if wants_json(ctx, as_json):
        print_json({"schema": 1, "files": num_files, "bytes": total, "corrupt": faults})
    else:
        for fault in faults:
            aside = (
                f"renamed to {Path(fault['set_aside']).name}" if fault["set_aside"] else "left there, the daemon runs"
            )
            echo(f"corrupt: {fault['path']}: {fault['why']}; {aside}")
        result = f"{len(faults)} corrupt" if faults else "all whole"
        echo(f"{counted(num_files, 'file')}, {size(total)}: {result}")
    if faults:
        ctx.exit(FOUND_CORRUPT)


@weights.command()
@click.option("--dry-run", is_flag=True, help="Only say what would be deleted.")
@click.option("--unread", is_flag=True, help="Also delete versions that only another release of p2prl can read.")
@click.option("--forget", metavar="SWARM", help="Also delete all weights of this other recipe, even its last and best.")
@json_command
def gc(ctx: click.Context, dry_run: bool, unread: bool, forget: str | None, as_json: bool) -> None:
    """Delete unneeded versions and damaged files.

    A version is unneeded if neither this node nor its peers use it. Damaged files are those that `verify` has found.
    If the node's files exceed storage.cache, older versions of other recipes and old logs are deleted too.
    """
    from p2prl.node.storage.leftovers import to_collect

    versions = _versions(ctx)
    home = versions.home
    with _locked(home):
        if not home.database.is_file():
            raise StoreError(
                f"{home.database} is gone, so it is unknown which versions are needed; start the node first"
            )
        if not unread and (num := versions.num_unread()):
            raise StoreError(
                f"{counted(num, 'version')} of this recipe can't be read by this p2prl, so it is unknown what they need: "
                "run the release that made them, or give them up with --unread"
            )
        store = _store(home)
        garbage = _disk_report(versions, store).garbage
        on_disk = store.held
        tables = (
            (on_disk.states, garbage.states),
            (on_disk.contents, garbage.contents),
            (on_disk.parts, garbage.parts),
        )
        sizes = [table[name] for table, names in tables for name in names]
        aside = [path for folder in (home.states, home.blobs) for path in folder.glob(f"*/*{CORRUPT}")]
        sizes += [path.stat().st_size for path in aside]
        leftovers = to_collect(home, versions.recipe, _limit_bytes(home) + sum(sizes), forget)
        for leftover, freed in leftovers:
            sizes += freed
            echo(f"{'would delete' if dry_run else 'deleting'} {leftover.what}", err=True)
        if not dry_run:
            for leftover, _ in leftovers:
                leftover.delete()
            store.sweep()  # deletes half-written files
            store.collect(garbage)
            # Keep unfinished downloads for recent versions off the chain, since the node may adopt one next.
            named = {content.content_hash for manifest in versions.side_manifests() for content in manifest.contents}
            store.drop_parts(named - garbage.parts)
            for path in aside:
                path.unlink(missing_ok=True)
    if wants_json(ctx, as_json):
        print_json({"schema": 1, "dry_run": dry_run, "files": len(sizes), "bytes": sum(sizes)})
    else:
        verb = "would be" if dry_run else "was" if len(sizes) == 1 else "were"
        echo(f"{counted(len(sizes), 'file')}, {size(sum(sizes))}, {verb} deleted")


# -- the home -------------------------------------------------------------------------------------------------------


def _versions(ctx: click.Context) -> StoredVersions:
    from p2prl.node.storage.stored_versions import read_versions

    return read_versions(home_of(ctx), ctx.meta.get(NAMED_RUN) or "")


def _store(home: Home) -> WeightStore:
    from p2prl.versions.weight_files import WeightStore

    store = WeightStore(home.states, home.blobs)
    store.scan()
    return store


def _homes(home: Home) -> list[Home]:
    """Return this home for each swarm with weights here. The first is for weights of older releases, not sorted by swarm."""
    all_swarms = home.of(b"")
    # A swarm's folder is named by the first 16 hex digits of its id.
    names = {path.name for folder in (all_swarms.states, all_swarms.blobs) for path in folder.glob("?" * 16)}
    return [all_swarms, *(replace(all_swarms, swarm=name) for name in sorted(names))]


def _other_swarm_sizes(home: Home) -> dict[Path, int]:
    """Return the bytes of other recipes' weights, by folder."""
    sizes: dict[Path, int] = {}
    for other in _homes(home):
        on_disk = _store(other).held
        for folder, table in ((other.states, on_disk.states), (other.blobs, on_disk.contents)):
            if table and other.swarm != home.swarm:
                sizes[folder] = sum(table.values())
    return sizes


def _limit_bytes(home: Home) -> int:
    from p2prl import config

    return config.load(home.config_file, os.environ)[0].storage.cache


def _disk_report(versions: StoredVersions, store: WeightStore) -> DiskReport:
    from p2prl.core.roster import Rosters
    from p2prl.runtime.clock import SystemClock
    from p2prl.versions.chain.retention import RetentionRules
    from p2prl.versions.disk_report import make_disk_report

    unsaved = (best.version for best in find_unsaved(versions.home.states))
    recoverable = tuple(filter(None, (*unsaved, versions.warm_start())))
    retention = RetentionRules(versions.recipe.learner.max_age, _limit_bytes(versions.home), recoverable=recoverable)
    # The signed list of learners, which may order a rollback to an older version.
    roster = Rosters(versions.recipe, versions.home.roster, SystemClock()).newest
    return make_disk_report(
        tuple(reversed(versions.chain)), store.held, retention, versions.base, versions.side_manifests(), roster
    )


def _daemon_runs(home: Home) -> bool:
    import msgspec

    try:
        return is_running(msgspec.json.decode(home.node_file.read_bytes(), type=NodeFile).pid)
    except FileNotFoundError:
        return False
    except (OSError, msgspec.DecodeError) as error:
        raise ConfigError(f"can't read {home.node_file}: {error}. Does it belong to another user?") from None


@contextmanager
def _locked(home: Home) -> Iterator[None]:
    """Prevent the daemon from starting during the block."""
    from filelock import FileLock, Timeout

    try:
        with FileLock(home.lock, timeout=LOCK_WAIT_S):
            yield
    except Timeout:
        raise HomeLocked(
            f"a p2prl daemon runs for {home.state}, and deletes by itself what it does not need. "
            f"To do it now, stop it first: {home.command} stop"
        ) from None


def _row(stored: VersionFiles) -> dict[str, object]:
    contents = [
        {"kind": part.kind, "base_step": part.base_step, "bytes": part.num_bytes, "held": part.is_held}
        for part in stored.parts
    ]
    return {
        "step": stored.version.step,
        "version": str(stored.version),
        "state_hash": stored.version.hash.hex(),
        "state_bytes": stored.state_bytes,
        "contents": contents,
        "kept": stored.kept,
    }
