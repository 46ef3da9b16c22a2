"""Show a recipe's first prompt as its model will see it, and name the prompts that are too long for that model."""

import asyncio
from typing import TYPE_CHECKING

from p2prl.cli.render import echo
from p2prl.errors import ConfigError, P2prlError
from p2prl.runtime.text import escape

if TYPE_CHECKING:
    from p2prl.environments.messages import Preview
    from p2prl.recipe import Recipe
    from p2prl.runtime.paths import Home

MAX_SHOWN_CHARACTERS = 2000


def read_preview(recipe: "Recipe", home: "Home") -> "Preview":
    """Get the preview from a new environment process. Raises ConfigError where the model can't read the prompts."""
    from p2prl.environments.client import EnvironmentClient
    from p2prl.models.shape import find_shape
    from p2prl.runtime.children import open_log

    async def ask(environment: EnvironmentClient) -> "Preview":
        try:
            return await environment.preview(context, recipe.max_completion_tokens)
        except P2prlError as error:
            raise ConfigError(f"the model can't read the prompts of this environment: {error}") from error
        finally:
            await environment.stop()

    home.create()
    context = find_shape(recipe.model.source, home.models).max_positions
    with open_log(home) as log:
        return asyncio.run(ask(EnvironmentClient(recipe, home, log)))


def show_preview(preview: "Preview") -> None:
    from p2prl.environments.display import cut_middle

    for title, text in (
        ("The first prompt, as the model sees it", preview.prompt),
        ("Its reference", preview.reference),
    ):
        if text:
            lines = escape(cut_middle(text, MAX_SHOWN_CHARACTERS), keep="\n").splitlines()
            echo("\n".join([f"{title}:", *(f"    {line}" for line in lines)]))
    for warning in preview.too_long:
        echo(f"! {escape(warning)}")
