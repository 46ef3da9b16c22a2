"""Finds the files that peers may download from us, and detects damaged ones.

A content is any downloadable file, named by its hash and listed in a manifest.

A local state file (a version's full weights) is served as that version's keyframe (its published full weights) only if their
bytes are identical. A damaged file is no longer served, and is fetched again. Whole files are hashed one at a time,
whatever peers ask for.
"""

import asyncio
from collections.abc import Mapping
from pathlib import Path
from threading import Lock
from typing import NamedTuple

from p2prl.core.context import NodeContext
from p2prl.records import Hash
from p2prl.versions.chain import publish_plan
from p2prl.versions.chain.contents import hash_file
from p2prl.versions.store import Versions
from p2prl.versions.transfer.serve import PieceServer
from p2prl.versions.weight_files import why_content_invalid, why_state_invalid


class ServedFile(NamedTuple):
    path: Path
    pieces: tuple[Hash, ...]


class ServedFiles:
    def __init__(self, context: NodeContext, versions: Versions) -> None:
        self._context = context
        self._versions = versions
        self._files = versions.files
        self._keyframes: dict[Hash, Hash] = {}  # the content hash of a state's file, by state, once the file was read
        self._hashing_lock = Lock()
        self.model: Mapping[Hash, ServedFile] = {}  # the base model's files, where the recipe names their hash
        self.best: Mapping[Hash, ServedFile] = {}  # the run's best version, once a peer has asked for it
        self.reference: Mapping[Hash, ServedFile] = {}  # the warm start, where a KL penalty refers to it
        self.lost: set[Hash] = set()  # contents that were damaged here and have not been fetched again
        self.partials = PieceServer(
            context.transport,
            context.clock,
            lambda content_hash: self.find(content_hash) if context.pause.uploads else None,
            self._pieces,
            on_damage=self._on_damage,
            spares=lambda: versions.leader == context.me,  # the leader uploads few copies of each piece
            pulled=versions.uploads,
        ).partials

    # -- called in threads ------------------------------------------------------------------------------------------

    def find(self, content_hash: Hash) -> Path | None:
        """Return the whole file of a content, if it is here."""
        if content_hash in self.model:
            return self.model[content_hash].path
        if (kept := self.best.get(content_hash) or self.reference.get(content_hash)) and kept.path.exists():
            return kept.path
        if self._files.has_content(content_hash):
            return self._files.content_path(content_hash)
        state = self._state_of(content_hash)
        return self._files.state_path(state) if state is not None and self._files.has_state(state) else None

    def _state_of(self, content_hash: Hash) -> Hash | None:
        """Return the state whose file is this keyframe."""
        if (state := self._known(content_hash)) is not None:
            return state
        for state in filter(self._files.has_state, self._states_of_keyframe(content_hash)):
            self._hash_state(state)
        return self._known(content_hash)

    def _known(self, content_hash: Hash) -> Hash | None:
        return next((state for state, name in tuple(self._keyframes.items()) if name == content_hash), None)

    def _hash_state(self, state: Hash) -> None:
        """Hash the file. While another file is read, return at once, so that the peer is told that this one isn't here."""
        if self._hashing_lock.acquire(blocking=False):
            try:
                if state not in self._keyframes:
                    self._keyframes[state] = hash_file(self._files.state_path(state))
            except OSError:  # just deleted, or unreadable
                return
            finally:
                self._hashing_lock.release()

    def _states_of_keyframe(self, content_hash: Hash) -> list[Hash]:
        """Return the states whose keyframe this content is, according to the manifests."""
        contents = (
            (manifest.version.hash, content) for manifest in self._versions.manifests() for content in manifest.contents
        )
        return [
            state
            for state, content in contents
            if content.content_hash == content_hash and content.kind == publish_plan.KEYFRAME
        ]

    def _pieces(self, content_hash: Hash) -> tuple[Hash, ...]:
        if listed := self.model.get(content_hash) or self.best.get(content_hash) or self.reference.get(content_hash):
            return listed.pieces
        contents = (content for manifest in self._versions.manifests() for content in manifest.contents)
        return next((content.pieces for content in contents if content.content_hash == content_hash), ())

    # -- damaged files ----------------------------------------------------------------------------------------------

    async def _on_damage(self, content_hash: Hash) -> None:
        """Replace a file, one of whose pieces did not match its hash."""
        what = await asyncio.to_thread(self._drop_damaged, content_hash)
        if what:
            text = f"{what} was damaged on this disk; it is fetched again"
            self._context.log.warning(text, fix="check the disk if this happens often")
            self.lost.add(content_hash)
            self._versions.news.set()  # wakes the loop that downloads versions

    def _drop_damaged(self, content_hash: Hash) -> str:
        """Stop serving a file whose contents don't match its name, and return a description of it."""
        with self._hashing_lock:
            if self._files.has_content(content_hash):
                if why_content_invalid(self._files.content_path(content_hash), content_hash):
                    self._files.drop_content(content_hash)
                    return f"the delta {content_hash.hex()[:16]}"
                return ""
            state = self._known(content_hash)
            if state is None or not self._files.has_state(state):
                return ""
            self.made(state)
            if not why_state_invalid(self._files.state_path(state), state):
                return ""  # rebuilt from deltas, with another layout
            self._files.forget_state(state)
            return f"the state {state.hex()[:16]}"

    # -- keyframes ----------------------------------------------------------------------------------------------------

    def is_keyframe(self, content_hash: Hash, state: Hash) -> None:
        """Remember that this content is the file of that state."""
        self._keyframes[state] = content_hash

    def made(self, state: Hash) -> None:
        """Forget the content hash of a state's file, which was written again, perhaps with another layout."""
        self._keyframes.pop(state, None)

    def forget_all_but(self, named: set[Hash]) -> None:
        """Forget contents that no manifest names, and states that were deleted."""
        self.lost &= named
        for state in tuple(self._keyframes):
            if not self._files.has_state(state):
                self.made(state)
