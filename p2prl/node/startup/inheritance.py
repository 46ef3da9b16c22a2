"""Carry weights, optimiser state and data files over to a successor: a changed recipe that continues a run.

Each recipe has its own swarm id and its own folders in the home, the node's data directory.
Files are hard-linked where the disk allows it, and the originals stay. Every step can be repeated, so a node that crashed in
the middle of a switch does the rest at its next start. What this home lacks comes from peers (`node/startup/peer_files.py`).
"""

import contextlib
import shutil
import tempfile
from pathlib import Path

import msgspec

from p2prl.core.lineage import Lineage
from p2prl.core.roster import Rosters
from p2prl.errors import ConfigError, StoreError
from p2prl.models import builtin
from p2prl.models.load import WEIGHTS_NAME, model_folder
from p2prl.node.startup.peer_files import has_hash, missing_data_files
from p2prl.node.storage.stored_versions import StoredVersions, versions_of
from p2prl.recipe import Recipe
from p2prl.runtime.clock import SystemClock
from p2prl.runtime.paths import Home, link, replace_file
from p2prl.trainer import protocol
from p2prl.versions.weight_files import why_state_invalid


def inherit(recipe: Recipe, home: Home) -> None:
    """Link the initial files of a successor into its folders, as far as they are here. Raises StoreError for a full disk."""
    swarm_home = home.of(recipe.swarm_id)
    earlier = _earlier(recipe, home)
    # `start`: the weights that the successor's training starts from.
    if swarm_home.start.exists() and why_state_invalid(swarm_home.start, recipe.start.hash):
        shutil.rmtree(swarm_home.start.parent)
    if recipe.start.step and not swarm_home.start.exists():
        for versions in earlier:
            with contextlib.suppress(ConfigError, StoreError):  # they are gone from there
                if versions.version(recipe.start.step).hash == recipe.start.hash:
                    link_weights(versions, recipe.start.step, swarm_home.start)
                    break
    if recipe.parent.reference:
        _link_reference(recipe, earlier, swarm_home)
    # The swarm that trained those weights.
    origin = next((each for each in earlier if each.recipe.swarm_id.hex() == recipe.parent.origin), None)
    if origin is not None and not any(swarm_home.checkpoints.glob("*.json")):
        carry_optimiser(origin, recipe)
    for name, expected_hash in missing_data_files(recipe, home).items():
        copies = (each.home.data / name for each in earlier)
        if source := next((path for path in copies if has_hash(path, expected_hash)), None):
            link(source, swarm_home.data / name)


def _link_reference(recipe: Recipe, earlier: list[StoredVersions], swarm_home: Home) -> None:
    state = bytes.fromhex(recipe.parent.reference)
    for versions in () if swarm_home.reference(state).exists() else earlier:
        with contextlib.suppress(ConfigError, StoreError):  # it is gone from there
            if versions.recipe.warm_start_step == recipe.warm_start_step and keep_reference(versions) == state:
                link(versions.home.reference(state), swarm_home.reference(state))
                return


def keep_reference(versions: StoredVersions) -> bytes:
    """Put a swarm's warm start at `Home.reference`, and return its hash. Raises as `link_weights` does."""
    step = versions.recipe.warm_start_step
    state = bytes.fromhex(versions.recipe.parent.reference) or versions.swarm_containing(step).version(step).hash
    if not versions.home.reference(state).exists():
        link_weights(versions.swarm_containing(step), step, versions.home.reference(state))
    return state


def _earlier(recipe: Recipe, home: Home) -> list[StoredVersions]:
    """Return the swarms of this run's other recipes that have files here, the newest first."""
    lineage = Lineage(recipe, home)
    swarms = []
    for swarm in {recipe.root_id, *lineage.links} - {recipe.swarm_id}:
        known = lineage.recipe_of(swarm)
        if known and (home.of(swarm).states.is_dir() or home.of(swarm).start.exists()):
            with contextlib.suppress(StoreError):  # the daemon repairs a damaged store
                swarms.append(versions_of(home, *known))
    return sorted(swarms, key=lambda each: -each.recipe.parent.generation)


def link_weights(versions: StoredVersions, step: int, target: Path) -> None:
    """Verify a version's full weights and link them to `target`. Raises ConfigError or StoreError if they are gone."""
    version = versions.version(step)
    source = versions.recipe.model.source

    def base() -> Path:
        versions.home.create()
        is_builtin = source.startswith("builtin:")
        return builtin.WEIGHTS if is_builtin else model_folder(source, versions.home.models) / WEIGHTS_NAME

    target.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=target.parent, prefix=".") as folder:
        state = versions.weights_file(version, Path(folder), base)
        if why := why_state_invalid(state, version.hash):
            raise StoreError(f"the weights of version {step} are damaged ({why}). See: p2prl weights verify")
        link(state, target)


def optimiser_change(parent: Recipe, recipe: Recipe) -> str:
    """Return the setting that makes the parent's optimiser state useless, or ""."""
    before = parent.learner
    after = recipe.learner
    if after.optimiser != before.optimiser:
        return "learner.optimiser"
    if after.betas != before.betas:
        return "learner.betas"
    # The weights would go on drifting towards the former fast iterate, and smaller steps could not correct that.
    if after.optimiser == "schedule_free" and after.highest_rate < before.highest_rate:
        return "learner.learning_rate"
    return "learner.max_grad_norm" if after.max_grad_norm < before.max_grad_norm else ""


def find_checkpoint(origin: StoredVersions, step: int) -> protocol.CheckpointInfo | None:
    """Return the newest checkpoint that is still of use at `step`."""
    for path in sorted(origin.home.checkpoints.glob("*.json"), reverse=True):
        with contextlib.suppress(OSError, msgspec.MsgspecError):
            checkpoint = msgspec.json.decode(path.read_bytes(), type=protocol.CheckpointInfo)
            if step - protocol.max_behind(origin.recipe.learner.checkpoint_every) <= checkpoint.version.step <= step:
                return checkpoint
    return None


def carry_optimiser(origin: StoredVersions, recipe: Recipe) -> int | None:
    """Give the successor a checkpoint of `origin`; return its step, or None if the optimiser starts anew."""
    checkpoint = None if optimiser_change(origin.recipe, recipe) else find_checkpoint(origin, recipe.start.step)
    if checkpoint is None:
        return None
    version = msgspec.structs.replace(checkpoint.version, term=0)  # election terms restart at 0 in a new swarm
    data, manifest = protocol.checkpoint_paths(origin.home.of(recipe.swarm_id).checkpoints, version)
    try:
        link(origin.home.checkpoints / Path(checkpoint.data).name, data)
    except FileNotFoundError:  # the running learner has just replaced it
        return None
    replace_file(manifest, msgspec.json.encode(msgspec.structs.replace(checkpoint, version=version, data=data.name)))
    return version.step


def delete_earlier_weights(recipe: Recipe, home: Home, peer: str) -> list[Recipe]:
    """Free a worker's disk of earlier swarms' weights, so that successors don't multiply what its owner agreed to.

    The founder and the learners keep theirs, and so does every member of a private swarm, which has no founder.
    Returns the recipes whose weights were deleted.
    """
    rosters = Rosters(recipe, home.of(recipe.swarm_id).roster, SystemClock())
    # The roster is the founder's signed list of learners, and `home.founder` is the founder's key file.
    if not rosters.founder or rosters.newest is None or rosters.names(peer) or home.founder.exists():
        return []
    deleted = []
    for successor in Lineage(recipe, home).path_to(recipe.swarm_id):
        swarm_home = home.of(successor.parent.swarm_id)
        if not Rosters(successor.parent, swarm_home.roster, SystemClock()).names(peer):
            if swarm_home.states.exists():
                deleted.append(successor.parent)
            for folder in (
                swarm_home.states,
                swarm_home.blobs,
                swarm_home.parts,
                swarm_home.data,
                swarm_home.start.parent,
            ):
                shutil.rmtree(folder, ignore_errors=True)
    return deleted
