"""What an evaluation found beyond its means: the rewards by prompt, and the answers that the model gave. Pure.

The leader publishes these details once, in the manifest that first reports a score. So every node can compare versions in
pairs and diagnose the run, also one that evaluates nothing. Their texts are untrusted.
"""

from typing import Annotated

import msgspec
from msgspec import Meta

from p2prl.records import MAX_DETAILS_BYTES, MAX_REWARD_FUNCTIONS, Count, Name, Reward, Wire

MAX_FOLDS = 64
MAX_LABELS = 32
MAX_ANSWER_CHARACTERS = 64
TOTAL = ""  # This is the name of the column with the weighted sum of all reward functions.
Share = Annotated[float, Meta(ge=0, le=1)]
Error = Annotated[float, Meta(ge=0, le=1e18)]
Answer = Annotated[str, Meta(max_length=MAX_ANSWER_CHARACTERS)]


class Column(Wire, frozen=True):
    """The means of one measure by prompt. Beyond MAX_FOLDS prompts, each is the mean of a fixed set of prompts, a fold.

    `error` is the standard error of the overall mean, and `noise` its part from sampling, where that is known.
    """

    means: Annotated[tuple[Reward | None, ...], Meta(max_length=MAX_FOLDS)]
    error: Error
    noise: Error = 0.0


class LabelScore(Wire, frozen=True):
    """`right` is a share of the completions whose reference answer is this label, and `given` a share of all."""

    label: Answer
    num_prompts: Count
    right: Share
    given: Share


class Answers(Wire, frozen=True):
    """`commonest` is the answer in `share` of the completions.

    One answer can be right for `fair_share` of the prompts, by their references or else by the rewards. 0 means not known.
    """

    num_prompts: Count = 0
    commonest: Answer = ""
    share: Share = 0.0
    fair_share: Share = 0.0
    labels: Annotated[tuple[LabelScore, ...], Meta(max_length=MAX_LABELS)] = ()


class Details(Wire, frozen=True):
    """`columns` has TOTAL, each reward function, and each of `eval.sets` under its `set_column`."""

    columns: Annotated[dict[Name, Column], Meta(max_length=2 * MAX_REWARD_FUNCTIONS)] = {}
    answers: Answers = Answers()

    def encoded(self) -> bytes:
        data = msgspec.msgpack.encode(self)
        return data if self.columns and len(data) <= MAX_DETAILS_BYTES else b""


NO_DETAILS = Details()


def decoded_details(data: bytes) -> Details:
    """A score counts without details too, so unreadable ones are left out."""
    try:
        return msgspec.msgpack.decode(data, type=Details) if data else NO_DETAILS
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return NO_DETAILS


def set_column(index: int) -> str:
    return f"set {index + 1}"
