"""Long chains of versions with small deltas, published as a leader publishes them, without the hours that training takes."""

import asyncio

import numpy as np

from p2prl.records import Content, Version, Vote
from p2prl.runtime import codec
from p2prl.step_records import DeltaBase, StepReport
from p2prl.versions.chain import publish_plan
from p2prl.versions.chain.manifest import TrainedGroup
from p2prl.versions.sync.follower import PRUNE_EVERY
from tests import factories
from tests.sim.scripted_ports import write_version
from tests.snapshots import Folders, store_version
from tests.unit.version_nodes import Node, words

WITH_FILES = 60  # newest versions whose files are written; peers have deleted those of older ones
CHANGED = 80  # words of a state, by a step
DELTA_BYTES = 500


async def lengthen(node: Node, until: int, num_groups: int = 2, worker: str = "", step_s: float = 0.0) -> None:
    """Publish versions as `node`, up to the step `until`."""
    versions, context = node.versions, node.context
    vote = context.sign_record(Vote(1, context.me, context.me, (context.me,)))
    has_files = until - versions.head.step <= WITH_FILES and versions.has_state(versions.head)
    for step in range(versions.head.step + 1, until + 1):
        if step_s:
            await asyncio.sleep(step_s)
        history = (manifest for _, manifest in versions.history())
        wanted = publish_plan.to_publish(history, versions.base, len(words(0)))
        has_files = has_files or (wanted.keyframe and until - step < WITH_FILES)
        state, contents = _write(node, step, wanted) if has_files else _deleted(step, wanted)
        report = StepReport(Version(1, step, state), "", contents, 1.0, {}, 2, 10, 1.0, ())
        if has_files:
            versions.files.open()
        groups = [
            TrainedGroup(codec.content_hash(b"group %d %d" % (step, each)), 0.5, 8, worker or context.me)
            for each in range(num_groups)
        ]
        versions.adopt(versions.sign(report, groups, (vote,)))
        if has_files:
            await node.follower._collect_garbage()
        elif step % PRUNE_EVERY == 0:
            await node.follower.history.thin()


def _write(node: Node, step: int, wanted: publish_plan.NextContents) -> tuple[bytes, tuple[Content, ...]]:
    """Write the files of a version, in which CHANGED words differ from the one before."""
    home, versions = node.context.home, node.versions
    values = np.frombuffer(words(0), dtype="<u2").copy()
    blocks = values.size // CHANGED
    values += ((step - 1 - np.arange(values.size) % blocks) // blocks + 1).astype("<u2")
    bases = [DeltaBase(each, str(versions.state_path(each))) for each in wanted.bases if versions.has_state(each)]
    folders = Folders(home.states, home.blobs)
    made = store_version(lambda path: write_version(path, values.tobytes()), folders, bases, wanted.keyframe)
    return made.hash, made.contents


def _deleted(step: int, wanted: publish_plan.NextContents) -> tuple[bytes, tuple[Content, ...]]:
    """Return what a manifest says of files that no peer has any more."""
    contents = [factories.content(b"delta %d %d" % (step, base.step), DELTA_BYTES, base) for base in wanted.bases]
    if wanted.keyframe:
        contents.append(factories.content(b"anchor %d" % step, len(words(0))))
    return codec.content_hash(b"state %d" % step), tuple(contents)
