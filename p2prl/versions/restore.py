"""Restores the policy versions that earlier runs left in the node's home directory.

Manifests link to their parents in a chain. A state is a file with a version's full weights. A content is a file that peers
transfer, such as a weight delta. Contents and their partial downloads (parts) are in the `blobs` folder.

Manifests and weights are used only when their hashes match. Weights that another release trained are kept.
"""

import os
from collections.abc import Iterable
from pathlib import Path

from p2prl.core.context import NodeContext
from p2prl.errors import PeerError, StoreError, WrongSwarm
from p2prl.records import Hash, Manifest
from p2prl.runtime import codec
from p2prl.versions.chain.tree import MissingParent
from p2prl.versions.store import Versions
from p2prl.versions.transfer.partial import part_paths
from p2prl.versions.weight_files import WeightStore, why_state_invalid


def restore(context: NodeContext, versions: Versions) -> None:
    """Restore the chain, with the best head whose weights are intact or can be rebuilt."""
    context.home.create()
    versions.files.open()
    num_unread = _restore_manifests(context, versions)
    _migrate_legacy_files(context, versions)
    _keep_files_of_unreadable_versions(context, versions, num_unread)
    versions.restore_head(_best_intact_head(context, versions))


def _restore_manifests(context: NodeContext, versions: Versions) -> int:
    """Restore the manifests, and return how many of this swarm could not be read."""
    num_unread = 0
    ancestors = versions.table.after()  # the nearest stored ancestor of each manifest whose parent was pruned
    for manifest_id, data in versions.table.all():
        try:
            signed = codec.verify_record(data, Manifest, context.swarm)
            if signed.id != manifest_id:
                continue
            versions.restore_manifest(manifest_id, signed.record, data, ancestors.get(manifest_id, b""))
        except WrongSwarm, MissingParent:
            continue  # it is another recipe's, or its parent is gone: fetched again when needed
        except PeerError:
            num_unread += 1
    return num_unread


def _referenced_hashes(manifests: Iterable[Manifest]) -> tuple[set[Hash], set[Hash]]:
    """Return the hashes of the manifests' states, and of their contents."""
    manifests = list(manifests)
    contents = {content.content_hash for manifest in manifests for content in manifest.contents}
    return {manifest.version.hash for manifest in manifests}, contents


def _keep_files_of_unreadable_versions(context: NodeContext, versions: Versions, num_unread: int) -> None:
    """Keep files that may belong to versions of another release, which the user may run again."""
    shared_home = context.home.of(b"")
    legacy = WeightStore(shared_home.states, shared_home.blobs)  # earlier releases had the weights of all recipes there
    legacy.open()
    states, contents = _referenced_hashes(versions.manifests())
    orphans = set[Hash]()
    for on_disk in (versions.files.held, legacy.held):
        orphans |= (on_disk.states.keys() - states) | ((on_disk.contents.keys() | on_disk.parts.keys()) - contents)
    if not num_unread or not orphans:
        return
    versions.protect_files(orphans)
    text = (
        f"{num_unread} versions in the store can't be read by this p2prl: another release made them. {len(orphans)} files "
        "of weights that may be theirs are kept"
    )
    fix = (
        "to go on with them, run the release that made them; to give them up, stop the node and run: "
        f"{context.home.command} weights gc --unread"
    )
    context.log.defer_notice("weights_unread", text, fix)


def _migrate_legacy_files(context: NodeContext, versions: Versions) -> None:
    """Move our files out of the folder that older releases shared between all recipes."""
    shared_home = context.home.of(b"")
    legacy = WeightStore(shared_home.states, shared_home.blobs)
    legacy.open()
    on_disk = legacy.held
    (states, contents) = _referenced_hashes(versions.manifests())
    ours = versions.files
    for name in states & on_disk.states.keys():
        _move([(legacy.state_path(name), ours.saved_path(name))])
        ours.found_state(name)
    for name in contents & on_disk.contents.keys():
        _move([(legacy.content_path(name), ours.content_path(name))])
        ours.found_content(name)
    for name in contents & on_disk.parts.keys():
        _move(zip(part_paths(shared_home.blobs, name), part_paths(context.home.blobs, name), strict=True))
        ours.found_part(name)


def _move(pairs: Iterable[tuple[Path, Path]]) -> None:
    for source, target in pairs:
        try:
            target.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            os.replace(source, target)
        except OSError as error:
            raise StoreError(
                f"can't move weights from {source.parent} to {target.parent}: {error.strerror or error}; "
                "give this user both folders"
            ) from error


def _best_intact_head(context: NodeContext, versions: Versions) -> bytes:
    """Return the best head whose weights are intact; corrupt ones are deleted, to be fetched or made again.

    The last run's head counts too if its deltas are here, as after a crash. The follower then rebuilds its weights.
    """
    last_head = versions.table.head()
    while True:
        usable = [name for name, known in versions.known.items() if versions.has_state(known.manifest.version)]
        if (last := versions.manifest(last_head)) is not None and versions.rebuild_plans(last.version):
            usable.append(last_head)
        head = versions.tree.best([codec.ZERO_HASH, *usable])
        version = versions.tree.link(head).version
        root = versions.rebuild_plans(version)[version].root
        problem = root.hash != versions.base.hash and why_state_invalid(versions.state_path(root), root.hash)
        if not problem:
            return head
        text = f"the weights of version {root} were corrupt ({problem[:120]}) and were deleted"
        fix = "check the disk; the node rebuilds them or downloads them again"
        context.log.defer_notice("weights_corrupt", text, fix)
        versions.files.drop_state(root.hash)
