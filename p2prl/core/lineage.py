"""The lineage of a run: its first recipe, and the signed successors that continue it.

A recipe never changes, since its hash names the swarm. To change a run, its founder signs a successor: another recipe, whose
section [parent] names the swarm before it and the version that it starts from.

In a lineage with a founder, only that key's successors count. A successor has the model, the trained parameters
and the founder of its parent. The recipe that a home runs is named by one file, which is replaced atomically: after a crash
the node is in the old swarm or in the new one.

The founder is the key that administers a public swarm, and a home is one node's data directory. `root_id` is the id of the
first swarm, and a recipe's generation is the number of recipes before it.
"""

import contextlib
import json
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from msgspec.structs import replace

from p2prl import recipe as recipes
from p2prl.core.members import Members
from p2prl.errors import BadRecord, BadSignature, ConfigError, PeerError, TooLarge
from p2prl.models.load import without_path
from p2prl.recipe import Recipe
from p2prl.recipe.sections import MAX_GENERATIONS
from p2prl.records import Successor
from p2prl.runtime import codec
from p2prl.runtime.paths import Home, replace_file

SUFFIX = ".successor"
NOT_SETTINGS = ("schema", "name", "needs", "parent")


class VerifiedSuccessor(NamedTuple):
    """A verified successor. `id` is that of the signed record.

    `record` lacks the curves, which are large when decoded, and which a node needs of its own recipe alone.
    """

    parent: Recipe
    recipe: Recipe
    record: Successor
    signer: str
    id: bytes
    signed: bytes

    @property
    def swarm(self) -> bytes:
        return self.recipe.swarm_id

    def curves(self) -> dict[str, tuple[float | None, ...]]:
        return codec.verify_record(self.signed, Successor, self.parent.swarm_id).record.curves

    @property
    def changes(self) -> list[str]:
        return changes(self.parent, self.recipe)

    @property
    def changes_owner(self) -> bool:
        return self.recipe.invite_only and (self.record.takes_over or not self.parent.invite_only)


class UnreadableSuccessor(PeerError):
    """A correctly signed successor whose recipe this release can't parse."""

    code = "unknown_kind"


def incompatibility(parent: Recipe, recipe: Recipe) -> str:
    """Return why `recipe` can't inherit the weights and members of `parent`, or "" if it can."""
    before = parent.model
    after = recipe.model
    if after.hash != before.hash:
        return f"it has another model ({after.source}, not {before.source}), whose architecture may differ"
    if (without_path(after.source), after.files) != (without_path(before.source), before.files):
        return "it has another source or other files of the model, so its tokenizer may differ"
    if recipe.learner.training != parent.learner.training:
        return f'it has training = "{recipe.learner.training}", and the weights are of "{parent.learner.training}"'
    if recipe.learner.training == "lora" and recipe.learner.lora != parent.learner.lora:
        return "it has another rank, alpha or targets in [learner.lora] than the trained adapters"
    if recipe.learner.founder != parent.learner.founder:
        return "it has another founder"
    return ""


def changes(parent: Recipe, recipe: Recipe) -> list[str]:
    """Describe each setting that differs, like "learner.learning_rate: 0.0002 → 0.0001"."""
    before = dict(_settings(parent))
    after = dict(_settings(recipe))
    keys = [key for key in before | after if before.get(key) != after.get(key)]
    return [f"{key}: {_brief(before.get(key))} → {_brief(after.get(key))}" for key in keys]


def differing_settings(compared: Sequence[Recipe]) -> list[dict[str, str]]:
    """Return each recipe's values, as text, of the settings in which any two of them differ."""
    tables = [dict(_settings(recipe)) for recipe in compared]
    for table in tables:  # a script's files are named after its recipe, and their hashes tell whether they differ
        table.pop("reward.file", None)
        if "environment.params.hash" in table:
            table["environment.name"] = table["environment.name"].partition(":")[0]
    keys = [key for table in tables for key in table if any(other.get(key) != table[key] for other in tables)]
    return [{key: _brief(table.get(key), max_length=400) for key in keys} for table in tables]


def _settings(recipe: Recipe) -> Iterator[tuple[str, Any]]:
    def flatten(prefix: str, table: dict[str, Any]) -> Iterator[tuple[str, Any]]:
        for key, value in table.items():
            if isinstance(value, dict):
                yield from flatten(f"{prefix}{key}.", value)
            else:
                yield prefix + key, value

    values = recipe.model_dump(mode="json", by_alias=True)
    return flatten("", {key: value for key, value in values.items() if key not in NOT_SETTINGS})


def _brief(value: Any, max_length: int = 48) -> str:
    if value in (None, "", []):
        return "none"
    text = json.dumps(value, ensure_ascii=False)
    is_hash = isinstance(value, str) and len(value) == 64 and value.isalnum()
    return value[:8] if is_hash else text if len(text) <= max_length else f"{text[: max_length - 1]}…"


def read_successor(data: bytes, member: Recipe) -> VerifiedSuccessor:
    """Verify a signed successor against any recipe of the lineage. Raises PeerError."""
    swarm = codec.decode(data, codec.Envelope, limit=codec.limit_of(Successor)).swarm
    signed = codec.verify_record(data, Successor, swarm)
    founder = member.learner.founder
    if founder and signed.signer != founder:
        raise BadSignature(f"a successor that {signed.signer} signed, not the founder")
    try:
        parent = recipes.parse(signed.record.parent, "its parent recipe")
        is_ours = parent.swarm_id == swarm and parent.root_id == member.root_id
        if not is_ours:
            raise BadRecord("a successor of another swarm")
        recipe = recipes.parse(signed.record.recipe, "its recipe")
    except ConfigError as error:
        raise UnreadableSuccessor(str(error)) from None
    parent_section = recipe.parent
    if (parent_section.swarm, recipe.root_id, parent_section.generation) != (
        swarm.hex(),
        parent.root_id,
        parent.parent.generation + 1,
    ):
        raise BadRecord("a successor whose section [parent] does not name its parent")
    if why := incompatibility(member, recipe) or incompatibility(member, parent):
        raise BadRecord(f"a successor that can't continue this run: {why}")
    if parent.invite_only and not recipe.invite_only:
        raise BadRecord("a successor that would admit everybody")
    record = replace(signed.record, curves={})
    return VerifiedSuccessor(
        parent=parent, recipe=recipe, record=record, signer=signed.signer, id=signed.id, signed=data
    )


class Lineage:
    """The known successors in the lineage of `recipe`, by swarm id. The CLI and the daemon share them through files."""

    def __init__(self, recipe: Recipe, home: Home) -> None:
        self.recipe = recipe
        self._home = home
        self._folder = home.of(recipe.root_id).lineage
        self._seen_files: set[Path] = set()
        self.links: dict[bytes, VerifiedSuccessor] = {}
        self.reload()

    def reload(self) -> None:
        """Load the files that another process has added. A corrupt one is skipped, and later fetched from peers again."""
        for path in sorted(set(self._folder.glob(f"*{SUFFIX}")) - self._seen_files):
            self._seen_files.add(path)
            with contextlib.suppress(OSError, PeerError):
                link = read_successor(path.read_bytes(), self.recipe)
                self.links.setdefault(link.swarm, link)

    def add(self, link: VerifiedSuccessor) -> bool:
        """Keep a successor; False if it is known. Raises TooLarge or StoreError."""
        if link.swarm in self.links:
            return False
        if len(self.links) >= MAX_GENERATIONS:
            raise TooLarge(f"a lineage has at most {MAX_GENERATIONS} successors")
        path = self._folder / f"{link.swarm.hex()[:16]}{SUFFIX}"
        replace_file(path, link.signed)
        self._seen_files.add(path)
        self.links[link.swarm] = link
        return True

    def includes(self, swarm: bytes) -> bool:
        """Whether this is the id of another swarm of the lineage."""
        parent = self.recipe.parent
        is_related = swarm.hex() in (parent.swarm, parent.root) or self.recipe_of(swarm) is not None
        return is_related and swarm != self.recipe.swarm_id

    def recipe_of(self, swarm: bytes) -> tuple[Recipe, str] | None:
        """Return a recipe of the lineage and its text."""
        if link := self.links.get(swarm):
            return link.recipe, link.record.recipe
        child = next((link for link in self.links.values() if link.parent.swarm_id == swarm), None)
        return child and (child.parent, child.record.parent)

    def path_to(self, swarm: bytes) -> list[VerifiedSuccessor]:
        """Return the successors that led to a swarm, as far as they are known, the oldest first."""
        ancestry: list[VerifiedSuccessor] = []
        while link := self.links.get(swarm):
            ancestry.append(link)
            swarm = link.parent.swarm_id
        return ancestry[::-1]

    def last_change_of_owner(self, swarm: bytes) -> VerifiedSuccessor | None:
        """Return the last successor on the way to a swarm whose signer became the run's owner."""
        return next((link for link in reversed(self.path_to(swarm)) if link.changes_owner), None)

    def takeovers(self) -> list[tuple[VerifiedSuccessor, VerifiedSuccessor]]:
        """Return the successors with a later owner than this recipe's, the newest first, each after its change of owner."""
        ours = [link.id for link in self.path_to(self.recipe.swarm_id) if link.changes_owner]
        found = []
        for end in sorted(self.links.values(), key=lambda link: (-link.recipe.parent.generation, link.swarm)):
            theirs = [link for link in self.path_to(end.swarm) if link.changes_owner]
            goes_further = len(theirs) > len(ours) and [link.id for link in theirs[: len(ours)]] == ours
            if goes_further and theirs[-1].record.takes_over:
                found.append((theirs[-1], end))
        return found

    def newest(self) -> list[VerifiedSuccessor]:
        """Return the successors of the highest generation, unless that is the recipe's own and it is the only one.

        There are several if the lineage forked. The next successor of either branch resolves the fork. Those that a
        removed member has signed are left out, unless the run has followed them. If the owner has signed one that is
        ahead of this recipe, no other member's can stand in its way.
        """
        links = [link for _, link in sorted(self.links.items())]
        if links and self.recipe.invite_only:
            members = Members(self._home, self.recipe.root_id)
            links = [link for link in links if link.signer not in members.removed or link.swarm == self.recipe.swarm_id]
            ahead = [link for link in links if link.recipe.parent.generation > self.recipe.parent.generation]
            links = [link for link in ahead if link.signer == members.owner] or links
        last = max((link.recipe.parent.generation for link in links), default=0)
        latest = [link for link in links if link.recipe.parent.generation == last]
        is_own = [link.swarm for link in latest] == [self.recipe.swarm_id]
        return [] if is_own or last < self.recipe.parent.generation else latest

    # -- the recipe that this home runs -----------------------------------------------------------------------------

    def chosen(self) -> tuple[Recipe, str] | None:
        """Return the recipe that this home is to run, with its text."""
        return self._read_pointer("chosen")

    def agreed(self) -> Recipe:
        """Return the last recipe that the owner approved. A successor's resource demands are compared with it."""
        approved = self._read_pointer("agreed")
        return approved[0] if approved else self.recipe

    def choose(self, swarm: bytes, *, by_owner: bool) -> None:
        """Make a swarm the one that this home runs. Raises StoreError."""
        link = self.links.get(swarm)
        roster = self._home.of(swarm).roster  # the file with the signed list of learners
        if link and link.record.roster and not roster.exists():  # it decides which key the node has there
            replace_file(roster, link.record.roster)
        if by_owner or not (self._folder / "agreed").exists():
            replace_file(self._folder / "agreed", (swarm if by_owner else self.recipe.swarm_id).hex().encode())
        replace_file(self._folder / "chosen", swarm.hex().encode())

    def _read_pointer(self, name: str) -> tuple[Recipe, str] | None:
        """Return the recipe, with its text, whose swarm id is stored in the file `name`."""
        try:
            swarm = bytes.fromhex((self._folder / name).read_text())
        except OSError, ValueError:
            return None
        self.reload()
        return self.recipe_of(swarm)


def current_recipe(home: Home, recipe: Recipe, text: str) -> tuple[Recipe, str]:
    """Return the successor of `recipe` that this home has moved on to, or else the recipe itself."""
    chosen = Lineage(recipe, home).chosen()
    return chosen if chosen and chosen[0].parent.generation > recipe.parent.generation else (recipe, text)
