"""Messages between the daemon and its engine process.

`Setup` comes first and gets `Ready`. Each further request gets one reply with its id, and `Beat`s show that the engine works.
A `Load` or a `Sleep` overtakes waiting `Generate`s, and takes effect between two tokens of running ones.
"""

from typing import Any

import msgspec

from p2prl.groups.prompt_assignment import Numbers
from p2prl.models.lora_rule import Lora
from p2prl.planning.engine import Plan, Wish
from p2prl.records import Completion, Hash, Pixels, Sampling, Tokens, Version
from p2prl.rollout.engine import ANY_LENGTH, Drawn
from p2prl.runtime.failure import FailureKind


class Setup(Wish, frozen=True, tag=True):
    """The first message: the model to load, and the memory planner's settings (inherited from `Wish`).

    `lora`: set if versions are LoRA adapters, None if they are full weights. `device`: "cuda" fails if the GPU is gone.
    `stop`: the stop strings of every request. `sleeps`: whether the daemon will send `Sleep`.
    `compiles`: whether transformers may compile its step. `images`: the recipe's `image_settings`.
    """

    source: str
    models_cache: str
    stop_ids: tuple[int, ...]
    pad_id: int
    threads: int = 1
    lora: Lora | None = None
    device: str = "auto"
    stop: tuple[str, ...] = ()
    sleeps: bool = False
    compiles: bool = True
    images: dict[str, Any] = {}


class Load(msgspec.Struct, frozen=True, tag=True):
    """Switch to the weights of the safetensors file at `path`."""

    id: int
    path: str
    version: Version


class Sleep(msgspec.Struct, frozen=True, tag=True):
    """Free the GPU's memory until the next `Load`. Completions in flight and later requests wait until then."""

    id: int


class Generate(msgspec.Struct, frozen=True, tag=True):
    """Sample `num_answers` completions of each prompt.

    Nothing starts unless `version` is loaded, since the prompts were chosen for it. `numbers`: the random streams of
    verifiable sampling, see `engine.Engine.generate`. `images` names those of each prompt, if any has some, and
    `pixels` has each of them once.
    """

    id: int
    version: Version
    prompts: tuple[Tokens, ...]
    num_answers: int  # This is the number of completions for each prompt.
    sampling: Sampling
    seed: int
    numbers: tuple[Numbers, ...] = ()
    images: tuple[tuple[Hash, ...], ...] = ()
    pixels: tuple[Pixels, ...] = ()

    @property
    def image_argument(self) -> dict[str, Any]:
        """The keyword that gives an engine the images. Engines of other packages need not know it."""
        by_hash = {image.hash: image for image in self.pixels}
        return {"images": [[by_hash[name] for name in names] for names in self.images]} if by_hash else {}


class Probe(msgspec.Struct, frozen=True, tag=True):
    """Compare log-probs with plain transformers under `version`, which is loaded from `path`. `Failed` if they differ."""

    id: int
    path: str
    version: Version


class Stop(msgspec.Struct, frozen=True, tag=True):
    """End now, without replies to open requests. The daemon closes the pipe instead, to the same effect."""


class Probed(msgspec.Struct, frozen=True, tag=True):
    """The probe passed. `gap`: the mean absolute log-prob difference. `note` names an optimisation that was disabled."""

    id: int
    gap: float
    note: str = ""
    kind: FailureKind = FailureKind.OTHER  # Why that optimisation failed.


class Planned(msgspec.Struct, frozen=True, tag=True):
    """Announces what the engine is about to load; sent again with a lower `batch_tokens` when memory ran out.

    It is no reply to a request.
    """

    plan: Plan
    id: int = -1


class Ready(msgspec.Struct, frozen=True, tag=True):
    """The engine has started, with no version loaded yet.

    `num_answers`: how many completions it generates concurrently across requests; 0 if it serves one request at a time.
    `context`: the maximum length of prompt plus completion. `num_engines`: the number of replicas. `can_probe`: whether it
    supports `Probe`. `compiles`: whether it makes use of `Setup.compiles`.
    """

    name: str
    vocab_size: int | None = None
    num_answers: int = 0  # The engine can sample this many completions at once.
    context: int = ANY_LENGTH
    num_engines: int = 1
    can_probe: bool = False
    compiles: bool = False


class Loaded(msgspec.Struct, frozen=True, tag=True):
    id: int
    version: Version


class Asleep(msgspec.Struct, frozen=True, tag=True):
    id: int


class Generated(msgspec.Struct, frozen=True, tag=True):
    """The reply to `Generate`, laid out like `engine.Drawn`. `num_tokens` and `wall_s` cover the whole request.

    `num_answers` replaces that of `Ready`, unless it is 0.
    """

    id: int
    completions: tuple[tuple[Completion, ...], ...]
    versions: tuple[Version, ...]
    num_tokens: int
    wall_s: float
    num_answers: int = 0


class Outdated(msgspec.Struct, frozen=True, tag=True):
    """The request wasn't started, because it named a version other than the loaded `version`."""

    id: int
    version: Version


class Beat(msgspec.Struct, frozen=True, tag=True):
    """A heartbeat from an engine at work on the request `id`; -1: on none in particular. Not a reply."""

    id: int = -1


class Failed(msgspec.Struct, frozen=True, tag=True):
    """The request `id` failed; -1: the process can't start, or can't go on. `fatal`: the process ends after this."""

    message: str
    id: int = -1
    fatal: bool = False
    kind: FailureKind = FailureKind.OTHER


Request = Setup | Load | Sleep | Generate | Probe | Stop
Reply = Planned | Ready | Loaded | Asleep | Generated | Outdated | Probed | Beat | Failed


def generated(id: int, drawn: Drawn, wall_s: float, num_answers: int = 0) -> Generated:
    num_tokens = sum(len(completion.token_ids) for completions in drawn.completions for completion in completions)
    return Generated(id, tuple(map(tuple, drawn.completions)), drawn.versions, num_tokens, wall_s, num_answers)
