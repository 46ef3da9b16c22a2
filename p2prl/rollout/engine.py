"""The interface of an engine: token ids in, completions with log-probs and version stamps out.

An engine lives in the engine process and may block. It sees no text, peers or rewards.

Invariants: the version in use changes only through `load`; a completion's segments cover its tokens exactly, and two
neighbours are of different versions.
"""

import math
import struct
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple, Protocol

import msgspec

from p2prl.errors import EngineError
from p2prl.groups.prompt_assignment import Numbers
from p2prl.records import Completion, Sampling, Segment, Version

ANY_LENGTH = 2**31
MAX_VERSIONS = 64  # that a `records.Group` can name: a completion with so many takes no further change of weights

# An engine calls this now and then while it generates, with whether `load` may be called within.
Between = Callable[[bool], None]


def nothing_between(may_load: bool) -> None:
    """Do nothing, for callers that neither watch nor change an engine at work."""


class Drawn(NamedTuple):
    """The completions that an engine sampled for one request.

    `completions[p][a]` is completion `a` to prompt `p`; none where another version was loaded before `p` was begun.

    Segments index `versions`; all completions were begun under the first.
    """

    completions: list[list[Completion]]
    versions: tuple[Version, ...]


class Engine(Protocol):
    """Generates from one policy. `batch_tokens`: cache positions in flight at once; lowered where memory ran out."""

    name: str  # for a group's `engine` field, as "transformers 5.19.0 float32"
    version: Version | None = None
    vocab_size: int | None = None
    context: int = ANY_LENGTH  # the longest prompt and completion together
    batch_tokens: int = ANY_LENGTH

    def load(self, weights: Path, version: Version) -> None:
        """Switch to the weights of a safetensors file. Raises EngineError and keeps the old ones when it can't."""
        ...

    def sleep(self) -> None:
        """Leave the device's memory until the next `load`; may be called within `between`, too."""
        raise EngineError(f"{self.name} can't share a GPU with the learner; run with --role rollout")

    def configurations(self) -> Iterator[str]:
        """Set the engine up for a probe in each of its ways to generate, the fastest first; yield what is switched off."""
        yield ""

    def keep_configuration(self) -> None:
        """Generate from now on in the way that `configurations` set up last."""

    def generate(
        self,
        prompts: Sequence[Sequence[int]],
        num_answers: int,
        sampling: Sampling,
        seed: int,
        between: Between = nothing_between,
        numbers: Sequence[Numbers] = (),
    ) -> Drawn:
        """Sample `num_answers` completions for each prompt, begun under the loaded version. Raises EngineError.

        With `numbers`, `seed` has no effect: each token is the one that `models.inverse_cdf` gives for its number.
        `numbers[p]` is of the first completion to prompt `p`; those of the next ones follow from it, see `numbers_of_row`.

        After a `load` within `between`, or a `sleep` with one, further tokens are sampled from the new weights alone, over
        new keys and values.
        `token_ids` includes the stop token where one was sampled; `logprobs` are of the distribution sampled from.
        """
        ...


def check_request(
    prompts: Sequence[Sequence[int]], num_answers: int, sampling: Sampling, stop: tuple[str, ...]
) -> None:
    """Raise EngineError for a request that no engine can serve; `stop`: the stop strings it was set up for."""
    if not all(prompts) or num_answers < 1:
        raise EngineError(
            "a prompt without tokens, or no completions, were asked for; the environment must give a text"
        )
    if sampling.stop != stop:
        raise EngineError("the engine was set up for other stop strings than these; restart it")


def numbers_of_row(numbers: Sequence[Numbers], row: int, num_answers: int) -> Numbers:
    """Return the numbers of a row, in the order prompt 0 completion 0, prompt 0 completion 1, ..."""
    first = numbers[row // num_answers]
    return msgspec.structs.replace(first, answer=first.answer + row % num_answers)


class Stamps:
    """Records, by run length, the version of each token of a completion, or of completions that grow together."""

    def __init__(self, versions: list[Version]) -> None:
        """`versions` is shared by all completions of a request, and grows here."""
        self._versions = versions
        self._runs: list[tuple[int, int]] = []  # (place in versions, tokens)

    def add(self, version: Version, num_tokens: int = 1) -> None:
        """Record `num_tokens` more tokens, sampled under `version`."""
        if num_tokens == 0:
            return
        if version not in self._versions:
            self._versions.append(version)
        place = self._versions.index(version)
        if self._runs and self._runs[-1][0] == place:
            num_tokens += self._runs.pop()[1]
        self._runs.append((place, num_tokens))

    def segments(self, num_tokens: int) -> tuple[Segment, ...]:
        """Return the segments of the first `num_tokens` tokens."""
        found: list[Segment] = []
        left = num_tokens
        for place, length in self._runs:
            if left > 0:
                found.append(Segment(place, min(length, left)))
                left -= length
        assert left <= 0, "more tokens than were stamped"
        return tuple(found)


def make_completion(token_ids: Sequence[int], logprobs: Sequence[float], stamps: Stamps, ended: bool) -> Completion:
    """Make a completion; `ended`: by a stop token or stop string. Raises EngineError for log-probs that are not finite."""
    if not all(map(math.isfinite, logprobs)):
        raise EngineError("the weights give log-probs that are no finite numbers; load another version")
    packed = struct.pack(f"<{len(logprobs)}f", *logprobs)
    return Completion(tuple(token_ids), packed, stamps.segments(len(token_ids)), "stop" if ended else "length")
