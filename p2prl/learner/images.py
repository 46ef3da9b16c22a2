"""Hands a trainer the images that its next request needs. Each node looks them up itself, so audits use the true ones."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable

from msgspec.structs import replace

from p2prl.core.ports import EnvironmentPort
from p2prl.recipe import Recipe
from p2prl.records import Hash
from p2prl.step_records import StepInput
from p2prl.trainer import protocol

Make = Callable[[int], protocol.Request]  # builds a request from its id
Request = Callable[[Make], Awaitable[protocol.Reply]]


def with_images(request: Request, environment: EnvironmentPort, recipe: Recipe) -> Request:
    """Return a function like `request` that first shows the trainer the images of the groups or demonstrations."""
    if not recipe.model.images.max_pixels:
        return request
    lock = asyncio.Lock()  # The trainer keeps only the images that it was shown last.

    async def show(hashes: Iterable[Hash]) -> None:
        distinct = [*dict.fromkeys(hashes)]
        size = recipe.model.images.per_message
        for first in range(0, len(distinct), size):
            pixels = await environment.pixels(distinct[first : first + size])
            await request(lambda number, pixels=pixels, first=first: protocol.Show(number, pixels, is_first=not first))

    async def named(step: StepInput) -> StepInput:
        prompts = await environment.prompts(sorted({group.prompt_index for group in (*step.groups, *step.fresh)}))
        await show(name for prompt in prompts for name in prompt.images)
        return replace(step, images={prompt.index: prompt.images for prompt in prompts})

    async def request_with_images(make: Make) -> protocol.Reply:
        made = make(0)
        if not _runs_model(made):
            return await request(make)
        async with lock:
            match made:
                case protocol.Imitate():
                    await show(name for episode in made.episodes for name in episode.images)
                case protocol.Train() | protocol.Audit():
                    made = replace(made, step=await named(made.step))
                case protocol.Add() | protocol.Compute() | protocol.Check():
                    made = replace(made, unit=await named(made.unit))
            return await request(lambda number: replace(made, id=number))

    return request_with_images


def _runs_model(request: protocol.Request) -> bool:
    match request:
        case protocol.Add():
            return not request.unit.parts
        case protocol.Train():
            return not (request.is_summed and request.step.on_policy_ess)
    return isinstance(request, protocol.OnGroups | protocol.Imitate)
