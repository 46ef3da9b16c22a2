"""Store the images of a founder's rows, and fit a recipe's model to them."""

import asyncio
import os
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial, reduce
from hashlib import sha256
from operator import getitem
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from blake3 import blake3
from tomlkit import TOMLDocument

from p2prl.data.gallery import Gallery, ImageRules, read_image
from p2prl.data.image_file import ImageFiles, file_name
from p2prl.environments.client import EnvironmentClient
from p2prl.environments.isolation.image_decoder import confined_decoder
from p2prl.errors import ConfigError
from p2prl.models import hub
from p2prl.models.images.families import family_of, image_settings, processor_template
from p2prl.models.images.marks import NAME_DIGITS, marks_in
from p2prl.models.load import ROUNDED, model_folder, original_files, parse_source, source_folder
from p2prl.operations.document import recipe_of, set_values
from p2prl.operations.inputs.data_source import DataSource, recall, remember
from p2prl.operations.reporter import Reporter
from p2prl.recipe import Recipe
from p2prl.records import Pixels
from p2prl.runtime.paths import Home
from p2prl.runtime.text import counted


def rules_of_model(home: Home, source: str, max_pixels: int = 0, script_folder: Path | None = None) -> ImageRules:
    """Return the rules for a new recipe. `max_pixels` is the user's choice, if any."""
    return ImageRules(partial(_limit, home, source, max_pixels), script_folder)


def _limit(home: Home, source: str, max_pixels: int) -> int:
    """This needs only the model's config, so a model that can't see is refused before its download."""
    folder = None
    with suppress(ConfigError):  # The source may name no commit yet.
        folder = model_folder(source, home.models)
    if not (folder and folder.is_dir()):
        kind, _, target = source.removesuffix(ROUNDED).partition(":")
        if kind == "hf":
            folder = hub.fetch_config(target).parent
        else:
            folder = source_folder(source, home.models) if parse_source(source)[0] == "folder" else None
    family = family_of(folder)
    return max_pixels or family.max_pixels


def rules_of_run(home: Home, recipe: Recipe) -> ImageRules:
    """Return the rules for more data of a recipe whose model is settled."""

    def limit() -> int:
        if not recipe.model.images.max_pixels:
            raise ConfigError("this recipe is for text alone; write a new one for images with `p2prl recipe new`")
        return recipe.model.images.max_pixels

    return ImageRules(limit, earlier=ImageFiles(recipe.image_files, home.data_folders(recipe.swarm_id)))


@contextmanager
def open_gallery(home: Home, rules: ImageRules) -> Iterator[Gallery]:
    home.datasets.mkdir(mode=0o700, parents=True, exist_ok=True)
    with TemporaryDirectory(dir=home.datasets, prefix=".") as scratch, confined_decoder() as normalise:
        yield Gallery(rules, normalise, Path(scratch))


def keep_images(home: Home, gallery: Gallery, lines: Iterable[bytes], reporter: Reporter) -> dict[str, Any]:
    """Store the images that the lines of a converted file name. Returns the keys by which a recipe names their file."""
    hashes = {mark.hash for line in (lines if gallery.is_used else ()) for mark in marks_in(line.decode())}
    if not hashes:
        return {}
    with TemporaryDirectory(dir=home.datasets, prefix=".") as folder:
        gallery.write(staged := Path(folder) / "images", hashes)
        digest = blake3().update_mmap(staged).hexdigest()
        num_bytes = staged.stat().st_size
        os.replace(staged, home.datasets / file_name(digest))
    remember(home, file_name(digest), DataSource(train=gallery.originals))
    scaled = f"; {gallery.num_scaled:,} are scaled down to {gallery.max_pixels:,} pixels (model.images.max_pixels)"
    reporter.note(
        f"{counted(len(hashes), 'image')} in {num_bytes / 1e6:,.1f} MB{scaled if gallery.num_scaled else ''}."
    )
    return {"image_file": digest, "image_bytes": num_bytes}


def read_pixels(home: Home, recipe: Recipe, files: Iterable[Path]) -> tuple[Pixels, ...]:
    """Return the user's images as the recipe's model gets them. Raises ConfigError."""
    images = []
    with confined_decoder(gives_rgb=True) as normalise:
        for path in files:
            max_pixels = rules_of_run(home, recipe).max_pixels()
            try:
                rgb, width, height, _ = normalise(read_image(path), max_pixels)
            except ConfigError as error:
                raise ConfigError(f"the image {path} {error}") from None
            images.append(Pixels(sha256(b"%d %d %b" % (width, height, rgb)).digest(), width, height, rgb))
    return tuple(images)


async def write_pictures(environment: EnvironmentClient, hashes: Iterable[bytes], folder: Path) -> list[Path]:
    """Write stored images as PNG files, under the names that prompts show. Raises ConfigError."""
    paths = [folder / f"{digest.hex()[:NAME_DIGITS]}.png" for digest in hashes]
    for path in paths:
        content = await environment.picture(path.stem)
        try:
            await asyncio.to_thread(folder.mkdir, parents=True, exist_ok=True)
            await asyncio.to_thread(path.write_bytes, content)
        except OSError as error:
            raise ConfigError(f"can't write {path}: {error.strerror}. Choose another folder") from None
    return paths


def originals_of(home: Home, recipe: Recipe) -> list[str]:
    """Return `Gallery.originals` for each of a recipe's image files."""
    return [known.train if (known := recall(home, file_name(digest))) else digest for digest in recipe.image_files]


def set_images(home: Home, document: TOMLDocument, user_keys: Collection[str], *, is_new_model: bool) -> None:
    """Write `model.images` if the document's data has images, and remove it otherwise. The model must be prepared."""
    recipe = recipe_of(document, "the new recipe")
    model = recipe.model
    values: Any = document
    given = {key: reduce(getitem, key.split("."), values) for key in user_keys if key.startswith("model.images.")}
    if not recipe.image_files:
        if given:
            raise ConfigError(f"{next(iter(given))} would have no effect, since the data has no images. Leave it out")
        values["model"].pop("images", None)
        return
    if recipe.tools.agent:
        raise ConfigError("an agent writes its own prompts, which can't have images. Leave out --agent, or the images")
    if model.images.image_processor and not is_new_model and not given:
        return
    folder = None if model.source.startswith("builtin:") else model_folder(model.source, home.models)
    originals = original_files(model.source, home.models)
    try:
        settings = image_settings(folder, originals, model.images.max_pixels)
    except ConfigError as error:
        raise ConfigError(f"the data has images, but {error}") from None
    values["model"]["images"] = settings
    set_values(document, given)
    if not model.chat_template and (template := processor_template(originals)):
        set_values(document, {"model.chat_template": template})
