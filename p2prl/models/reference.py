"""The model as plain transformers runs it, to check engines and the trainer against.

The reference makes one float32 pass without a cache or an attention mask. Its weights stay in the memory-mapped file and
are upcast piece by piece, so such a check (a probe) of a large model needs little memory beside the engine's.
"""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.utils.parametrize import register_parametrization

from p2prl.models.architecture import read_config, stored_buffers, without_weights
from p2prl.models.chat.tokenizer import FolderTokenizer
from p2prl.models.images.processor import ImageProcessor, as_picture
from p2prl.models.load import ModelFiles
from p2prl.models.lora import find_targets, merge, read_pairs
from p2prl.models.lora_rule import Lora
from p2prl.models.tensor_cores import tiled_linear
from p2prl.models.tensors import map_state
from p2prl.records import Pixels

PROMPT_LENGTHS = (24, 19)  # unequal, so that a batch is padded; long enough for the trainer to share a prompt
NUM_NEW_TOKENS = 8
Row = tuple[Sequence[int], Sequence[int]]  # a prompt and its completion
_TEXTS = (
    "The river rose during the night, and by morning the lower fields were under water. The farmer counted his sheep",
    "To find the area of a circle, multiply the square of its radius by pi. So a circle with a radius of 3 has an area",
)


def probe_prompts(folder: Path) -> list[list[int]]:
    """Return the prompts of a probe. They are ordinary text, since rounding errors are much larger on random tokens."""
    tokenizer = FolderTokenizer(folder)
    prompts = []
    for text, length in zip(_TEXTS, PROMPT_LENGTHS, strict=True):
        try:
            ids = tokenizer.encode_text(text)
        except Exception:  # noqa: BLE001  # what tokenizers raises for a vocabulary without these letters
            ids = []
        prompts.append([*ids, *(index % 8 for index in range(length))][:length])  # padded with low ids if too short
    return prompts


def probe_image(processor: ImageProcessor, text: Sequence[int]) -> tuple[list[int], Pixels]:
    """Return a prompt that has an image before this text, and the image: gradients of colour, wider than high."""
    width, height = 96, 64
    rgb = bytes(value for y in range(height) for x in range(width) for value in (2 * x, 4 * y, 255 * (x > y)))
    image = Pixels(hash=bytes(32), width=width, height=height, rgb=rgb)
    return [*processor.process([as_picture(image)], "np")["input_ids"][0].tolist(), *text], image


class PlainModel:
    def __init__(self, files: ModelFiles, weights: Path | None = None, lora: Lora | None = None) -> None:
        """`weights`: a version's weights file, default version 0. With `lora` that file holds adapters."""
        assert files.folder is not None, "the built-in policy is not probed"
        config = read_config(files.folder, f"the model in {files.folder}")
        self._module: Any = without_weights(config, torch.float32)
        state = map_state(weights if weights and not lora else files.weights)
        for name, buffer in stored_buffers(self._module).items():
            buffer.copy_(state[name])
        reads: dict[str, Callable[[], Tensor]] = {name: tensor.detach for name, tensor in state.items()}
        if weights and lora:
            targets = find_targets(self._module, lora.targets)
            for name, pair in read_pairs(weights, targets, lora.rank).items():
                arguments = (state[name], pair, lora, targets[name].transposed)
                reads[name] = lambda arguments=arguments: merge(*arguments)
        names = {id(parameter): name for name, parameter in self._module.named_parameters()}
        head = self._module.get_output_embeddings()
        for layer in list(self._module.modules()):
            is_table = layer is head or isinstance(layer, nn.Embedding)
            for key, parameter in list(layer.named_parameters(recurse=False)):
                setattr(layer, key, nn.Parameter(torch.empty(0), requires_grad=False))
                register_parametrization(layer, key, _UpcastOnRead(reads[names[id(parameter)]], is_table), unsafe=True)

    @torch.no_grad()
    def logprobs(self, prompt: Sequence[int], completion: Sequence[int]) -> Tensor:
        """Return the log-prob of each token of the completion, at temperature 1."""
        return completion_logprobs(self._module, prompt, completion)

    @torch.no_grad()
    def all_logprobs(self, rows: Sequence[Row]) -> Tensor:
        """Do the same for several rows in one pass, which reads and merges each weight once."""
        return _logprobs(self._module, rows)

    @torch.no_grad()
    def image_logprobs(
        self, processor: ImageProcessor, image: Pixels, prompt: Sequence[int], completion: Sequence[int]
    ) -> Tensor:
        """Like `logprobs`, for the result of `probe_image`. They end at a sampled image token, which it can't read."""
        token_id = self._module.config.image_token_id
        completion = completion[: [*completion, token_id].index(token_id) + 1]
        ids = torch.tensor([[*prompt, *completion[:-1]]])
        inputs = dict(processor.process([as_picture(image)], "pt"), input_ids=ids, attention_mask=None)
        if processor.family.token_types:
            inputs[processor.family.token_types] = (ids == token_id).long()
        logits = self._module(**inputs, use_cache=False, logits_to_keep=len(completion)).logits[0]
        return logits.log_softmax(-1).gather(1, torch.tensor(completion)[:, None])[:, 0]


def completion_logprobs(module: Any, prompt: Sequence[int], completion: Sequence[int]) -> Tensor:
    """Return the log-probs [T] of a completion from one pass of any causal language model on the CPU."""
    return _logprobs(module, [(prompt, completion)])


def _logprobs(module: Any, rows: Sequence[Row]) -> Tensor:
    """Return the completions' log-probs, concatenated. Rows are filled up at their ends, which no earlier token sees."""
    texts = [[*prompt, *completion] for prompt, completion in rows]
    length = max(map(len, texts))
    ids = torch.tensor([text + text[-1:] * (length - len(text)) for text in texts])
    logprobs = []
    for logits, (prompt, completion) in zip(module(input_ids=ids, use_cache=False).logits, rows, strict=True):
        predicting = logits[len(prompt) - 1 :][: len(completion)]
        logprobs.append(predicting.float().log_softmax(-1).gather(1, torch.tensor(completion)[:, None])[:, 0])
    return torch.cat(logprobs)


class _UpcastOnRead(nn.Module):
    """A parametrization that reads a weight and upcasts it to float32 on each use."""

    def __init__(self, read: Callable[[], Tensor], is_table: bool) -> None:
        super().__init__()
        self._read = read
        self._is_table = is_table

    def forward(self, _placeholder: Tensor) -> Tensor | _Table:
        weight = self._read()
        return _Table(weight) if self._is_table and weight.ndim == 2 else weight.float()


class _Table:
    """Stands for the float32 copy of a matrix with a row for each token, which may take gigabytes.

    A lookup converts only its rows, and a linear layer one tile at a time. Any other function gets the whole copy.
    """

    dtype = torch.float32

    def __init__(self, weight: Tensor) -> None:
        self._weight = weight
        self.device = weight.device
        self.shape = weight.shape

    def __getitem__(self, index: Any) -> Tensor:
        return self._weight[index].float()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._weight.float(), name)

    @classmethod
    def __torch_function__(cls, function: Any, _types: Any, args: Any, kwargs: Any = None) -> Any:
        if function is nn.functional.embedding and kwargs["max_norm"] is None:
            return args[1][args[0]]
        if function is nn.functional.linear and not kwargs:
            return tiled_linear(args[0], args[1]._weight, *args[2:])
        return function(*(each[:] if isinstance(each, cls) else each for each in args), **(kwargs or {}))
