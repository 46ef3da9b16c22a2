"""The trainer's image tower, and the pixels of the request under way.

The tower is a model of its own, so that nothing trains, shards or adapts it.
"""

from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import torch

from p2prl.errors import LearnerError
from p2prl.models.architecture import text_layers
from p2prl.models.images.processor import ImageProcessor
from p2prl.models.images.tower import EncodedImages, ImageTower
from p2prl.models.load import load_mapped, model_folder
from p2prl.recipe.sections import ModelSection
from p2prl.records import Hash, Pixels


class TrainerImages:
    def __init__(self, model: ModelSection, cache: Path, compute: str, device: torch.device) -> None:
        module: Any = load_mapped(model.source, cache)
        for layer in text_layers(module):
            for name, _ in list(layer.named_parameters(recurse=False)):
                setattr(layer, name, None)
        for weight in module.parameters():
            weight.data = weight.data.to(getattr(torch, compute))
        self._tower = ImageTower(module, ImageProcessor(model_folder(model.source, cache), model.image_settings))
        self._device = device
        self._pixels: dict[Hash, Pixels] = {}

    def show(self, images: Iterable[Pixels], *, forgets: bool = False) -> None:
        """Add images that rows may name. `forgets`: drop the earlier ones."""
        self._pixels = ({} if forgets else self._pixels) | {image.hash: image for image in images}

    def encode(self, hashes: Sequence[Hash]) -> EncodedImages:
        if not self._pixels.keys() >= set(hashes):
            raise LearnerError("the trainer was not given the images of a prompt; restart the node")
        self._tower.module.to(self._device)
        return self._tower.encode([self._pixels[name] for name in hashes])

    def leave_device(self) -> None:
        self._tower.module.cpu()
