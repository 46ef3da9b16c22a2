"""A real vLLM on the CPU reads images as plain transformers does, before and after a weight update."""

from array import array
from importlib.util import find_spec

import pytest
import torch

from p2prl.errors import P2prlError
from p2prl.models.load import load_module, load_tokenizer, prepare
from p2prl.models.tensors import write_state
from p2prl.records import Sampling, Version
from p2prl.rollout import messages
from p2prl.runtime.children import Child
from tests import vision

pytestmark = [pytest.mark.long, pytest.mark.needs("vllm"), pytest.mark.timeout(900)]
IMAGES = ([vision.noise(0)], [vision.noise(1)], [vision.noise(0), vision.noise(2, 30, 70)], [])
PATIENCE_S = 600.0


@pytest.mark.parametrize("name", vision.CASES)
async def test_log_probs_with_images_are_those_of_transformers_over_a_weight_update(name, tmp_path):
    if name not in ("idefics3", "gemma3") and not find_spec("torchvision"):
        pytest.skip("vLLM needs torchvision for this family")
    cache = tmp_path / "cache"
    model = vision.recipe_of(vision.write(name, tmp_path / "model"), cache).model
    files = prepare(model.source, cache, lambda _: None)
    tokenizer = load_tokenizer(model.source, cache, model.tokenizer_options)
    prompts = tuple(tuple(tokenizer.encode_prompt(vision.question(images))) for images in IMAGES)
    hashes = tuple(tuple(image.hash for image in images) for images in IMAGES)
    pixels = tuple({image for images in IMAGES for image in images})
    setup = messages.Setup(
        model.source, str(cache), (1,), 0, engine="vllm", dtype="float32", group_size=4, max_new_tokens=8,
        max_batch_tokens=8192, images=model.image_settings, dictated=True,
    )  # fmt: skip
    plain = load_module(model.source, cache, torch.float32).requires_grad_(False)
    child = Child("p2prl.rollout.engine_process", (), messages.Reply, environ={"OMP_NUM_THREADS": "1"}, patience_s=30.0)

    async def check(path, version):
        await child.request(lambda number: messages.Load(number, str(path), version), timeout_s=PATIENCE_S)
        probed = await child.request(lambda number: messages.Probe(number, str(path), version), timeout_s=PATIENCE_S)
        assert probed.gap < 0.01
        given = (version, prompts, 2, Sampling(1.0, 1.0, 0, 8), 0, (), hashes, pixels)
        generated = await child.request(lambda number: messages.Generate(number, *given), timeout_s=PATIENCE_S)
        for images, completions in zip(IMAGES, generated.completions, strict=True):
            inputs = vision.plain_inputs(tokenizer.images.processor, images)
            for completion in completions:
                expected = vision.plain_logprobs(plain, inputs, completion.token_ids)
                assert list(array("f", completion.logprobs)) == pytest.approx(
                    expected.tolist(), abs=0.05
                )  # torchvision resizes a little differently

    if name == "gemma3":
        with pytest.raises(P2prlError, match="lacks the attention"):
            await child.start(setup, timeout_s=PATIENCE_S)
        return
    try:
        await child.start(setup, timeout_s=PATIENCE_S)
        await check(files.weights, Version(0, 0, files.hash))
        for weight in plain.get_decoder().parameters():
            weight.copy_((weight + torch.randn_like(weight) / 20).bfloat16())
        await check(tmp_path / "next", Version(1, 1, write_state(plain, tmp_path / "next")))
    finally:
        await child.stop()
