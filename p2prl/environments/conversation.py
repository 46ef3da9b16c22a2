"""Separate the policy's tokens from the environment's in a multi-turn completion.

The environment's tokens are called "given". "Runs" are the lengths of the alternating sampled and given parts.
"""

from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from p2prl.records import Segment


class TurnRules(msgspec.Struct, frozen=True):
    """Limits of one completion: the policy's turns, and the tokens given between them, all together."""

    max_turns: int = 1
    max_given_tokens: int = 0


ONE_TURN = TurnRules()


class TurnTokens(NamedTuple):
    """Tokens that were sampled, turn by turn, and tokens that were given after each turn but the last."""

    drawn: list[tuple[int, ...]]  # the policy's turns
    given: list[tuple[int, ...]]


def turn_lengths(segments: Sequence[Segment]) -> tuple[int, ...]:
    """Return the lengths of sampled and given parts, sampled ones first (0 if a completion begins with given tokens)."""
    if len(segments) == 1 and segments[0].drawn:
        return (segments[0].num_tokens,)  # nearly always
    runs = [0]
    is_sampled = True
    for segment in segments:
        if segment.drawn != is_sampled:
            is_sampled = segment.drawn
            runs.append(0)
        runs[-1] += segment.num_tokens
    return tuple(runs)


def split_turns(token_ids: Sequence[int], runs: Sequence[int] = ()) -> TurnTokens:
    """Split tokens by `runs`. Without `runs`, all tokens were sampled in one turn."""
    parts = TurnTokens([], [])
    begin = 0
    for number, length in enumerate(runs or (len(token_ids),)):
        (parts.given if number % 2 else parts.drawn).append(tuple(token_ids[begin : begin + length]))
        begin += length
    return parts
