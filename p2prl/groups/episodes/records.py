"""The messages between a worker and its host, and the check of a group's receipt. Pure."""

from collections.abc import Callable, Sequence
from typing import Annotated

from msgspec import Meta

from p2prl.environments.conversation import turn_lengths
from p2prl.environments.messages import ScoringItem, scoring_item_of
from p2prl.errors import PeerError
from p2prl.founder_code.endings import Episode, reward_order, summarise
from p2prl.founder_code.episodes import SampledTurn
from p2prl.founder_code.totals import GroupScores
from p2prl.groups import rewards
from p2prl.records import Count, Group, Hash, HostedRound, Text, Wire
from p2prl.runtime import codec

METHOD = "episodes"
PART_BYTES = 48 * 2**10  # so that a call stays within the transport's limit
Part = Annotated[bytes, Meta(max_length=PART_BYTES)]


class RoundTurns(Wire, frozen=True):
    turns: Annotated[tuple[SampledTurn, ...], Meta(max_length=256)]


class RoundRequest(Wire, frozen=True):
    """Sends the `part` at `offset` of `size` bytes of `RoundTurns`, and asks for the host's record from byte `received` on.

    It may be repeated. With `keeps_alive`, it only says that the worker is still sampling.
    """

    counter: Count
    round: Count
    size: Count = 0
    offset: Count = 0
    part: Part = b""
    received: Count = 0
    keeps_alive: bool = False


class RoundReply(Wire, frozen=True):
    """A `part` of `size` bytes of a signed `HostedRound`; none while the host is at work. An `error` ends the episodes."""

    size: Count = 0
    part: Part = b""
    error: Text = ""


def digest_of(worker: str, counter: int, item: ScoringItem) -> Hash:
    """Return the hash by which a host's record names a group and all its tokens so far."""
    named = (worker, counter, item.index, item.prompt_ids, item.completions, item.finishes, item.runs)
    return codec.content_hash(codec.encode(named))


def wrong_receipt(group: Group, swarm: bytes, num_functions: int, may_host: Callable[[str], bool]) -> str:
    """Return the reason to refuse a group of a swarm with tools, or "" if a learner vouches for it."""
    try:
        signed = codec.verify_record(group.receipt, HostedRound, swarm)
    except PeerError:
        return "bad_receipt"
    receipt = signed.record
    is_final = receipt.rewards is not None and rewards.fits(receipt.rewards, len(group.trajectories), num_functions)
    if not is_final or receipt.digest != digest_of(group.worker, group.counter, scoring_item_of(group)):
        return "bad_receipt"
    return "" if may_host(signed.signer) else "unknown_host"


def receipt_of(group: Group) -> HostedRound:
    """Read the receipt of an admitted group. Raises PeerError."""
    envelope = codec.decode(group.receipt, codec.Envelope, limit=codec.limit_of(HostedRound))
    return codec.decode(envelope.payload, HostedRound)


def scores_of(receipt: HostedRound) -> GroupScores:
    assert receipt.rewards is not None, "admission has checked it"
    return GroupScores(totals=receipt.rewards.totals, values=receipt.rewards.values, errors=receipt.rewards.errors)


def episode_metrics(groups: Sequence[Group]) -> dict[str, float]:
    """Return a step's figures about its episodes; nothing in a swarm without tools."""
    hosted = [group for group in groups if group.receipt]
    if not hosted:
        return {}
    receipts = list(map(receipt_of, hosted))
    turns = [[len(turn_lengths(each.completion.segments)[::2]) for each in group.trajectories] for group in hosted]
    episodes = (
        map(Episode, own, each.endings, scores_of(each).totals, strict=False)  # some stored receipts lack endings
        for own, each in zip(turns, receipts, strict=True)
    )
    return reward_order(map(list, episodes)) | summarise(
        [count for own in turns for count in own],
        endings=[ending for receipt in receipts for ending in receipt.endings],
        num_calls=sum(receipt.num_calls for receipt in receipts),
        num_failed_calls=sum(receipt.num_failed_calls for receipt in receipts),
    )
