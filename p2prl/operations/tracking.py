"""Decide what an experiment tracker gets of a run: the numbers of its curves, each once and at its own step.

Scores arrive after later steps, and a run that goes back trains steps again. So the tracker's last step does not tell what it
lacks, and a ledger has the scores and the times of the steps that were sent.
"""

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import msgspec

from p2prl.errors import StoreError
from p2prl.evaluation import curves
from p2prl.node.stored_versions import StoredVersions
from p2prl.runtime.paths import replace_file
from p2prl.telemetry.status import finite

TIME = "train/at"
Values = Mapping[str, float]


def tracked_rows(versions: StoredVersions) -> curves.Rows:
    """Return the run's curves and its manifests' other metrics, prefixed with `train/` or `eval/`."""
    parts: list[curves.Rows] = []
    for manifest in versions.whole_run_history():
        metrics = finite(manifest.metrics)
        scores = {name: metrics.pop(name) for name in list(metrics) if name.startswith("eval_")}
        parts.append({manifest.version.step: metrics | {"groups": float(len(manifest.group_ids))}})
        if scored := [step for step, values in curves.rows_of(manifest).items() if "eval_reward" in values]:
            parts.append({scored[0]: scores})
    rows = curves.merged([*parts, versions.curves()])
    return {step: {_tag(name): value for name, value in values.items()} for step, values in rows.items()}


def _tag(name: str) -> str:
    return f"eval/{name.removeprefix('eval_')}" if name.startswith("eval_") else f"train/{name}"


class Ledger:
    """What a tracker has got. `last_step` is the tracker's own account, and later steps have not arrived there."""

    def __init__(self, file: Path, last_step: int) -> None:
        self._file = file
        self._last_step = last_step
        self._sent: dict[int, dict[str, float]] = {}
        with suppress(OSError, msgspec.DecodeError):
            saved = msgspec.msgpack.decode(file.read_bytes(), type=dict[int, dict[str, float]])
            self._sent = {step: marks for step, marks in saved.items() if step <= last_step}

    def unsent(self, step: int, values: Values) -> dict[str, float]:
        marks = _marks(values)
        assumed = {TIME: marks.get(TIME)} if step <= self._last_step else {}  # where the ledger is lost
        sent = self._sent.get(step, assumed)
        return {tag: value for tag, value in values.items() if sent.get(_key(tag)) != marks.get(_key(tag))}

    def note(self, step: int, values: Values) -> None:
        self._sent[step] = _marks(values)

    def save(self) -> None:
        with suppress(StoreError):  # at worst, scores are sent twice
            replace_file(self._file, msgspec.msgpack.encode(self._sent))


def _key(tag: str) -> str:
    """A step's training metrics change only if it is trained again, and then its time does too."""
    return tag if tag.startswith("eval/") else TIME


def _marks(values: Values) -> dict[str, float]:
    return {tag: value for tag, value in values.items() if tag == _key(tag)}
