import pytest
import torch

from benchmarks.gpu.gpu_assumptions import tiny_model
from p2prl.models.attention import keep_attention_fused


@pytest.mark.parametrize(
    ("is_cuda", "dtype", "has_bfloat16", "groups"),
    [
        (True, torch.float32, True, False),
        (True, torch.bfloat16, False, False),
        (True, torch.bfloat16, True, True),
        (False, torch.float32, False, True),
    ],
)
def test_grouped_attention_is_asked_only_of_a_fused_kernel(monkeypatch, is_cuda, dtype, has_bfloat16, groups) -> None:
    keep_attention_fused()
    module = tiny_model().to(dtype)
    ids = torch.arange(8)[None]
    wanted = module(ids).logits
    attend = torch.nn.functional.scaled_dot_product_attention
    asked = []

    def noting(*tensors, **options):
        asked.append(options.get("enable_gqa", False))
        return attend(*tensors, **options)

    monkeypatch.setattr(torch.nn.functional, "scaled_dot_product_attention", noting)
    monkeypatch.setattr(torch.Tensor, "is_cuda", is_cuda, raising=False)
    monkeypatch.setattr(torch.cuda, "is_bf16_supported", lambda including_emulation: has_bfloat16)
    torch.testing.assert_close(module(ids).logits, wanted)
    assert asked == [groups]


def test_attention_avoids_the_kernel_that_plans_each_new_length() -> None:
    keep_attention_fused()
    assert not torch.backends.cuda.cudnn_sdp_enabled()
