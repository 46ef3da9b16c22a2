"""Small checkpoints of the model families that docs/models.md lists, with random weights and buffers.

Each keeps what sets its family apart: windows shorter than the prompts, experts, recurrent layers, scales, an image tower.

    python -m tests.families    writes the table of docs/models.md
"""

import re
from dataclasses import dataclass, field
from pathlib import Path

import torch
import transformers
from tokenizers import Tokenizer, decoders, models, pre_tokenizers

MANUAL = Path(__file__).parents[1] / "docs" / "models.md"
CHAT = "{% for each in messages %}{{ each.role }}: {{ each.content }}<end>{% endfor %}assistant: "
VOCAB_SIZE = 320
SIZES = {
    "vocab_size": VOCAB_SIZE, "hidden_size": 64, "intermediate_size": 96, "num_hidden_layers": 2, "num_attention_heads": 2,
    "num_key_value_heads": 1, "head_dim": 32, "max_position_embeddings": 256,
    "pad_token_id": 0, "eos_token_id": 1, "bos_token_id": 1,
}  # fmt: skip
TIED = {"tie_word_embeddings": True}
WINDOWS = {"sliding_window": 6, "layer_types": ["sliding_attention", "full_attention"]}
ROUTING = {"num_experts_per_tok": 2, "moe_intermediate_size": 32}
DELTA_NET = {
    "layer_types": ["linear_attention", "full_attention"], "linear_num_key_heads": 1, "linear_num_value_heads": 2,
    "linear_key_head_dim": 32, "linear_value_head_dim": 32,
}  # fmt: skip
SECTIONS = {"rope_type": "default", "rope_theta": 1e4, "mrope_interleaved": True}
QWEN3_5 = DELTA_NET | TIED | {"rope_parameters": SECTIONS | {"partial_rotary_factor": 0.25, "mrope_section": [2, 1, 1]}}
# The indexer keeps 16 tokens, fewer than the prompts have. It has its real 16 heads: each scores 0 for half of the blocks,
# so with few heads blocks tie, and the shape of the batch decides between them.
QWEN4 = QWEN3_5 | {"indexer_n_heads": 16, "indexer_head_dim": 32, "indexer_budget": 16, "hc_lowrank": 8}
LFM3 = {"layer_types": ["conv", "sliding_attention", "full_attention"], "num_hidden_layers": 3, "sliding_window": 6}
GEMMA3 = WINDOWS | {"query_pre_attn_scalar": 32}
GEMMA4 = {
    "sliding_window": 6, "layer_types": WINDOWS["layer_types"] * 2, "num_hidden_layers": 4, "num_kv_shared_layers": 2,
    "global_head_dim": 64, "hidden_size_per_layer_input": 8, "vocab_size_per_layer_input": VOCAB_SIZE,
    "final_logit_softcapping": 20.0,
}  # fmt: skip
GRANITE4 = {
    "layer_types": ["mamba", "attention"], "num_local_experts": 0, "num_experts_per_tok": 0, "shared_intermediate_size": 96,
    "mamba_n_heads": 4, "mamba_d_state": 16, "mamba_chunk_size": 8,
}  # fmt: skip
DEEPSEEK = ROUTING | {
    "n_routed_experts": 4, "n_group": 1, "topk_group": 1, "first_k_dense_replace": 1, "num_key_value_heads": 2,
    "q_lora_rank": 32, "kv_lora_rank": 32, "qk_rope_head_dim": 32, "qk_nope_head_dim": 16, "v_head_dim": 16,
}  # fmt: skip
TOWER = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 1}
PATCHES = TOWER | {"image_size": 16, "patch_size": 8}
QWEN_TOWER = {"depth": 1, "hidden_size": 16, "intermediate_size": 16, "num_heads": 1, "out_hidden_size": 64}


@dataclass(frozen=True)
class Family:
    """`shares_prompts`: what the trainer's probe must find. `tower`: the config of an image tower, whose model is `outer`."""

    title: str
    kind: str
    model_type: str
    settings: dict = field(default_factory=dict)
    shares_prompts: bool = True
    outer: str = ""
    tower: dict = field(default_factory=dict)
    outer_settings: dict = field(default_factory=dict)

    @property
    def is_packed(self):
        """Whether the trainer packs sequences and the engine batches continuously. gpt-oss has sinks, and Gemma 2 a cap."""
        unpacked = ("gpt_oss", "gemma2", "mamba", "qwen3_5_text", "qwen4_text")
        return self.model_type not in unpacked and self.kind != HYBRID

    @property
    def name(self):
        return self.outer or self.model_type


DENSE, EXPERTS, HYBRID, MULTIMODAL = "dense", "mixture of experts", "hybrid", "multimodal"
FAMILIES = {
    family.name: family
    for family in (
        Family("Llama, SmolLM2", DENSE, "llama", TIED),
        Family("Qwen2, Qwen2.5", DENSE, "qwen2"),
        Family("Qwen3", DENSE, "qwen3", TIED),
        Family("Mistral", DENSE, "mistral", {"sliding_window": 6}),
        Family("Gemma 2", DENSE, "gemma2", GEMMA3 | {"final_logit_softcapping": 4.0, "attn_logit_softcapping": 1.0}),
        Family("Gemma 3", DENSE, "gemma3_text", GEMMA3),
        Family("Gemma 4", DENSE, "gemma4_text", GEMMA4),
        Family("Phi-3, Phi-4", DENSE, "phi3"),
        Family("Granite 3", DENSE, "granite", {"logits_scaling": 2.0, "embedding_multiplier": 4.0}),
        Family("Command R", DENSE, "cohere", {"logit_scale": 0.5}),
        Family("OLMo 2", DENSE, "olmo2"),
        Family("Olmo 3", DENSE, "olmo3", WINDOWS),
        Family("SmolLM3", DENSE, "smollm3", {"no_rope_layer_interval": 2}),
        Family("GPT-2", DENSE, "gpt2", {"head_dim": None}),
        Family("Qwen3 MoE", EXPERTS, "qwen3_moe", ROUTING | {"num_experts": 4}),
        Family("gpt-oss, unquantised", EXPERTS, "gpt_oss", WINDOWS | {"num_local_experts": 4, "num_experts_per_tok": 2}),
        Family("GLM-4.5", EXPERTS, "glm4_moe", ROUTING | {"n_routed_experts": 4}),
        Family("DeepSeek-V3", EXPERTS, "deepseek_v3", DEEPSEEK),
        Family("Qwen3.5", HYBRID, "qwen3_5_text", QWEN3_5, shares_prompts=False),
        Family(
            "Qwen3-Next", HYBRID, "qwen3_next",
            DELTA_NET | ROUTING | {"num_experts": 4, "shared_expert_intermediate_size": 32}, shares_prompts=False,
        ),
        Family("LFM2", HYBRID, "lfm2", {"layer_types": ["conv", "full_attention"], "block_multiple_of": 32}),
        Family("LFM3", HYBRID, "lfm3", LFM3),
        Family("Qwen4", HYBRID, "qwen4_text", QWEN4, shares_prompts=False),
        Family(
            "Qwen4 MoE", HYBRID, "qwen4_moe_text",
            QWEN4 | ROUTING | {"num_experts": 4, "shared_expert_intermediate_size": 32}, shares_prompts=False,
        ),
        Family("Granite 4", HYBRID, "granitemoehybrid", GRANITE4),
        Family("Mamba", "state space", "mamba", {"state_size": 8, "intermediate_size": None}, shares_prompts=False),
        Family(
            "Qwen3.5 with vision", MULTIMODAL, "qwen3_5_text", QWEN3_5, shares_prompts=False,
            outer="qwen3_5", tower=QWEN_TOWER, outer_settings=TIED,
        ),
        Family(
            "Qwen4 with vision", MULTIMODAL, "qwen4_text", QWEN4, shares_prompts=False,
            outer="qwen4", tower=QWEN_TOWER, outer_settings=TIED,
        ),
        Family(
            "Qwen3-VL", MULTIMODAL, "qwen3_vl_text", {"rope_parameters": SECTIONS | {"mrope_section": [6, 5, 5]}},
            outer="qwen3_vl", tower=QWEN_TOWER | {"deepstack_visual_indexes": [0]},
        ),
        Family(
            "Gemma 3 with vision", MULTIMODAL, "gemma3_text", GEMMA3,
            outer="gemma3", tower=PATCHES, outer_settings={"mm_tokens_per_image": 4},
        ),
        Family(
            "Gemma 4 with vision", MULTIMODAL, "gemma4_text", GEMMA4,
            outer="gemma4", tower=TOWER | {"num_key_value_heads": 1, "head_dim": 16, "position_embedding_size": 8},
        ),
        Family(
            "Mistral Small 3 with vision", MULTIMODAL, "mistral",
            outer="mistral3", tower=PATCHES | {"model_type": "pixtral", "head_dim": 16},
        ),
    )
}  # fmt: skip


def write_tokenizer(folder, template=CHAT):
    """Write a tokenizer with a token for each byte."""
    tokens = ["<pad>", "<end>", *sorted(pre_tokenizers.ByteLevel.alphabet())]
    backend = Tokenizer(models.BPE(dict(zip(tokens, range(len(tokens)), strict=True)), merges=[]))
    backend.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    backend.decoder = decoders.ByteLevel()
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=backend, pad_token="<pad>", eos_token="<end>")
    tokenizer.chat_template = template
    tokenizer.save_pretrained(folder)


def auto_class(family):
    return transformers.AutoModelForImageTextToText if family.outer else transformers.AutoModelForCausalLM


@torch.no_grad()
def write(family, folder, template=CHAT):
    """Write a checkpoint as the family publishes it. No tensor keeps its initial value, and routers' biases need float32."""
    settings = {key: value for key, value in (SIZES | family.settings).items() if value is not None}
    config = transformers.AutoConfig.for_model(family.model_type, **settings)
    if family.outer:
        parts = {"text_config": config.to_dict(), "vision_config": dict(family.tower)}
        config = transformers.AutoConfig.for_model(family.outer, **parts, **family.outer_settings)
    torch.manual_seed(1)
    model = auto_class(family).from_config(config)
    for parameter in model.parameters():
        noise = torch.randn_like(parameter)
        parameter.data = (parameter + noise / 10 if parameter.ndim == 1 else noise / 8).bfloat16()
    stored = model.state_dict()
    for name, buffer in model.named_buffers():
        if name in stored and buffer.is_floating_point():
            changed = buffer - torch.rand_like(buffer) / 2
            buffer.data = changed if "bias" in name else changed.bfloat16()
    model.save_pretrained(folder)
    write_tokenizer(folder, template)
    return folder


def load(family, folder):
    """Load a checkpoint with plain transformers, and insist that it has all of the model and nothing else."""
    settings = {"attn_implementation": "eager"} if family.model_type == "gemma2" else {}  # which applies its cap
    model, report = auto_class(family).from_pretrained(
        folder, dtype=torch.float32, output_loading_info=True, **settings
    )
    assert not any(report.values()), report
    return model.eval()


def logprobs(model, prompt, completion):
    ids = torch.tensor([[*prompt, *completion]])
    every = model(input_ids=ids, use_cache=False).logits[0].log_softmax(-1)
    return every[torch.arange(len(prompt) - 1, ids.shape[1] - 1), torch.tensor(completion)]


def table():
    """Return the manual's table, which has one row for the families that behave alike."""
    words = {True: "yes", False: "no"}
    titles = {}
    for each in FAMILIES.values():
        titles.setdefault((each.kind, words[each.shares_prompts], words[each.is_packed]), []).append(each.title)
    rows = [("family", "kind", "prompt runs once per group", "packing, continuous batching"), ("---",) * 4]
    rows += [("; ".join(alike), *traits) for traits, alike in titles.items()]
    return "".join(f"| {' | '.join(row)} |\n" for row in rows)


if __name__ == "__main__":
    MANUAL.write_text(re.sub(r"\| family \|.*\n(\|.*\n)*", lambda _: table(), MANUAL.read_text()))
