"""A fake engine for tests and simulations: no torch, no weights, completions that get better with each version.

It completes prompts of the `addition` environment. A completion follows from the seed, the version's step, the prompt and its
position; with verifiable sampling, from the dictated numbers in place of the seed. `KIND` makes it an engine from outside the
package, by an entry point of the group `p2prl.engines`.
"""

import math
import random
import struct
from collections.abc import Sequence
from pathlib import Path

import msgspec
from blake3 import blake3

from p2prl.engines import EngineKind
from p2prl.errors import EngineError
from p2prl.groups.prompt_assignment import Numbers
from p2prl.models.chat.char_tokenizer import END_ID, CharTokenizer
from p2prl.records import Completion, Sampling, Segment, Version
from p2prl.rollout.engine import Between, Drawn, Engine, Stamps, nothing_between

KIND = EngineKind(name="scripted", make="tests.sim.scripted_engine:make", takes_numbers=True)


def make(setup: object, plan: object) -> Engine:
    return ScriptedEngine()


def addition_answer(prompt: Sequence[int]) -> tuple[int, ...]:
    """Return the right answer to "12+34=", last digit first, with its end token; only the end for anything else."""
    tokenizer = CharTokenizer()
    first, plus, second = tokenizer.decode(prompt).removesuffix("=").partition("+")
    if not plus or not first.isdigit() or not second.isdigit():
        return (END_ID,)
    return (*tokenizer.encode_prompt(str(int(first) + int(second))[::-1]), END_ID)


def quality(step: int) -> float:
    """Chance of a right answer: .5 for the base model, .95 after some hundred steps."""
    return 0.95 - 0.45 * math.exp(-step / 50)


class ScriptedEngine(Engine):
    name = "scripted 1"

    def load(self, weights: Path, version: Version) -> None:
        self.version = version

    def generate(
        self,
        prompts: Sequence[Sequence[int]],
        num_answers: int,
        sampling: Sampling,
        seed: int,
        between: Between = nothing_between,
        numbers: Sequence[Numbers] = (),
    ) -> Drawn:
        begun = self.version
        if begun is None:
            raise EngineError("no weights are loaded yet; send Load first")
        places = [place_of(each) for each in numbers] or [(seed, begun.step, row) for row in range(len(prompts))]
        completions = [
            [complete(prompt, sampling, begun.step, (*place, answer)) for answer in range(num_answers)]
            for place, prompt in zip(places, prompts, strict=True)
        ]
        between(True)
        return stamped(completions, begun, self.version or begun)


def place_of(numbers: Numbers) -> tuple[int, ...]:
    return (int.from_bytes(numbers.key, "little"),)


def complete(prompt: Sequence[int], sampling: Sampling, step: int, place: tuple[int, ...]) -> Completion:
    digest = blake3(b"p2prl scripted\0" + b",".join(b"%d" % part for part in place)).digest(length=16)
    right, chance = addition_answer(prompt), quality(step)
    # A wrong answer has one digit too few, so that it is wrong whatever the environment.
    tokens = right
    if random.Random(int.from_bytes(digest, "little")).random() >= chance:
        tokens, chance = right if len(right) < 2 else (*right[:-2], right[-1]), 1.0 - chance
    kept = tokens[: sampling.max_new_tokens]
    logprob = math.log(max(chance, 1e-6)) / len(kept)
    reason = "stop" if len(kept) == len(tokens) else "length"
    return Completion(kept, struct.pack(f"<{len(kept)}f", *[logprob] * len(kept)), (Segment(0, len(kept)),), reason)


def stamped(completions: list[list[Completion]], begun: Version, ended: Version) -> Drawn:
    """Stamp the answers as if `ended` was loaded when half of each was drawn."""
    versions = [begun]

    def stamp(completion: Completion) -> Completion:
        stamps, num_tokens = Stamps(versions), len(completion.token_ids)
        stamps.add(begun, num_tokens - num_tokens // 2)
        stamps.add(ended, num_tokens // 2)
        return msgspec.structs.replace(completion, segments=stamps.segments(num_tokens))

    if begun == ended:
        return Drawn(completions, (begun,))
    return Drawn([[stamp(completion) for completion in answers] for answers in completions], tuple(versions))
