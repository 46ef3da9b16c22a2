"""Add to an exported folder what `ollama create` needs: a Modelfile, and what transformers 5 no longer writes."""

import json
import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec

from p2prl.errors import ConfigError
from p2prl.models.chat.chat_template import Message
from p2prl.models.chat.tokenizer import FolderTokenizer
from p2prl.models.export.modelfile import modelfile

SMALLEST_CONTEXT = 4096  # of Ollama's defaults
_CAUSAL = (
    "Cohere DeepseekV3 Gemma Gemma2 Gemma3 Gemma4 Glm4MoeLite GptOss Laguna Lfm2 Lfm2Moe Llama Ministral3 Mixtral "
    "NemotronH Olmo3 Phi3 Qwen2 Qwen3Next"
)
_WITH_TOWER = "Gemma3 Gemma3n Gemma4 Lfm2Vl Llama4 Mistral3 Mllama Qwen2_5_VL Qwen3VL Qwen3VLMoe Qwen3_5 Qwen3_5Moe"
# These are the text generators in Ollama's convert/convert.go. It takes some families only with their image tower.
IMPORTED = frozenset(
    [f"{family}ForCausalLM" for family in _CAUSAL.split()]
    + [f"{family}ForConditionalGeneration" for family in _WITH_TOWER.split()]
)
# A model's own template wins over the Modelfile's if it has one of these words.
PREFERRED_WORDS = ("tools", "tool_call", "</think>")


class Usage(msgspec.Struct, frozen=True):
    """How the recipe sampled. `preamble` has its system prompt and few-shot turns.

    `question` is the user's message, with each column's name between two null characters.
    """

    preamble: tuple[dict[str, str], ...] = ()
    temperature: float = 1.0
    max_completion_tokens: int = 0
    max_new_tokens: int = 256
    question: str = "\0prompt\0"


def write_modelfile(
    folder: Path, tokenizer: FolderTokenizer, usage: Usage, stop: Sequence[str], has_tools: bool = False
) -> list[str]:
    """Write the Modelfile beside the tokenizer's files, and return what to tell the user."""
    added = _added_start(folder)

    def render(messages: Sequence[Message]) -> str:
        return tokenizer.prompt_text(messages).removeprefix(added)

    # Ollama filters tokens and penalises repetitions by default. The training did neither.
    parameters = {"temperature": usage.temperature, "top_k": 0, "top_p": 1, "repeat_penalty": 1}
    if usage.max_completion_tokens > SMALLEST_CONTEXT // 2:
        parameters["num_ctx"] = SMALLEST_CONTEXT + usage.max_completion_tokens
    ends = [tokenizer.decode_verbatim([token]) for token in tokenizer.stop_ids]
    try:
        text, notes = modelfile(render, usage.preamble, [*ends, *stop], parameters, has_tools)
    except ConfigError as error:
        return [f"there is no Modelfile, since {error}. For Ollama, write a TEMPLATE yourself"]
    (folder / "Modelfile").write_text(text, "utf-8")
    return [*import_advice(folder), *(f"the Modelfile has a limit: {note}" for note in notes)]


def import_advice(folder: Path) -> list[str]:
    """Return what Ollama needs beyond `ollama create`, to run this folder with its Modelfile."""
    advice = []
    architecture = json.loads((folder / "config.json").read_bytes())["architectures"][0]
    if architecture not in IMPORTED:
        advice.append(
            f"Ollama 0.33 can't import {architecture} from a folder. For Ollama, convert the folder with "
            "convert_hf_to_gguf.py of llama.cpp, and name that file after FROM in the Modelfile"
        )
    templates = [path.read_text("utf-8") for path in folder.glob("chat_template.*")]
    templates.append(str(json.loads((folder / "tokenizer_config.json").read_bytes()).get("chat_template")))
    if any(word in template for template in templates for word in PREFERRED_WORDS):
        advice.append(
            "Ollama 0.30 and later may ignore the Modelfile's prompt, unless the server has OLLAMA_GO_TEMPLATE=1"
        )
    return advice


def _added_start(folder: Path) -> str:
    """Return the token that Ollama itself puts before each prompt, or ""."""
    config = json.loads((folder / "tokenizer_config.json").read_bytes())
    token = config.get("add_bos_token") and config.get("bos_token")
    return token["content"] if isinstance(token, dict) else token or ""


def write_older_forms(folder: Path, origin: Mapping[str, Path]) -> None:
    """Add the older keys of config.json, and the SentencePiece vocabulary among the checkpoint's files `origin`."""
    path = folder / "config.json"
    config = json.loads(path.read_bytes())
    text_config = config.get("text_config") or config
    text_config.update(_older_rope_keys(text_config))
    path.write_text(json.dumps(config, indent=2, sort_keys=True) + "\n", "utf-8")
    if "tokenizer.model" in origin:
        for name in origin.keys() & {"tokenizer.model", "added_tokens.json"}:
            shutil.copyfile(origin[name], folder / name)


def _older_rope_keys(config: Mapping[str, Any]) -> dict[str, Any]:
    """A program that does not know `rope_parameters` takes its default frequencies, and answers badly without an error."""
    rope = config.get("rope_parameters") or {}
    keys = {}
    if config.get("model_type") in ("gemma3_text", "gemma3n_text"):
        keys["rope_local_base_freq"] = rope["sliding_attention"]["rope_theta"]
        rope = rope["full_attention"]
    if "rope_theta" in rope:
        keys["rope_theta"] = rope["rope_theta"]
    if rope.get("rope_type", "default") != "default":
        keys["rope_scaling"] = rope | {"type": rope["rope_type"]}
    return keys
