"""The interface of an engine: token ids in, completions with log-probs and version stamps out.

An engine lives in the engine process and may block. It sees no text, peers or rewards.

The policy version changes only through `load`, which may happen mid-completion. So a completion has segments: runs of
tokens sampled by one version. They cover its tokens exactly, and adjacent segments have different versions.
"""

import math
import struct
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple, Protocol, runtime_checkable

import msgspec

from p2prl.errors import EngineError
from p2prl.groups.prompt_assignment import Numbers
from p2prl.records import Completion, Pixels, Sampling, Segment, Version

ANY_LENGTH = 2**31
MAX_VERSIONS = 64  # A `records.Group` names at most this many, so weight updates wait once a request has used them.

# Called by the engine between forward passes. The argument says whether the callback may call `load`.
Between = Callable[[bool], None]
Images = Sequence[Pixels]  # of one prompt, in its order


def nothing_between(may_load: bool) -> None:
    """The default `Between` callback, which does nothing."""


class Drawn(NamedTuple):
    """The completions that an engine sampled for one request.

    `completions[p][a]` is completion `a` of prompt `p`. The list is empty if the weights changed before `p` was started.

    Segments index `versions`; all completions were begun under the first.
    """

    completions: list[list[Completion]]
    versions: tuple[Version, ...]


class Engine(Protocol):
    """Generates from one policy. `batch_tokens`: the KV cache's capacity, which is lowered when memory runs out."""

    name: str  # This goes into a group's `engine` field, as in "transformers 5.19.0 float32".
    version: Version | None = None
    vocab_size: int | None = None
    context: int = ANY_LENGTH  # A prompt and its completion may have this many tokens together.
    batch_tokens: int = ANY_LENGTH

    def load(self, weights: Path, version: Version) -> None:
        """Switch to the weights of a safetensors file. Raises EngineError and keeps the old ones when it can't."""
        ...

    def sleep(self) -> None:
        """Free the device's memory until the next `load`. May be called from `between`."""
        raise EngineError(f"{self.name} can't share a GPU with the trainer; run with --role rollout")

    def configurations(self) -> Iterator[str]:
        """Switch to each set of optimisations in turn, fastest first, and yield what it disables.

        The caller keeps the first one whose log-probs match those of plain transformers.
        """
        yield ""

    def keep_configuration(self) -> None:
        """Keep the configuration that `configurations` selected last."""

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

        `numbers` are the seeded random streams of verifiable sampling. With them, `seed` is ignored and tokens are chosen
        by `models.inverse_cdf`. `numbers[p]` is for the first completion of prompt `p`; `numbers_of_row` derives the
        others.

        With a recipe that has images, there is a further keyword `images`: the `Images` of each prompt.

        If `between` calls `load`, the KV cache is rebuilt, so that later tokens depend only on the new weights. `token_ids`
        includes the stop token if one was sampled. `logprobs` are those of the distribution actually sampled from.
        """
        ...


@runtime_checkable
class BatchingEngine(Protocol):
    """What an `Engine` also offers if it batches continuously across requests."""

    def max_completions(self, max_new_tokens: int) -> int:
        """Return how many completions of short prompts are worth having in flight at once."""
        ...

    def submit(
        self,
        id: int,
        prompts: Sequence[Sequence[int]],
        num_answers: int,
        sampling: Sampling,
        seed: int,
        numbers: Sequence[Numbers] = (),
    ) -> None:
        """Queue a request, whose arguments are those of `Engine.generate`. Raises EngineError."""

    def step(self, between: Between) -> dict[int, Drawn]:
        """Sample one token of each running completion, and return the requests that have ended, by id.

        When it raises, all requests are given up.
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
    """Return the random stream of a row, in the order prompt 0 completion 0, prompt 0 completion 1, ..."""
    first = numbers[row // num_answers]
    # `answer` is the completion's index in its group.
    return msgspec.structs.replace(first, answer=first.answer + row % num_answers)


class Stamps:
    """A run-length record of which policy version sampled each token of a completion."""

    def __init__(self, versions: list[Version]) -> None:
        """`versions` is shared by all completions of a request, and grows here."""
        self._versions = versions
        self._runs: list[tuple[int, int]] = []  # Each run is an index into the versions, and a number of tokens.

    def add(self, version: Version, num_tokens: int = 1) -> None:
        """Record `num_tokens` more tokens, sampled under `version`."""
        if num_tokens == 0:
            return
        if version not in self._versions:
            self._versions.append(version)
        version_index = self._versions.index(version)
        if self._runs and self._runs[-1][0] == version_index:
            num_tokens += self._runs.pop()[1]
        self._runs.append((version_index, num_tokens))

    def segments(self, num_tokens: int) -> tuple[Segment, ...]:
        """Return the segments of the first `num_tokens` tokens."""
        segments: list[Segment] = []
        remaining = num_tokens
        for version_index, length in self._runs:
            if remaining > 0:
                segments.append(Segment(version_index, min(length, remaining)))
                remaining -= length
        assert remaining <= 0, "more tokens than were stamped"
        return tuple(segments)


def make_completion(token_ids: Sequence[int], logprobs: Sequence[float], stamps: Stamps, ended: bool) -> Completion:
    """Make a completion; `ended`: by a stop token or stop string. Raises EngineError for log-probs that are not finite."""
    if not all(map(math.isfinite, logprobs)):
        raise EngineError("the weights give log-probs that are not finite numbers; load another version")
    packed = struct.pack(f"<{len(logprobs)}f", *logprobs)
    return Completion(tuple(token_ids), packed, stamps.segments(len(token_ids)), "stop" if ended else "length")
