"""`p2prl credit`: show this node's share of the training data, and sign or check a receipt for it.

The evidence is the manifests, which name the workers whose groups were used. The chain is the manifests that lead to the
head. A `Credit` is `groups` out of the swarm's `of_groups`.
"""

import textwrap
import time
from collections.abc import Iterator, Sequence
from itertools import pairwise
from pathlib import Path

import click
import msgspec

from p2prl.api.client import Daemon
from p2prl.cli.options import home_of, json_command, print_json, wants_json
from p2prl.cli.render import echo
from p2prl.core.roster import Rosters
from p2prl.core.swarm_key import open_identity
from p2prl.errors import ConfigError, NoDaemon, P2prlError, PeerError
from p2prl.node.storage.stored_versions import StoredVersions, read_versions
from p2prl.recipe import outdated
from p2prl.records import Manifest
from p2prl.runtime import codec
from p2prl.runtime.clock import SystemClock
from p2prl.runtime.identity import friendly_name
from p2prl.runtime.paths import Home
from p2prl.runtime.program import FRIENDS_PROGRAM
from p2prl.telemetry.status import BeforeAndAfter, GivenStatus, Status
from p2prl.versions.chain.credit import (
    Credit,
    credit_damage,
    credit_of,
    midnight,
    read_receipt,
    short_peer_hash,
    write_receipt,
)
from p2prl.versions.chain.table import Journal


@click.command()
@click.option("--receipt", is_flag=True, help="Print a signed receipt of your contribution.")
@click.option("--check", "text", metavar="RECEIPT", help="Check a member's receipt: its text, or a file that holds it.")
@click.option(
    "--proof",
    type=click.Path(dir_okay=False, path_type=Path),
    help="A file of the signed versions behind a receipt: --receipt writes it, --check reads it.",
)
@json_command
def credit(ctx: click.Context, receipt: bool, text: str | None, proof: Path | None, as_json: bool) -> None:
    """Show how many of your rollout groups the model learned from, today and ever, and your share of the swarm's work.

    While the node runs, this also shows how the model has improved since you joined.

    Each version of the model has a signed list of its contributors, so any member of the swarm can check a receipt. Nodes
    forget old versions, however. After a long run, add --proof FILE and send that file too.

    Versions made by p2prl 0.1.0 name no workers, so they are not counted for anybody.
    """
    if proof and not receipt and text is None:
        raise ConfigError("--proof goes with --receipt or --check")
    home = home_of(ctx)
    versions = read_versions(home)
    if text is not None:
        # A receipt's text may be longer than the 255 characters that a file name can have.
        _check(versions, Path(text).read_text() if Path(text[:255]).is_file() else text, proof)
        return
    key, _ = open_identity(home, versions.recipe)
    swarms = versions.lineage()  # one for each recipe that this run has had
    for damage in filter(None, (credit_damage(each.home.own_manifests) for each in swarms)):
        echo(f"! {damage}. Check the disk.", err=True)
    if receipt:
        ever = credit_of(versions.history(), key.peer_id)  # members can check only the chain that they are on
        if not ever.groups:
            raise ConfigError("the model has learned from none of your rollouts yet, so there is nothing to sign")
        if proof:
            Journal(proof).write(versions.rows())
        all_groups = msgspec.structs.replace(ever, of_groups=versions.chain[-1].num_groups)
        echo(write_receipt(versions.ids[versions.head.step], all_groups, key, versions.recipe.swarm_id))
        echo(
            f"Any member of the swarm can check it: {FRIENDS_PROGRAM} credit --check RECEIPT"
            + (" --proof FILE" if proof else ""),
            err=True,
        )
        return
    histories = [each.history() for each in swarms]
    ever, today = (
        sum((credit_of(history, key.peer_id, since) for history in histories), Credit())
        for since in (0.0, midnight(time.time()))
    )
    contribution, example = _ask_node(home)
    if wants_json(ctx, as_json):
        progress = {"achievement": contribution.achievement, "improvement": example}
        print_json({"schema": 1, "today": today, "ever": ever, "refused": contribution.refused, **progress})
        return
    echo(f"today  {_describe_credit(today)}\never   {_describe_credit(ever)}")
    if contribution.achievement:
        echo(_describe_achievement(contribution.achievement, example))
    if any(manifest.group_ids and not manifest.workers for manifest in versions.chain):
        echo("Versions made by p2prl 0.1.0 name no workers, so your groups in them are not counted.")
    if contribution.refused:
        refused = ", ".join(
            f"{number} {reason.replace('_', ' ')}" for reason, number in sorted(contribution.refused.items())
        )
        echo(f"refused since the node started: {refused}")


def _ask_node(home: Home) -> tuple[GivenStatus, BeforeAndAfter | None]:
    """Return what only a running node knows."""
    try:
        daemon = Daemon.find(home)
        given = daemon.read("/api/v1/status", Status).given
        if not given.achievement:
            return given, None
        return given, msgspec.json.decode(daemon.get("/api/v1/improvement"), type=BeforeAndAfter | None)
    except NoDaemon:
        return GivenStatus(), None


def _describe_achievement(text: str, example: BeforeAndAfter | None) -> str:
    lines = ["", f"{text[0].upper()}{text[1:]}."]
    if example is not None:
        texts = {
            "Task": example.prompt,
            f"Before (version {example.before_step}, reward {example.before_reward:.3g})": example.before,
            f"Now (version {example.after_step}, reward {example.after_reward:.3g})": example.after,
        }
        lines.append(
            f"Of {example.num_prompts} test tasks, this one has improved most. These are the weakest attempts."
        )
        lines += [f"{label}:\n{textwrap.indent(shown, '    ')}" for label, shown in texts.items()]
    return "\n".join(lines)


def _describe_credit(earned: Credit) -> str:
    if not earned.groups:
        return "the model learned from none of your rollouts"
    share = earned.groups / earned.of_groups
    return (
        f"the model learned from {earned.groups} of your rollout groups, in {earned.versions} versions: "
        f"{share:.1%} of the swarm's work, with {earned.completions:,} completions"
    )


def _check(versions: StoredVersions, text: str, proof: Path | None) -> None:
    try:
        receipt = read_receipt(text, versions.recipe.swarm_id)
    except PeerError as error:
        raise ConfigError(f"the receipt is not valid here: {error}") from None
    name = friendly_name(receipt.signer)
    claimed = receipt.record
    known = {entry.version.step: (versions.ids[entry.version.step], entry) for entry in versions.chain}
    if proof:
        known = {
            entry.record.version.step: (entry.id, entry.record) for entry in _verified_manifests(versions, proof)
        } | known
        _check_counts([known[step][1] for step in sorted(known)], outdated.max_groups(versions.recipe))
    step = next((step for step, (manifest_id, _) in known.items() if manifest_id == claimed.manifest_id), None)
    if step is None:
        raise P2prlError(
            "the receipt is about a version that is not here. Start your node, so that it gets the newest versions, or "
            "add the --proof of an old receipt. A version that the swarm gave up counts for nobody"
        )
    before = [manifest for known_step, (_, manifest) in known.items() if known_step <= step]
    # A receipt of 0.9.0 also counts the batch that a warm start lists.
    groups = sum(manifest.workers.count(short_peer_hash(receipt.signer)) for manifest in before)
    of_groups = known[step][1].num_groups
    if groups < claimed.groups and len(before) < step:
        ask = f"Ask {name} for the others: {FRIENDS_PROGRAM} credit --receipt --proof FILE"
        ask = "The proof lacks the others, or their learners are unknown here" if proof else ask
        raise P2prlError(
            f"this node has {len(before)} of the receipt's {step} versions, which name {groups} groups of {name}; the "
            f"receipt claims {claimed.groups}. {ask}"
        )
    if groups < claimed.groups or of_groups != claimed.of_groups:
        raise P2prlError(
            f"the receipt is false: {name} claims {claimed.groups} of {claimed.of_groups} groups, but the versions name "
            f"{groups} of {of_groups}"
        )
    learned = min(claimed.groups, credit_of(before, receipt.signer).groups)
    echo(
        f"The receipt is true: up to version {step}, the model learned from {learned} rollout groups of "
        f"{name} ({receipt.signer}), {learned / of_groups:.1%} of the swarm's work."
    )
    if added := [entry for entry in before if entry.version.step not in versions.ids]:
        signers = ", ".join(sorted({friendly_name(entry.learner) for entry in added}))
        echo(f"This node lacks {len(added)} of these versions. For those, this is the signed word of {signers} alone.")


def _check_counts(manifests: Sequence[Manifest], max_groups: int) -> None:
    """Raise ConfigError if a version lists more groups than a step allows, or than the running total grew by."""
    for older, newer in pairwise(manifests):
        if len(newer.group_ids) > min(max_groups, newer.num_groups - older.num_groups):
            raise ConfigError(
                f"the proof is false: the groups of version {newer.version.step} don't fit into the chain"
            )


def _verified_manifests(versions: StoredVersions, proof: Path) -> Iterator[codec.SignedRecord[Manifest]]:
    """Yield the manifests of a proof that are older than our head, and signed by a learner of our chain or roster."""
    if not proof.is_file():
        raise ConfigError(f"there is no file {proof}. Ask the receipt's owner for it")
    learners = {manifest.learner for manifest in versions.chain}
    # The roster is the list of authorised learners that the swarm's founder signed.
    learners |= {*Rosters(versions.recipe, versions.home.roster, SystemClock()).learners()}
    for row in Journal(proof).rows(stops_at_damage=True):
        try:
            signed = codec.verify_record(
                row.signed, Manifest, versions.recipe.swarm_id, owner=lambda entry: entry.learner
            )
        except PeerError as error:
            raise ConfigError(f"the proof is not valid here: {error}") from None
        if signed.signer in learners and 1 < signed.record.version.step < versions.head.step:
            yield signed
