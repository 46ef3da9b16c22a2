"""Find the training that a successor may discard. Members follow it by themselves, and leave their later versions behind."""

from p2prl.core.members import Members
from p2prl.node.storage.stored_versions import StoredVersions
from p2prl.runtime.identity import Identity
from p2prl.versions.chain.forks import MIN_REPORTED


def why_behind(versions: StoredVersions, members_step: int | None) -> str:
    """Return why members may have later versions than this home, or "".

    `members_step` is the newest that they report, and None unless a node here answers for this swarm.
    """
    step = versions.head.step
    if versions.is_finished:
        return ""
    if members_step is not None and members_step - step >= MIN_REPORTED:
        return f"A member has version {members_step}, and your node only {step}. Let it catch up first."
    if members_step is not None or not _has_followers_that_train(versions):
        return ""
    return (
        f"Your node is stopped at version {step}, and members may have trained on. They follow this recipe by "
        "themselves, so later versions stay only on their disks. A node that runs and has caught up avoids that."
    )


def why_not_newest(versions: StoredVersions, step: int) -> str:
    """Return why a successor that names no version would start from an earlier one than the newest, or ""."""
    if step >= versions.head.step:
        return ""
    return (
        f"A learner doubts the newest versions, so the successor would start from version {step}. If that learner is "
        f"wrong, add --version {versions.head.step}."
    )


def why_not_best(versions: StoredVersions, step: int, *, asks_for_best: bool) -> list[str]:
    """Return the reasons why another version may be a better start than this one."""
    reasons = versions.best_warnings() if asks_for_best else filter(None, [versions.worse_than_best(step)])
    # These sentences are written for `export`, whose options have the same names.
    reasons = (each.replace("export that", "take that").replace("Export the", "Take the") for each in reasons)
    return [f"{each[0].upper()}{each[1:]}" for each in reasons]


def _has_followers_that_train(versions: StoredVersions) -> bool:
    home = versions.home
    own = Identity.load(home.identity) if home.identity.exists() else None
    if versions.recipe.learner.founder:
        own_ids = {own.peer_id, own.for_swarm(versions.recipe.root_id).peer_id} if own else set()
        return any(learner.peer_id not in own_ids for learner in (versions.roster.learners if versions.roster else ()))
    members = Members(home, versions.recipe.root_id)
    return own is not None and members.owner == own.peer_id and bool(members.known())
