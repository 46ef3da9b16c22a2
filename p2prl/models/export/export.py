"""Exports a version as a Hugging Face folder, or its adapters as a PEFT folder; in a child, since it needs torch.

A state is a weights file, and a `Payload` is a tensor that is read only when it is written. A skeleton is a model without
weights. `files.folder` is None for the built-in model.

It reads a `Request` as JSON from stdin and prints one JSON line, `Written` or a `Failure`. Progress is on stderr.

    python -m p2prl.models.export.export < REQUEST

Invariants: the folder appears whole or not at all, and never replaces one that is not empty; the weights written are
the version's, laid out as the base model is published; at most one layer is in memory at once.
"""

import json
import os
import re
import shlex
import shutil
import sys
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from p2prl import __version__
from p2prl.errors import ConfigError, P2prlError, StoreError
from p2prl.models import architecture, builtin
from p2prl.models.chat.char_tokenizer import write_char_tokenizer
from p2prl.models.chat.tokenizer import FolderTokenizer
from p2prl.models.chat.tool_format import ToolFormat
from p2prl.models.export.card import ExportInfo, Training, card
from p2prl.models.export.card_code import prompt_code
from p2prl.models.export.export_ollama import Usage, import_advice, write_modelfile, write_older_forms
from p2prl.models.export.export_template import export_template
from p2prl.models.export.served_calls import served_template, vllm_advice
from p2prl.models.hub import CARD, PROCESSOR_FILES, Repository, parse_repository
from p2prl.models.images.families import write_processor_files
from p2prl.models.load import (
    LIST_NAME,
    RECEIPT_NAME,
    ROUNDED,
    WEIGHTS_NAME,
    ModelFiles,
    load_tokenizer,
    original_files,
    parse_source,
    prepare,
    require_hash,
)
from p2prl.models.lora_rule import FEED_FORWARD, Lora, is_stack_of_experts
from p2prl.models.state import (
    Payload,
    copy_of,
    hash_payloads,
    open_state,
    require_same_layout,
    state_hash,
    sync,
    write_payloads,
)
from p2prl.records import IMAGES
from p2prl.runtime.failure import Failure
from p2prl.runtime.heap import skip_final_collection
from p2prl.runtime.text import escape_output

FACTS_NAME = "p2prl.json"
_FORMAT = {"format": "pt"}  # other software looks for it


class Request(msgspec.Struct, frozen=True):
    """`state`: the version's file, "" for version 0. `lora`: None where versions are whole weights.

    `earlier`: paths and hashes (hex) of older versions, to write the mean of all instead.
    """

    source: str
    base_hash: str  # hex
    models_cache: str
    state: str
    target: str
    adapter: bool
    lora: Lora | None
    training: Training
    earlier: tuple[tuple[str, str], ...] = ()
    tokenizer_options: dict[str, Any] = {}  # this and the next two are the recipe's
    stop: tuple[str, ...] = ()
    has_tools: bool = False
    usage: Usage = Usage()
    in_text: tuple[str, ...] = ()  # what the recipe's agent reads from a turn's text: "thinking", "tool_calls"


class Written(msgspec.Struct, frozen=True):
    folder: str
    kind: str  # whole, merged or adapter
    weights_hash: str  # hex
    num_bytes: int
    files: tuple[str, ...]


def export(request: Request, progress: Callable[[str], None]) -> Written:
    target = Path(request.target)
    if target.is_symlink() or target.is_file() or (target.is_dir() and any(target.iterdir())):
        raise ConfigError(f"{target} is not empty; name a new folder, or empty this one first")
    files = prepare(request.source, Path(request.models_cache), progress)
    require_hash(files, bytes.fromhex(request.base_hash), request.source)
    state = Path(request.state) if request.state else files.weights
    weights_hash = request.training.state_hash
    for path, expected in ((str(state), weights_hash), *request.earlier):
        if state_hash(Path(path)).hex() != expected:
            raise StoreError(
                f"the weights {expected[:16]} on this disk are corrupt: they have another hash. See: p2prl weights verify"
            )
    if request.earlier:
        from p2prl.models.average import write_average

        progress(f"averaging {1 + len(request.earlier)} versions")
        paths = [state, *(Path(path) for path, _ in request.earlier)]
        state = state.with_name("average")
        weights_hash = write_average(paths, state).hex()
        request = msgspec.structs.replace(request, state=str(state))
    staged = target.with_name(f".{target.name}.{os.getpid()}.staged")
    try:
        staged.mkdir(parents=True)
        if request.adapter:
            kind = _write_adapter(request, files, staged, progress)
        else:
            kind, weights_hash = _write_model(request, files, state, staged, progress)
        code = ""
        if files.folder is not None:
            tokenizer = FolderTokenizer(files.folder, request.tokenizer_options)
            _write_template(request, tokenizer, staged)
            if tokenizer.images:
                write_processor_files(files.folder, request.tokenizer_options[IMAGES], staged)
            code = prompt_code(tokenizer, request.usage, has_stop_strings=bool(request.stop))
            if not request.adapter:
                _write_for_servers(request, tokenizer, staged, progress)
                _write_for_ollama(request, tokenizer, staged, progress)
        _write_card(request, staged, kind, weights_hash, code)
        for path in (*staged.iterdir(), staged):
            sync(path)
        names = tuple(sorted(path.name for path in staged.iterdir()))
        num_bytes = sum(path.stat().st_size for path in staged.iterdir())
        os.rename(staged, target)  # replaces an empty folder, nothing else
    except OSError as error:
        raise StoreError(
            f"can't write {target}: {error.strerror or error}; free some space, or choose another"
        ) from error
    finally:
        shutil.rmtree(staged, ignore_errors=True)
    return Written(folder=str(target), kind=kind, weights_hash=weights_hash, num_bytes=num_bytes, files=names)


# -- weights --------------------------------------------------------------------------------------------------------


def _write_model(
    request: Request, files: ModelFiles, state: Path, staged: Path, progress: Callable[[str], None]
) -> tuple[str, str]:
    """Write config, tokenizer and weights. Returns the kind of the export, and the state hash of its weights."""
    from p2prl.models.export.published_layout import in_published_layout, with_towers

    skeleton = _skeleton_of(files)
    origin = original_files(request.source, Path(request.models_cache))
    is_merged = request.lora is not None and bool(request.state)
    with open_state(files.weights) as (base, base_data), open_state(state) as (entries, data):
        if is_merged:
            payloads = _merged(request, skeleton, [copy_of(entry, base_data) for entry in base], state)
        else:
            require_same_layout(entries, base, f"the weights {state.name[:16]} are of another model than the recipe's")
            payloads = [copy_of(entry, data) for entry in entries]
        multimodal = None
        # Only the text part of a multimodal model was trained: put its image and audio towers back.
        if (whole := _whole_model(skeleton, files, origin)) is not None:
            multimodal = with_towers(skeleton, whole, payloads, origin) if origin else None
            if multimodal is None:
                progress("the base model's original files are not on this machine: exporting its text model alone")
        skeleton, written = multimodal or (skeleton, in_published_layout(skeleton, payloads))
        progress("writing the configuration and the tokenizer")
        _write_config(files, staged, skeleton, origin)
        _write_tokenizer(request, files, staged, skeleton.config)
        progress("writing the weights")
        digest = write_payloads(staged / WEIGHTS_NAME, written, _FORMAT)
        # The hash is that of our own layout, where the published one differs.
        if {(tensor.name, tensor.shape) for tensor in written} != {(tensor.name, tensor.shape) for tensor in payloads}:
            digest = hash_payloads(payloads)
    return "merged" if is_merged else "whole", digest.hex()


def _merged(request: Request, skeleton: Any, base: Sequence[Payload], adapters: Path) -> list[Payload]:
    from p2prl.models.lora import find_targets, merge, read_pairs
    from p2prl.models.tensors import payload_of, tensor_of

    lora = request.lora
    assert lora is not None
    targets = find_targets(skeleton, lora.targets)
    pairs = read_pairs(adapters, targets, lora.rank)

    def read(matrix: Payload) -> memoryview:
        merged = merge(tensor_of(matrix), pairs[matrix.name], lora, targets[matrix.name].transposed)
        return payload_of(matrix.name, merged).read()

    return [
        Payload(tensor.name, tensor.shape, partial(read, tensor)) if tensor.name in pairs else tensor for tensor in base
    ]


def _write_adapter(request: Request, files: ModelFiles, staged: Path, progress: Callable[[str], None]) -> str:
    from p2prl.models.export.peft_folder import write_peft
    from p2prl.models.lora import find_targets, read_pairs

    if request.lora is None:
        raise ConfigError(
            f"the recipe {request.training.recipe_name} trains all weights: there are no adapters; leave --adapter out"
        )
    if not request.state:
        raise ConfigError("version 0 is the base model, without adapters; leave --adapter out")
    skeleton = _skeleton_of(files)
    targets = find_targets(skeleton, request.lora.targets)
    has_experts = any(is_stack_of_experts(name, tensor.shape) for name, tensor in skeleton.named_parameters())
    if has_experts and any(name.split(".")[-2] in FEED_FORWARD for name in targets):
        progress("peft takes the feed-forward adapters of this model for its experts' and drops them; export it merged")
    base = _adapter_base(request)
    if not base.revision:
        progress(
            f"this adapter's base model is not on the Hub. Write it with: p2prl export {shlex.quote(base.name)} --version 0"
        )
    pairs = read_pairs(Path(request.state), targets, request.lora.rank)
    if (whole := _whole_model(skeleton, files, original_files(request.source, Path(request.models_cache)))) is not None:
        # peft skips the names that a model lacks. With both, the adapter fits the checkpoint's class and its text model.
        prefixes = architecture.text_prefixes(skeleton, whole)
        pairs |= {architecture.renamed(name, prefixes) or name: pair for name, pair in pairs.items()}
        targets |= find_targets(whole, request.lora.targets)
    write_peft(staged, request.lora, targets, pairs, base)
    if files.folder is not None:
        _copy_tokenizer(files.folder, staged)
    _write_tokenizer(request, files, staged, skeleton.config)
    return "adapter"


def _adapter_base(request: Request) -> Repository:
    """Return the Hub's model if it has the very weights under the adapters, and else a folder to export those to.

    The source's own path would mean nothing on other machines, and show this one's folders.
    """
    kind, target = parse_source(request.source)
    is_quantised = request.source.endswith(ROUNDED)
    if kind == "hf" and not is_quantised:
        return parse_repository(target)
    name = re.sub(r"[^\w.-]+", "-", Path(target).name.partition("@")[0])
    return Repository(f"./{name}{'-nf4' if is_quantised else ''}-{request.base_hash[:8]}", "")


# -- configuration, tokenizer, card ---------------------------------------------------------------------------------


def _skeleton_of(files: ModelFiles) -> Any:
    """Return the architecture without weights."""
    import torch

    if files.folder is not None:
        return architecture.skeleton(files.folder)
    with torch.device("meta"):
        return builtin.make_builtin()


def _whole_model(skeleton: Any, files: ModelFiles, origin: Mapping[str, Path]) -> Any:
    """Return the skeleton of the multimodal checkpoint of which `skeleton` is only the text part; otherwise None."""
    import torch
    from transformers import AutoModelForImageTextToText

    folder = origin["config.json"].parent if origin else files.folder
    if folder is None or architecture.is_multimodal(skeleton.config):
        return None
    config = architecture.read_config(folder, "the base model")
    with torch.device("meta"):
        return AutoModelForImageTextToText.from_config(config) if architecture.is_multimodal(config) else None


def _write_config(files: ModelFiles, staged: Path, skeleton: Any, origin: Mapping[str, Path]) -> None:
    import torch

    if files.folder is not None:
        skip = shutil.ignore_patterns(WEIGHTS_NAME, RECEIPT_NAME, LIST_NAME)
        # Files that came from peers are private in the cache, so their modes are not copied.
        shutil.copytree(files.folder, staged, ignore=skip, copy_function=shutil.copyfile, dirs_exist_ok=True)
    if architecture.is_multimodal(skeleton.config):
        for name in origin.keys() & PROCESSOR_FILES:
            shutil.copyfile(origin[name], staged / name)
    skeleton.config.architectures = [type(skeleton).__name__]
    skeleton.config.dtype = torch.bfloat16
    skeleton.config.save_pretrained(staged)


def _copy_tokenizer(folder: Path, staged: Path) -> None:
    """Let transformers write it, which names its class. An adapter has no config.json from which that would follow."""
    from transformers import AutoTokenizer

    AutoTokenizer.from_pretrained(folder, local_files_only=True, trust_remote_code=False).save_pretrained(staged)
    if (generation := folder / "generation_config.json").is_file():
        shutil.copyfile(generation, staged / generation.name)


def _write_tokenizer(request: Request, files: ModelFiles, staged: Path, config: Any) -> None:
    """Write the tokenizer, and the settings with which the swarm sampled and ended its completions."""
    from transformers import GenerationConfig

    tokenizer = load_tokenizer(request.source, Path(request.models_cache), request.tokenizer_options)
    if files.folder is None:
        write_char_tokenizer(staged)
    has_generation = (staged / "generation_config.json").is_file()
    base = GenerationConfig.from_pretrained(staged) if has_generation else GenerationConfig.from_model_config(config)
    kept = {key: getattr(base, key) for key in ("bos_token_id", "max_length", "max_new_tokens")}
    sampling = {"do_sample": True, "temperature": request.usage.temperature, "top_k": 0, "top_p": 1.0}
    generation = GenerationConfig(**kept, **(sampling if base.do_sample else {})) if files.folder else base
    special = tokenizer.special_ids(request.stop) if isinstance(tokenizer, FolderTokenizer) else {}
    generation.eos_token_id = sorted({*tokenizer.stop_ids, *special.values()})
    generation.stop_strings = [text for text in request.stop if text not in special] or None
    generation.pad_token_id = tokenizer.pad_id
    generation.save_pretrained(staged)


def _write_template(request: Request, tokenizer: FolderTokenizer, staged: Path) -> None:
    """Write the chat template, where the swarm's prompts were not simply those of the base model's."""
    if tokenizer.template is None:
        return
    adds_tools = request.has_tools and not ToolFormat(tokenizer).is_native
    # A processor does not look for a template in the tokenizer's config.
    if adds_tools or tokenizer.images or tokenizer.template.options or "chat_template" in request.tokenizer_options:
        # transformers prefers this file to a template in the tokenizer's config.
        (staged / "chat_template.jinja").write_text(export_template(tokenizer.template, adds_tools=adds_tools), "utf-8")
        (staged / "chat_template.json").unlink(missing_ok=True)


def _write_for_servers(
    request: Request, tokenizer: FolderTokenizer, staged: Path, progress: Callable[[str], None]
) -> None:
    if not request.has_tools or tokenizer.template is None:
        return
    trained = ToolFormat(tokenizer).response_template
    ends = [tokenizer.decode_verbatim([token]) for token in tokenizer.stop_ids]
    path = staged / "tokenizer_config.json"
    config = json.loads(path.read_bytes()) | {"response_template": served_template(trained, ends, request.in_text)}
    path.write_text(json.dumps(config, indent=2, ensure_ascii=False) + "\n", "utf-8")
    progress(vllm_advice(trained, request.in_text))


def _write_for_ollama(
    request: Request, tokenizer: FolderTokenizer, staged: Path, progress: Callable[[str], None]
) -> None:
    write_older_forms(staged, original_files(request.source, Path(request.models_cache)))
    for note in write_modelfile(staged, tokenizer, request.usage, request.stop, request.has_tools):
        progress(note)


def _write_card(request: Request, staged: Path, kind: str, weights_hash: str, code: str) -> None:
    training = request.training
    is_builtin = request.source == "builtin:addition"
    num_averaged = 1 + len(request.earlier)
    base = _adapter_base(request)
    has_modelfile = (staged / "Modelfile").is_file()
    facts = ExportInfo(
        kind=kind,
        weights_hash=weights_hash,
        licence=licence_of(request.source, Path(request.models_cache)),
        has_char_tokenizer=is_builtin,
        software=f"p2prl {__version__}",
        num_averaged=num_averaged,
        base=base.name,
        base_revision=base.revision,
        has_modelfile=has_modelfile,
        prompt_code=code,
        has_images=IMAGES in request.tokenizer_options,
        ollama_advice=tuple(import_advice(staged)) if has_modelfile else (),
    )
    (staged / "README.md").write_text(card(training, facts), "utf-8")
    record = {
        "schema": 1,
        "kind": kind,
        "weights_hash": weights_hash,
        "base_hash": request.base_hash,
        "averaged": num_averaged,
        "training": training,
    }
    (staged / FACTS_NAME).write_bytes(msgspec.json.format(msgspec.json.encode(record)) + b"\n")


def licence_of(source: str, cache: Path) -> str:
    """Return the licence that the base model's own card names; "" when unknown."""
    if parse_source(source)[0] == "builtin":
        return "apache-2.0"  # this package's
    try:
        text = original_files(source, cache)[CARD].read_text("utf-8-sig")[:65536]
    except KeyError, OSError, UnicodeDecodeError:
        return ""
    front = re.match(r"---\n(.*?)\n---", text, re.DOTALL)
    match = re.search(r"^license:\s*['\"]?([A-Za-z0-9.+-]{1,40})['\"]?\s*$", front[1] if front else "", re.MULTILINE)
    return match[1] if match else ""


def main() -> int:
    try:
        request = msgspec.json.decode(sys.stdin.buffer.read(), type=Request)
        written = export(request, lambda text: print(text, file=sys.stderr, flush=True))
    except KeyboardInterrupt:
        return 130  # the exit code for Ctrl-C
    except P2prlError as error:
        print(Failure.of(error).line())
        return 1
    print(msgspec.json.encode(written).decode())
    return 0


if __name__ == "__main__":
    skip_final_collection()
    escape_output()
    sys.exit(main())
