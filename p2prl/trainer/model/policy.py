"""The policy in training: a module that runs on bf16 weights, and the optimiser with their float32 master weights.

With LoRA the master weights are the A and B of each adapter, a version's file holds their roundings, and the module runs on
the base model plus those (`adapters`).

Invariants: the module always runs on exactly the weights of the version's file, so the policy that is trained is the one
that was sampled from; gradients go straight through the rounding to the master weights; the learning rate of one step never
outlives that step.
"""

import contextlib
import inspect
import math
import traceback
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from p2prl.errors import BadRecord
from p2prl.models.architecture import cache_argument
from p2prl.models.images.tower import EncodedImages, forward_with_images
from p2prl.models.load import ROUNDED, prepare
from p2prl.models.lora_rule import Lora, lora_of
from p2prl.models.packed_attention import may_pack
from p2prl.models.state import Payload, write_payloads
from p2prl.models.tensor_cores import has_tensor_cores
from p2prl.models.tensors import checked_tensors, exact_payload, map_state, payload_of
from p2prl.planning.trainer import OPTIMISER_BYTES, may_share_prompts
from p2prl.recipe import Recipe
from p2prl.recipe.sections import LearnerSection
from p2prl.records import Hash, Version
from p2prl.runtime.accelerator import cpu_dtypes
from p2prl.trainer.bundles import norm_of
from p2prl.trainer.collate import Rows
from p2prl.trainer.model.adapters import Adapter, adapt, load_adapters, read_adapters
from p2prl.trainer.model.fast_path_checks import load_for_training, why_no_packing, why_no_prompt_sharing
from p2prl.trainer.model.frozen_weights import FrozenWeights
from p2prl.trainer.model.images import TrainerImages
from p2prl.trainer.model.layers import can_checkpoint, checkpoint_layers
from p2prl.trainer.model.lm_head import LmHead
from p2prl.trainer.optimiser import EPS, Moments, Optimiser, PartialStepError, Rate
from p2prl.trainer.packing import SharedPrefix, packed_states
from p2prl.trainer.parallel.fsdp import Shards
from p2prl.trainer.parallel.ranks import Ranks, SharedOptimiser, copy_into
from p2prl.trainer.shared_prompt import distinct_prompts, distinct_rows, run_prompts

Gradient = list[Tensor]
MIN_REMEMBERED_STEPS = 9  # Adam's second moments give a usable gradient norm after this many steps.
BYTES_PER_PARAMETER = 10  # Full training on a GPU takes 6 bytes for weight and gradient, and some for activations.
SPARE_BYTES = 2 * 10**9  # What a warm start keeps on a GPU leaves this much free, for activations and workspaces.


def fastest_dtype(device: torch.device) -> str:
    if device.type == "cuda":
        return "bfloat16" if torch.cuda.is_bf16_supported(including_emulation=False) else "float32"
    return "bfloat16" if "bfloat16" in cpu_dtypes() else "float32"


def free_bytes(device: torch.device) -> float:
    if device.type != "cuda":
        return math.inf
    torch.cuda.empty_cache()
    return torch.cuda.mem_get_info()[0]


class Policy:
    """Module and optimiser, in the order of `named_parameters`."""

    def __init__(
        self,
        module: torch.nn.Module,
        learner: LearnerSection,
        version: Version,
        *,
        lora: Lora | None = None,
        bases: Mapping[str, Tensor] | None = None,
        device: str = "",
        home: str | None = None,
        ranks: Ranks | None = None,
        quantises: bool = False,
        fixed: Mapping[str, Tensor] | None = None,
    ) -> None:
        """Wrap a module for training.

        * `lora`: the adapters to train; without it, all weights are trained.
        * `bases`: an existing copy of the base model's weights.
        * `device`: where the policy computes; see `on_compute_device`.
        * `home`: the device to which the module moves once it is quantised, or this rank's shard with several `ranks`.
        * `quantises`: with LoRA, store the frozen base weights in 4 bits.
        * `fixed`: tensors in each version's file that are not trained, such as stored buffers or an image tower.
        """
        assert (lora is not None) == (learner.training == "lora")
        self.module = module
        self.version = version
        self._learner = learner
        self.ranks = ranks or Ranks()
        self.bases = bases or {}
        self.reference: Mapping[str, Tensor] | None = None  # the warm start's weights, if a KL penalty refers to them
        self.fixed = fixed or {}
        self.images: TrainerImages | None = None
        self.notes: list[str] = []  # The notes name shortcuts that this model does not allow.
        embeddings: Any = module.get_input_embeddings()  # pyright: ignore[reportCallIssue]
        self.vocab_size: int = embeddings.num_embeddings
        self._takes_positions = "logits_to_keep" in inspect.signature(module.forward).parameters
        if learner.gradient_checkpointing:
            checkpoint_layers(module)
        self.adapters: dict[str, Adapter] = {}
        self._is_merge_due = False
        with torch.no_grad():
            for value in module.parameters():
                value.copy_(value.bfloat16())
        target = home if self.ranks.count == 1 else None  # Several ranks move only their shards, below.
        if lora is not None:
            self.adapters = adapt(module, lora, self.bases, quantises, target)
        module.to(target)
        self.head = LmHead(module)
        self.shards = Shards(self.ranks)
        self.work_device = torch.device(device or next(module.parameters()).device)
        self.compute = fastest_dtype(self.work_device) if learner.compute == "auto" else learner.compute
        trained = [value for adapter in self.adapters.values() for _, value in adapter.halves] or module.parameters()
        self.packs_sequences = may_pack(module) and self._passes_probe("sequence packing", why_no_packing)
        may_cache = self._takes_positions and may_share_prompts(learner, sum(map(torch.numel, trained)))
        # Whether a prompt runs once for all its completions, by packing or else through the KV cache. A step with
        # per-completion gradient norms turns it off, since each row must then be one whole sequence.
        self.shares_prompts = self.packs_sequences or (
            may_cache and self._passes_probe("sharing of prompts", why_no_prompt_sharing)
        )
        if self.ranks.count > 1 and not quantises:
            self.shards.divide(module, self.work_device, torch.device(home or "cpu"))
        # The roundings of the master weights, under their names in the version's file; backward passes leave gradients there.
        halves = {name + half: value for name, adapter in self.adapters.items() for half, value in adapter.halves}
        self._trained: dict[str, torch.nn.Parameter] = halves or dict(module.named_parameters())
        self._halves = torch.nn.ParameterList(halves.values())  # These are LoRA's A and B, which are not in the module.
        self.shards.train(self._trained)
        if self.ranks.count > 1:
            module.to(home or "cpu")
            self._move(torch.device(home or "cpu"))
        self._home = self.device  # The weights and the optimiser's state lie there between steps.
        self._stays = False
        self._has_filled_device = False
        self._keeps_base: bool | None = None  # The first gradient decides this.
        # Whether the weights wait in the host's memory, while an engine uses the GPU.
        self.is_offloaded = self.device.type != self.work_device.type
        self._frozen = None
        if lora is not None:
            self._frozen = FrozenWeights(module, self.adapters, self.work_device, takes_turns=self.is_offloaded)
        self.optimiser = self._new_optimiser(version)
        if lora is not None:
            self._reset_adapters()
            self.merge_adapters()

    def _passes_probe(self, shortcut: str, probe: Callable[[torch.nn.Module], str]) -> bool:
        if fault := probe(self.module):
            self.notes.append(f"{shortcut} is switched off, since it fails the probe: {fault}")
        return not fault

    @classmethod
    def load(
        cls, recipe: Recipe, cache: Path, device: str = "cpu", *, offloads: bool = False, ranks: Ranks | None = None
    ) -> Policy:
        """Load the base model. `offloads`: keep it in CPU memory between steps; forced if the GPU is too small."""
        source = recipe.model.source
        version = Version(0, 0, bytes.fromhex(recipe.model.hash))
        module, notes = load_for_training(source, cache)
        # The suffix ROUNDED marks a model whose weights were rounded to nf4.
        quantises = device == "cuda" and source.endswith(ROUNDED) and find_spec("bitsandbytes") is not None
        base = map_state(prepare(source, cache, lambda _: None).weights)
        bases = base if recipe.needs_base else None
        untrained = base.keys() - dict(module.named_parameters()).keys()
        fixed = {} if lora_of(recipe) else {name: base[name] for name in untrained}
        count = ranks.count if ranks else 1
        if device == "cuda" and not lora_of(recipe):
            num_values = sum(value.numel() for value in module.parameters())
            offloads |= torch.cuda.mem_get_info()[0] < (BYTES_PER_PARAMETER + OPTIMISER_BYTES) * num_values / count
        home = "cpu" if offloads else device
        policy = cls(
            module,
            recipe.learner,
            version,
            lora=lora_of(recipe),
            bases=bases,
            device=device,
            home=home,
            ranks=ranks,
            quantises=quantises,
            fixed=fixed,
        )
        policy.notes += notes
        if recipe.model.images.max_pixels:
            policy.images = TrainerImages(recipe.model, cache, policy.compute, policy.work_device)
            # Images take a pass of their own to be shared, and several ranks must all run equally many.
            policy.shares_prompts &= policy.packs_sequences and count == 1
        return policy

    @property
    def device(self) -> torch.device:
        return next(iter(self._trained.values())).device

    @property
    def shapes(self) -> dict[str, torch.Size]:
        return {name: value.shape for name, value in self._trained.items()}

    @property
    def _num_trained(self) -> int:
        return sum(map(math.prod, self.shapes.values()))

    @property
    def trained(self) -> tuple[Tensor, ...]:
        return tuple(self._trained.values())

    @property
    def masters(self) -> dict[str, Tensor]:
        """Return copies of the float32 master weights."""
        return {name: self.ranks.keep_on_rank_zero(self.optimiser.master(name)) for name in self._trained}

    def follow(self, weights: Path, version: Version, *, keeps_optimiser: bool = False) -> None:
        """Set the master weights to a version's bf16 values and reset the optimiser. Changes nothing when it fails.

        `keeps_optimiser`: the master weights already lie near these values, and keep what rounding left out.
        With LoRA version 0 is the model itself, with new adapters.
        """
        if not self.adapters:
            self._check_fixed(weights)
            shapes = self.shapes | {name: value.shape for name, value in self.fixed.items()}
            for name, value in checked_tensors(weights, shapes, self.fixed):
                if name in self._trained:
                    copy_into(self._trained[name], value)
            self.optimiser = self.optimiser if keeps_optimiser else self._new_optimiser(version)
        else:
            pairs = read_adapters(self.adapters, weights) if version.step else None
            self.optimiser = self.optimiser if keeps_optimiser else self._new_optimiser(version)
            self._reset_adapters() if pairs is None else load_adapters(self.adapters, pairs)
            self.merge_adapters()
        self.optimiser.adopt_parameters()
        self.version = version

    def _check_fixed(self, weights: Path) -> None:
        """Raise BadRecord for a version that changes what training leaves alone: engines would run another model."""
        tensors = map_state(weights) if self.fixed else {}
        for name in tensors.keys() & self.fixed.keys():
            if exact_payload(name, tensors[name]).read() != exact_payload(name, self.fixed[name]).read():
                raise BadRecord(f"these weights change {name!r}, which training leaves alone")

    def restore(self, masters: Mapping[str, Tensor], moments: Moments, version: Version) -> None:
        """Set the master weights and the optimiser's moments, as a checkpoint has them."""
        for name in self._trained:
            self.optimiser.set_master(name, masters[name])
        self.optimiser.set_moments(moments)
        self.version = version
        self.merge_adapters()

    def usual_gradient_norm(self) -> float:
        """Return the root mean square of recent gradients' norms, from Adam's second moments; 0.0 when it is unknown.

        It is unknown in the first steps, and after so long without a gradient that Adam's eps outweighs the moments:
        clipping to a norm near 0 would keep them there permanently.
        """
        if self.optimiser.num_steps < MIN_REMEMBERED_STEPS:
            return 0.0
        norm = math.sqrt(self.optimiser.second_moment_sum())
        return norm if norm > EPS * math.sqrt(self._num_trained) else 0.0

    @contextlib.contextmanager
    def on_compute_device(self) -> Iterator[None]:
        """Move the trained weights to the compute device for the block. The optimiser's state stays where it is.

        Frozen weights follow at the first forward pass, and stay until `end_turn`.
        """
        try:
            if self.is_offloaded:
                self._move(self.work_device)
            yield
        except Exception as error:
            # The frames hold the activations, and through those the weights.
            traceback.clear_frames(error.__traceback__)
            raise
        finally:
            self.shards.release()
            if self.is_offloaded and not self._stays:
                self._move(self._home)

    def stay(self) -> None:
        """Leave the trained weights on the compute device until `leave`, for many small steps in a row.

        LoRA's base model, or else the optimiser's state, stays too where it fits. Call this while a gradient is alive, so
        that its memory counts as taken. Several ranks can't recover from a lack of memory, so they keep only the weights.
        """
        self._stays = True
        state_bytes = self.is_offloaded * OPTIMISER_BYTES * self._num_trained
        needed_bytes = state_bytes + (self._frozen.absent_base_bytes if self._frozen else 0)
        if not needed_bytes or self.ranks.count > 1 or free_bytes(self.work_device) < needed_bytes + SPARE_BYTES:
            return
        self._has_filled_device = True
        self.optimiser.move_to(self.work_device)
        if self._frozen is not None:
            self._frozen.place_bases(on_device=True)

    def keep_base_if_room(self) -> None:
        """Put LoRA's base model on a GPU that the policy never leaves, so that no merge has to upload it.

        Call this after a gradient. torch still holds that one's memory, so it counts as taken.
        """
        if self._keeps_base is not None or self._frozen is None or self.is_offloaded or self.ranks.count > 1:
            return
        has_room = (
            self.device.type != "cuda" or torch.cuda.mem_get_info()[0] >= self._frozen.absent_base_bytes + SPARE_BYTES
        )
        self._keeps_base = has_room and self._frozen.absent_base_bytes > 0
        self._frozen.place_bases(on_device=self._keeps_base)

    def make_room(self) -> bool:
        """Take off the compute device what only saves time there. Return whether there was anything."""
        had_extras = self._has_filled_device or bool(self._keeps_base)
        self._keeps_base = False
        if had_extras:
            self._remove_extras()
        return had_extras

    def _remove_extras(self) -> None:
        self._has_filled_device = False
        self.optimiser.move_to(self._home)
        if self._frozen is not None:
            self._frozen.place_bases(on_device=bool(self._keeps_base))

    def leave(self) -> None:
        """Undo `stay`."""
        if self._has_filled_device:
            self._remove_extras()
        if self._stays and self.is_offloaded:
            self._move(self._home)
        self._stays = False

    def end_turn(self) -> None:
        """Take the frozen weights off a shared GPU."""
        self.leave()
        if self.images is not None:
            self.images.leave_device()
        if self._frozen is not None:
            self._is_merge_due |= self.is_offloaded
            self._frozen.release()

    def _move(self, device: torch.device) -> None:
        (self._halves if self.adapters else self.module).to(device)
        self.shards.train(self._trained)

    def write_weights(self, path: Path, write: Callable[[Path, Sequence[Payload]], bytes] = write_payloads) -> bytes:
        """Write the version's file, with all weights or only the adapters, and return its state hash."""
        ranks = self.ranks

        def values() -> Iterator[Tensor]:
            for _, value in sorted(self._trained.items()):  # The file has its tensors in this order.
                with ranks.in_lockstep():
                    whole = ranks.whole(ranks.own(value), value.shape)
                yield whole

        def read(name: str) -> memoryview:
            return payload_of(name, next(remaining)).read()

        remaining = values()
        try:
            payloads = [Payload(name, shape, partial(read, name)) for name, shape in self.shapes.items()]
            payloads += [exact_payload(name, value) for name, value in self.fixed.items()]
            return write(path, payloads) if ranks.number == 0 else b""
        finally:
            if ranks.count > 1:  # The other processes wait for our part of each value, whatever becomes of the file.
                deque(remaining, maxlen=0)

    def micro_batches(self, rows: Rows, budget: int) -> list[Tensor]:
        """Split the live rows so that `completion_states` runs at most `budget` tokens at a time."""
        if self.shares_prompts and self.packs_sequences:
            return [picked for part in rows.by_images() for picked in part.packed_micro_batches(budget)]
        return [picked for part in rows.by_images() for picked in part.micro_batches(budget, self.shares_prompts)]

    @property
    def may_checkpoint(self) -> bool:
        """Whether `checkpointing` can save memory. On a CPU, a limit on micro-batches is usually one for speed."""
        is_on_gpu = self.work_device.type != "cpu"
        return is_on_gpu and can_checkpoint(self.module) and not self._learner.gradient_checkpointing

    @contextlib.contextmanager
    def checkpointing(self) -> Iterator[None]:
        """Use gradient checkpointing within the block, although the recipe does not ask for it."""
        shares_prompts = self.shares_prompts
        self.shares_prompts &= self.packs_sequences  # Checkpointed layers keep no KV cache.
        checkpoint_layers(self.module)
        try:
            yield
        finally:
            checkpoint_layers(self.module, is_on=False)
            self.shares_prompts = shares_prompts

    @contextlib.contextmanager
    def computing(self) -> Iterator[None]:
        """Within, the module computes in the recipe's precision, and returns the inputs of `head`."""
        self._merge_if_due()
        autocast = torch.autocast(self.device.type, torch.bfloat16) if self.compute == "bfloat16" else None
        with self.head.cut(), autocast or contextlib.nullcontext():
            yield

    def encode(self, images: Sequence[Hash]) -> EncodedImages | None:
        return self.images.encode(images) if images and self.images else None

    def completion_states(
        self,
        ids: Tensor,
        rows: Tensor,
        positions: Tensor,
        prefix: SharedPrefix | None = None,
        images: Sequence[Hash] = (),
    ) -> Tensor:
        """Return the inputs of `head` that predict the tokens at (rows[n], positions[n]) of ids [B, T].

        All rows have the same prompt if it has `images`. A `prefix` has run them already. The arguments may be on the host.
        """
        device = self.device
        encoded = None if prefix else self.encode(images)
        with self.computing():
            if self.shares_prompts and self.packs_sequences:
                if encoded:
                    first = ids[0].tolist()
                    prefix = SharedPrefix(
                        self.module, first[: encoded.end_in(first)], device, encoded, is_detached=False
                    )
                states = packed_states(self.module, ids, rows, positions, prefix)
            elif encoded:
                wanted = torch.arange(int(positions.min()) - 1, int(positions.max()))
                inputs = ids[:, : int(positions.max())].to(device)
                states, _ = forward_with_images(self.module, inputs, encoded, logits_to_keep=wanted.to(device))
                states = states[rows, positions - int(positions.min())]
            else:
                states = self._padded_states(ids.to(device), rows.to(device), positions.to(device))
        uses_tensor_cores = self.compute == "bfloat16" and self.head.layer is not None and has_tensor_cores(device.type)
        return states.bfloat16() if uses_tensor_cores else states

    def _padded_states(self, ids: Tensor, rows: Tensor, positions: Tensor) -> Tensor:
        """Rows are padded on the right, where causal attention never looks, so no attention mask is needed."""
        if self.shares_prompts:
            ids, rows = distinct_rows(ids, rows)
        first = int(positions.min())
        last = int(positions.max())
        if not self._takes_positions:
            return self.module(input_ids=ids[:, :last], use_cache=False).logits[rows, positions - 1]
        shared = distinct_prompts(ids[:, :last], first - 1) if self.shares_prompts else None
        cache = None
        zero = 0  # This zero will depend on the prompts' pass, so that FSDP gathers weights for its backward pass.
        begin = first - 1 if shared else 0
        if self.shares_prompts and any(self.ranks.all_gather(bool(shared))):  # All processes run equally many passes.
            cache, zero = run_prompts(self.module, *(shared or (ids[:1, :1], rows[:1] * 0)))
        past = cache_argument(self.module, cache) if shared else {}
        wanted = torch.arange(first - 1, last, device=ids.device) - begin
        states = self.module(input_ids=ids[:, begin:last], logits_to_keep=wanted, use_cache=bool(shared), **past).logits
        return (states + zero if self.ranks.count > 1 else states)[rows, positions - first]

    def zero_gradient(self) -> None:
        self.shards.zero_gradient()

    def take_gradient(self) -> Gradient:
        """Return the float32 gradient since `zero_gradient`, or this process's part of it, and keep none."""
        return self.shards.take_gradient()

    def gradient_norm(self, gradient: Gradient) -> float:
        """Return the norm of the whole gradient, of which each rank has a part."""
        return math.hypot(*self.ranks.all_gather(norm_of(gradient)))

    def gradient_l1(self, gradient: Gradient) -> float:
        """Like `gradient_norm`, for the sum of absolute values."""
        return sum(self.ranks.all_gather(norm_of(gradient, 1)))

    def apply(self, gradient: Gradient, learning_rate: float, factor: float = 1.0) -> None:
        """Make one optimiser step of the master weights, and round them. The gradient is scaled by `factor` in place."""
        torch._foreach_mul_(gradient, factor)  # pyright: ignore[reportPrivateImportUsage]
        rate = Rate(learning_rate, self.version.step)
        gradients = dict(zip(self._trained, gradient, strict=True))
        try:
            self.optimiser.step(gradients, rate)
            self.merge_adapters()
        except Exception as error:
            raise PartialStepError(f"an optimiser step failed half-way: {error}") from error

    def _reset_adapters(self) -> None:
        source = torch.Generator().manual_seed(0)
        for name, adapter in self.adapters.items():
            adapter.reset(source)
            for half, value in adapter.halves:
                self.optimiser.set_master(name + half, value.detach().clone())

    def merge_adapters(self) -> None:
        """Make the module run on the trained parameters, after these have changed.

        An offloaded policy does that only before its next forward pass, since each merge may have to upload the base model.
        """
        self.shards.release()
        self._is_merge_due = True
        if not self.is_offloaded:
            self._merge_if_due()

    def _merge_if_due(self) -> None:
        if self._frozen is None or not self._is_merge_due:
            return
        self._frozen.upload()
        for adapter in self.adapters.values():
            adapter.update()
        self._is_merge_due = False

    def reset_optimiser(self, **settings: object) -> None:
        """Begin with a new optimiser, for which `settings` replace those of the recipe's [learner]."""
        self.optimiser = self._new_optimiser(self.version, **settings)

    def _new_optimiser(self, version: Version, **settings: object) -> Optimiser:
        learner = self._learner.model_copy(update=settings)
        # With one seed for all versions, every restart would favour the same weights.
        arguments = self._trained, learner, self._home, version.step
        return SharedOptimiser(self.ranks, *arguments) if self.ranks.count > 1 else Optimiser(*arguments)
