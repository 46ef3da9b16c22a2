"""Check that a manifest can follow an older version of its chain: steps, terms, counts of groups. Pure."""

import math

from p2prl.errors import BadRecord
from p2prl.records import Manifest
from p2prl.versions.order import Link

MAX_TERM = 2**40  # below the largest term of a record, so that no peer can use up the terms
MAX_TERM_STEP = 2**24  # from a version to the next; a day of failed elections needs less


def check_child(manifest: Manifest, parent: Link, max_batch: int) -> None:
    """Raise BadRecord for a broken rule. `parent` is an older ancestor where the versions in between are missing."""
    is_next = parent.id == manifest.parent_id
    version, groups = manifest.version, manifest.group_ids
    max_term = min(MAX_TERM, parent.version.term + MAX_TERM_STEP)
    rules = (
        (
            manifest.parent == parent.version or not is_next,
            f"names parent {manifest.parent}, its parent is {parent.version}",
        ),
        (is_next == (version.step == parent.version.step + 1), "isn't one step after its parent"),
        (version.step > parent.version.step, "isn't after an older one"),
        (version.term >= parent.version.term, "has a lower term than its parent"),
        (version.term <= max_term, "has a term far beyond its parent's"),
        (0 < len(groups) <= max_batch, f"lists {len(groups)} groups, not 1 to {max_batch}"),
        (
            len(groups) == len(manifest.group_rewards) == len(manifest.group_answers),
            "doesn't give one reward and one count of answers for each group",
        ),
        (
            manifest.num_groups == parent.num_groups + len(groups)
            or (not is_next and manifest.num_groups > parent.num_groups + len(groups)),
            "counts its groups wrongly",
        ),
        (len(set(groups)) == len(groups), "lists a group twice"),
        (all(map(math.isfinite, manifest.group_rewards)), "has a reward that isn't finite"),
        (all(count > 0 for count in manifest.group_answers), "lists a group without answers"),
        (
            not manifest.parts or sum(part.num_groups for part in manifest.parts) == len(groups),
            "has parts of other groups",
        ),
    )
    for good, fault in rules:
        if not good:
            raise BadRecord(f"the manifest of version {version} {fault}", peer=manifest.learner)
