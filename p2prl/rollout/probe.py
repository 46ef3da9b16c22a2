"""Compare an engine's log-probs with those of plain transformers on a few tokens, in the engine process.

An engine that generates from wrong weights raises no error, and the learner would train on its rollouts. So the engine
samples a few completions in its usual way, and `models.reference` scores them.

A node probes its engine after the first version has loaded, and again after the first weight update.
"""

import gc
from array import array
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from p2prl.errors import EngineError
from p2prl.models.images.processor import ImageProcessor
from p2prl.models.load import ModelFiles
from p2prl.models.reference import NUM_NEW_TOKENS, PlainModel, probe_image, probe_prompts
from p2prl.records import Completion, Sampling
from p2prl.rollout.engine import Engine
from p2prl.rollout.messages import Probe, Probed, Setup
from p2prl.runtime.children import NO_MEMORY
from p2prl.runtime.failure import ChildFailed, kind_of

NUM_COMPLETIONS = 2  # Several completions of each prompt exercise prefix sharing and forking.
# The mean difference of log-probs that rounding explains, by the engine's precision. SmolLM2-135M, whose size
# makes it sensitive, shows 3e-6, .02, .04 and .6.
TOLERANCES = {"float32": 0.01, "bfloat16": 0.2, "int8": 0.3, "nf4": 2.0}


class Prober:
    def __init__(self, setup: Setup, files: ModelFiles, precision: str, context: int) -> None:
        assert files.folder is not None, "the built-in policy is not probed"
        self._files = files
        self._lora = setup.lora
        self._tolerance = TOLERANCES.get(precision, TOLERANCES["bfloat16"])
        # Temperature 1, without top-p and top-k.
        self.sampling = Sampling(1.0, 1.0, 0, min(NUM_NEW_TOKENS, context // 2), setup.stop)
        self.prompts = [prompt[: context - self.sampling.max_new_tokens] for prompt in probe_prompts(files.folder)]
        self._processor = ImageProcessor(files.folder, setup.images) if setup.images else None
        self.image_argument: dict[str, Any] = {}  # as in `Generate`
        if self._processor:
            prompt, self._image = probe_image(self._processor, self.prompts[0])
            self.image_argument = {"images": [*([] for _ in self.prompts), [self._image]]}
            self.prompts.append(prompt)

    def gap(self, request: Probe, completions: Sequence[Sequence[Completion]]) -> float:
        """Return the mean difference from the reference's log-probs. Raises EngineError if rounding can't explain it."""
        reference = PlainModel(self._files, Path(request.path), self._lora if request.version.step else None)
        rows = [(prompt, each) for prompt, group in zip(self.prompts, completions, strict=True) for each in group]
        with_image = rows[-NUM_COMPLETIONS:] if self._processor else []
        rows = rows[: len(rows) - len(with_image)]
        wanted = reference.all_logprobs([(prompt, completion.token_ids) for prompt, completion in rows]).tolist()
        sampled = array("f", b"".join(completion.logprobs for _, completion in rows))
        gaps = [abs(got - want) for got, want in zip(sampled, wanted, strict=True)]
        gap = sum(gaps) / len(gaps)
        if self._processor:  # This has a mean of its own, so that the text can't hide a fault.
            prompt, completion = with_image[0]
            wanted = reference.image_logprobs(self._processor, self._image, prompt, completion.token_ids)
            gap = max(
                gap, float((wanted - wanted.new_tensor(array("f", completion.logprobs))[: len(wanted)]).abs().mean())
            )
        del reference
        gc.collect()  # The reference is part of a cycle, and keeps the weights file mapped.
        if not gap <= self._tolerance:
            raise EngineError(f"its log-probs differ from plain transformers by {gap:.2g} in the mean")
        return gap

    def run(self, engine: Engine, request: Probe) -> Probed:
        """Probe an engine, which keeps the fastest set of optimisations that passes. Raises EngineError if none does."""
        faults: list[ChildFailed] = []
        # An engine of another package need not inherit from `Engine`.
        for switched_off in getattr(engine, "configurations", lambda: [""])():
            try:
                sampled = engine.generate(self.prompts, NUM_COMPLETIONS, self.sampling, seed=0, **self.image_argument)
                gap = self.gap(request, sampled.completions)
            except Exception as error:  # noqa: BLE001  # model code raises errors of every kind
                text = str(error) if isinstance(error, EngineError) else f"{type(error).__name__}: {error}"
                # The error itself is not kept, since its traceback holds the activations.
                faults.append(ChildFailed(NO_MEMORY if isinstance(error, MemoryError) else text, kind_of(error)))
                continue
            getattr(engine, "keep_configuration", lambda: None)()
            if not faults:
                return Probed(request.id, gap)
            return Probed(request.id, gap, f"{switched_off} switched off: {str(faults[0])[:200]}", faults[0].kind)
        raise EngineError(str(faults[-1])[:400]) from faults[-1]
