"""Stand in for vLLM's compiled kernels, in each process with this folder on its path. A patch follows its import."""

import os
import sys
from importlib.machinery import PathFinder

os.environ |= {"VLLM_TARGET_DEVICE": "cpu", "TRITON_INTERPRET": "1", "CUDA_VISIBLE_DEVICES": ""}
BLOCK = 16  # A card's cache has blocks of this many tokens.
PATCHES = {}


def after(name):
    return lambda patch: PATCHES.setdefault(name, patch)


class Patcher:
    @staticmethod
    def find_spec(name, path, target=None):
        if name not in PATCHES:
            return None
        spec = PathFinder.find_spec(name, path)
        execute = spec.loader.exec_module

        def execute_and_patch(module):
            execute(module)
            PATCHES[name](module)

        spec.loader.exec_module = execute_and_patch
        return spec


sys.meta_path.insert(0, Patcher)


@after("vllm._cpu_ops")
def paged_attention_in_torch(module):
    """The caches are [blocks, heads, BLOCK, head size]."""
    import torch

    def write(key, value, key_cache, value_cache, slots, *_, **__):
        (tokens,) = (slots >= 0).nonzero(as_tuple=True)
        for cache, new in ((key_cache, key), (value_cache, value)):
            cache[slots[tokens] // BLOCK, :, slots[tokens] % BLOCK] = new[tokens]

    def attend(
        *, query, key_cache, value_cache, output, query_start_loc, seq_lens, scale, sliding_window, block_table, **_
    ):
        starts = query_start_loc.tolist()
        for blocks, length, begin, end in zip(block_table.long(), seq_lens.tolist(), starts, starts[1:], strict=False):
            used = blocks[: -(-length // BLOCK)]
            keys, values = (cache[used].transpose(0, 1).flatten(1, 2)[:, :length] for cache in (key_cache, value_cache))
            offset = length - (end - begin)
            sees = torch.ones(end - begin, length, dtype=torch.bool).tril(offset)
            sees = sees.triu(offset - sliding_window + 1) if sliding_window > 0 else sees
            output[begin:end] = torch.nn.functional.scaled_dot_product_attention(
                query[begin:end].transpose(0, 1), keys, values, sees, scale=scale, enable_gqa=True
            ).transpose(0, 1)

    module.cpu_attn_reshape_and_cache = write
    module.cpu_attention_with_kv_cache = attend
    module.cpu_attn_get_scheduler_metadata = lambda **_: None
    torch.ops._C.init_cpu_memory_env = lambda _: None


@after("vllm.model_executor.custom_op")
def layers_in_torch(module):
    module.CustomOp.dispatch_forward = lambda layer, *_, **__: layer.forward_native


@after("vllm.v1.attention.backends.cpu_attn")
def blocks_of_a_card(module):
    module.CPUAttentionBackend.get_supported_kernel_block_sizes = staticmethod(lambda *_, **__: [BLOCK])


@after("vllm.platforms.cpu")
def scheduling_of_a_card(module):
    adapt = module.CpuPlatform.check_and_update_config

    def adapt_less(config):
        config.cache_config.block_size = BLOCK
        config.cache_config.user_specified_block_size = True
        overlaps = config.scheduler_config.async_scheduling
        adapt(config)
        config.scheduler_config.async_scheduling = overlaps

    module.CpuPlatform.check_and_update_config = staticmethod(adapt_less)


@after("vllm.model_executor.models.registry")
def spare_a_process(module):
    module._run_in_subprocess = lambda function: function()


@after("p2prl.rollout.vllm.settings")
def reload_as_on_a_card(module):
    module.reloads_in_place = lambda device: True
