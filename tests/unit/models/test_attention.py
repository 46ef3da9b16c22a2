import pytest
import torch

from p2prl.models.attention import keep_attention_fused
from p2prl.models.packed_attention import AttentionLayer, attend
from tests.gpu.test_kernels import tiny_model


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


@pytest.mark.parametrize("num_kv_heads", [1, 2])
def test_repeated_heads_attend_as_grouped_ones(monkeypatch, num_kv_heads):
    given = AttentionLayer(0, None, None), torch.randn(5, 4, 8), *torch.randn(2, 5, num_kv_heads, 8), None
    grouped = attend(*given)
    monkeypatch.setattr("p2prl.models.packed_attention.fuses_grouped_queries", lambda key, is_masked: False)
    torch.testing.assert_close(attend(*given), grouped)
