"""The rules of `protocol` that hold for every trainer, whether it computes with torch or is simulated. No torch.

Invariants: groups reach a trainer only if it holds their step's parent and knows all their tokens. The sum of partial
gradients lasts for one shared step. Every failure that leaves the process usable becomes a reply.
"""

import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from p2prl.errors import LearnerError, P2prlError
from p2prl.records import Group, Hash, Version
from p2prl.runtime.failure import FailureKind, is_device_error, is_out_of_memory, kind_of
from p2prl.step_records import DeltaBase, StepInput
from p2prl.trainer import protocol

NO_MEMORY = (
    "the trainer's memory ran out; free some, or run with --role rollout. "
    "If no learner has enough, the recipe needs shorter prompts or completions"
)


class BadGroups(LearnerError):
    """Groups that the model can't be trained on; `ids` names them."""

    def __init__(self, ids: Sequence[bytes], vocab_size: int) -> None:
        names = ", ".join(group_id.hex() for group_id in ids)
        super().__init__(f"groups with token ids outside the model's vocabulary of {vocab_size}: {names}; refuse them")
        self.ids = tuple(ids)


class BadPartials(LearnerError):
    """Partial gradients that can't be used: `found` has their numbers in the step, each with the reason."""

    def __init__(self, found: dict[int, str]) -> None:
        super().__init__("; ".join(f"partial gradient {number}: {why}" for number, why in found.items()))
        self.found = found


class RequestServer(ABC):
    """Checks and dispatches one request at a time. A subclass does the computing."""

    fatal_errors: tuple[type[Exception], ...] = ()  # These end the process, and the daemon starts another.

    def __init__(self, vocab_size: int) -> None:
        self._vocab_size = vocab_size
        self._summed_ids: tuple[Hash, ...] = ()
        self._num_imitated = 0  # the steps of the warm start under way

    def handle(self, request: protocol.Request) -> protocol.Reply:
        """Serve a request, or raise an error that `reply_to` turns into a reply."""
        if not _continues_sum(request):
            self._summed_ids = ()
            self._clear_sum()
        if isinstance(request, protocol.OnGroups):
            self._validate(request.step if isinstance(request, protocol.Train | protocol.Audit) else request.unit)
        match request:
            case protocol.Follow(id, path, version, recovery_step, reference):
                self._num_imitated = 0
                self._set_reference(Path(reference) if reference else None)
                return protocol.Followed(id, version, tuple(self._load_version(Path(path), version, recovery_step)))
            case protocol.Train():
                if request.is_summed and request.step.group_ids != self._summed_ids:
                    raise LearnerError("the summed gradient is of other groups than the step")
                self._summed_ids = ()
                return self._train(request)
            case protocol.Imitate():
                self._validate_warm_start(request)
                reply = self._imitate(request)
                self._num_imitated = 0 if request.snapshot else request.number + 1
                return reply
            case protocol.Add(id, unit, _, max_norm):
                norm = self._add(unit, max_norm)
                if not unit.parts or norm <= max_norm:
                    self._summed_ids += unit.group_ids
                return protocol.Added(id, norm)
            case protocol.Compute(id, unit, path):
                self._compute(unit, Path(path))
                return protocol.Computed(id)
            case protocol.Check(id, unit, path, before):
                return self._check(id, unit, Path(path), before)
            case protocol.Audit(id, step, states):
                return self._audit(id, step, states)
            case protocol.Show():
                self._show(request)
                return protocol.Shown(request.id)
            case protocol.Checkpoint():
                return self.begin_checkpoint(request)()
            case protocol.EndTurn(id):
                self._end_turn()
                return protocol.TurnEnded(id)
            case _:
                raise LearnerError(f"the trainer can't be asked for {type(request).__name__} now")

    def _validate(self, step: StepInput) -> None:
        loaded = self.version
        if step.parent != loaded:
            raise LearnerError(f"the trainer holds {loaded}, not the step's parent {step.parent}; follow that first")
        pairs = zip(step.groups, step.group_ids, strict=True)
        if bad := [group_id for group, group_id in pairs if not is_in_vocabulary(group, self._vocab_size)]:
            raise BadGroups(bad, self._vocab_size)

    def _validate_warm_start(self, request: protocol.Imitate) -> None:
        if request.number != self._num_imitated or (not request.number and request.parent != self.version):
            raise LearnerError(f"the trainer is not at step {request.number} of a warm start from {request.parent}")
        tokens = (token for each in request.episodes for part in (each.prompt_ids, *each.parts) for token in part)
        if not all(0 <= token < self._vocab_size for token in tokens):
            raise LearnerError(f"a demonstration has token ids outside the model's vocabulary of {self._vocab_size}")

    def _show(self, request: protocol.Show) -> None:
        raise LearnerError("this trainer reads no images")

    @property
    @abstractmethod
    def version(self) -> Version:
        """The version whose weights are loaded."""

    @abstractmethod
    def begin_checkpoint(self, request: protocol.Checkpoint) -> Callable[[], protocol.Checkpointed]: ...
    @abstractmethod
    def _load_version(self, path: Path, version: Version, recovery_step: int) -> list[protocol.Note]: ...
    @abstractmethod
    def _set_reference(self, path: Path | None) -> None: ...
    @abstractmethod
    def _train(self, request: protocol.Train) -> protocol.Trained: ...
    @abstractmethod
    def _imitate(self, request: protocol.Imitate) -> protocol.Imitated: ...
    @abstractmethod
    def _add(self, unit: StepInput, max_norm: float) -> float: ...
    @abstractmethod
    def _clear_sum(self) -> None: ...
    @abstractmethod
    def _compute(self, unit: StepInput, path: Path) -> None: ...
    @abstractmethod
    def _check(self, number: int, unit: StepInput, path: Path, before: DeltaBase | None) -> protocol.Checked: ...
    @abstractmethod
    def _audit(self, number: int, step: StepInput, states: Sequence[DeltaBase]) -> protocol.Audited: ...
    @abstractmethod
    def _end_turn(self) -> None: ...


def is_in_vocabulary(group: Group, vocab_size: int) -> bool:
    completions = (trajectory.completion.token_ids for trajectory in group.trajectories)
    return all(0 <= token < vocab_size for tokens in (group.prompt_ids, *completions) for token in tokens)


def _continues_sum(request: protocol.Request) -> bool:
    """Whether a request may belong to the shared step under way. Any other frees the sum of one that was given up."""
    match request:
        case protocol.Add():
            return not request.is_first
        case protocol.Train():
            return request.is_summed
    return not isinstance(request, protocol.Follow | protocol.Audit | protocol.EndTurn)


def reply_to(server: RequestServer, request: protocol.Request) -> protocol.Reply:
    """Handle a request; a failure is a reply too."""
    return _reply_or_failure(server, request, partial(server.handle, request))


def checkpoint_in_background(
    server: RequestServer, request: protocol.Checkpoint, send: Callable[[protocol.Reply], None]
) -> None:
    """Begin a checkpoint, and `send` its reply from a thread. The trainer serves further requests meanwhile."""
    write = server.begin_checkpoint(request)
    threading.Thread(
        target=lambda: send(_reply_or_failure(server, request, write)), name="checkpoint", daemon=True
    ).start()


def _reply_or_failure(
    server: RequestServer, request: protocol.Request, handle: Callable[[], protocol.Reply]
) -> protocol.Reply:
    number = getattr(request, "id", -1)
    try:
        return handle()
    except BadGroups as error:
        return protocol.UntrainableBatch(number, str(error), error.ids)
    except BadPartials as error:
        return protocol.BadPartials(number, error.found)
    except server.fatal_errors:
        raise
    except Exception as error:  # No batch may end the process.
        if is_device_error(error) and not isinstance(request, protocol.Checkpoint):  # A checkpoint has its own thread.
            raise  # This is no fault of the batch, and only a new process can use the GPU again.
        message = f"{type(error).__name__}: {error}"
        if is_out_of_memory(error):
            return protocol.Failed(number, NO_MEMORY, FailureKind.OUT_OF_MEMORY)
        if isinstance(request, protocol.OnGroups) and not isinstance(error, (P2prlError, OSError)):
            return protocol.UntrainableBatch(number, message)
        return protocol.Failed(number, message, kind_of(error))
