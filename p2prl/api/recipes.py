"""Builds a recipe from a model's name, rows and reward functions."""

import io
import json
import os
import re
import sys
import tempfile
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import Any

from p2prl.api.loaded_model import store_model
from p2prl.api.process import StderrReporter, call, toml_value
from p2prl.api.reward_source import reward_module
from p2prl.data import images
from p2prl.errors import ConfigError
from p2prl.operations.defaults.trl_config import read_config
from p2prl.operations.inputs.reward_file import split_choice
from p2prl.operations.inputs.tool_files import CodeRequest
from p2prl.operations.new_recipe import new_recipe
from p2prl.operations.recipe_request import RecipeRequest, check_name
from p2prl.operations.settings import without_none
from p2prl.runtime.paths import Home

PathLike = str | os.PathLike[str]
Data = PathLike | Iterable[Mapping[str, Any]]
Factory = Callable[[], Any]
RewardFunction = Callable[..., Any]


def make_recipe(
    name: str,
    *,
    model: PathLike | Any,
    tokenizer: Any = None,
    train: Data | None = None,
    test: Data | None = None,
    demonstrations: Data | None = None,
    rewards: RewardFunction | Sequence[RewardFunction | str] | PathLike = (),
    reward_weights: Sequence[float] | None = None,
    reward_files: PathLike | Sequence[PathLike] = (),
    tools: Sequence[Callable[..., Any]] | PathLike = (),
    environment_factory: Factory | Mapping[str, Factory] | PathLike | None = None,
    agent: Callable[..., Any] | PathLike | None = None,
    system: str | None = None,
    base_model: PathLike | None = None,
    chat_template: PathLike | None = None,
    params: Mapping[str, object] | None = None,
    settings: Mapping[str, object] | None = None,
    trl_config: Any = None,
    peft_config: Any = None,
    epochs: float | None = None,
    trust_code: bool | None = None,
    folder: PathLike = ".",
    home: PathLike | None = None,
) -> Path:
    """Write the recipe `folder`/`name`.toml, as `p2prl recipe new` does, and return its path.

    The same arguments give the same swarm, so a script that runs again goes on with its training. That also holds
    after an update that has changed a default.

    Args:
        model: a name on the Hub, a local folder, or a source such as `builtin:addition`. It may be a PEFT adapter.
            A loaded model of transformers or peft is saved in `folder` first.
        tokenizer: that of a loaded model. By default the one beside its checkpoint.
        base_model: the model of an adapter. By default the one that the adapter names.
        chat_template: a Jinja template or its file, in place of the model's own.
        train: rows with a prompt, such as a `datasets.Dataset` or a list of dicts; or what `recipe new --data` takes.
            Images may be Pillow's, bytes or paths.
        test: rows that are never trained on. By default the data's own test split, or a tenth.
        demonstrations: rows with a prompt and a completion, or with messages, as TRL's `SFTTrainer` takes them; a file; or
            `column:NAME` of `train`. Version 1 is then a supervised warm start on them.
        rewards: what TRL takes as `reward_funcs`, which is written to `name`_rewards.py; or a file, as `rewards.py:f,g`.
            Without any, a built-in grader compares completions with the rows' reference answers.
        reward_files: files and folders that the rewards read. Every member of the swarm gets them.
        tools: functions that the model may call, as in TRL; or their file, as `tools.py:f,g`.
        environment_factory: as in TRL; or `game.py:Game`; or an OpenEnv server's URL. It makes `train` optional.
        agent: a function of an `Endpoint` and a row that returns a reward; or `agent.py:solve`. It makes `train` optional.
        params: parameters of the data or environment, like {"grader": "number"}.
        settings: other keys of the recipe, like {"learner.learning_rate": 1e-6}, dotted or nested.
        trl_config: TRL's `GRPOConfig`, a dict or a YAML file. All other arguments override it.
        peft_config: peft's `LoraConfig`. With `trl_config`, by default that of a loaded model.
        epochs: how many passes over the training rows the run makes. By default it never ends.
        trust_code: by default the rewards are tried once here. False skips that, and True also lets this node run them.
    """
    check_name(name)
    if train is None and environment_factory is None and agent is None:
        raise ConfigError("there are no prompts. Pass train, or an agent or environment_factory that writes them")
    if agent is not None and (tools or environment_factory):
        raise ConfigError("an agent brings its own tools. Leave out tools and environment_factory")
    if not (agent is None or callable(agent) or isinstance(agent, str | os.PathLike)):
        raise ConfigError(f"agent takes a function like solve(model, **row), not a {type(agent).__name__}")
    own_settings = toml_value(without_none(settings or {}))
    if trl_config is not None and peft_config is None:
        peft_config = getattr(model, "active_peft_config", None)
    lora = {} if peft_config is None else read_config(peft_config) | {"use_peft": True}
    trl_values = toml_value(read_config(trl_config or {}) | lora)
    drops_images = (params or {}).get("images") == "drop"
    target = Path(folder).expanduser().absolute()
    target.mkdir(parents=True, exist_ok=True)
    path = target / f"{name}.toml"
    with tempfile.TemporaryDirectory(dir=target, prefix=f".{name}.") as scratch:
        staged = Path(scratch)
        reward_file = f"{name.replace('-', '_')}_rewards.py"
        # An agent is written to the file as a factory is.
        code = _code_options(rewards, tools, agent or environment_factory, Path(reward_file))
        source = code.reward_source
        files = [reward_files] if isinstance(reward_files, str | os.PathLike) else reward_files
        if not isinstance(model, str | os.PathLike):
            model = store_model(model, tokenizer, Path(folder).expanduser())
        elif tokenizer is not None:
            raise ConfigError("tokenizer belongs to a loaded model. Pass the model itself, or only a chat_template")
        request = RecipeRequest(
            name=name,
            path=staged / path.name,
            replaces=path,
            script_folder=staged,
            model=_model_source(model),
            base_model=None if base_model is None else _model_source(base_model),
            chat_template=None if chat_template is None else os.fspath(chat_template),
            environment=None if train is None else _data_file(train, staged / f"{name}.jsonl", drops_images),
            params=toml_value({key: value for key, value in (params or {}).items() if value is not None}),
            test="" if test is None else _data_file(test, staged / "test.jsonl", drops_images),
            demonstrations=None
            if demonstrations is None
            else _data_file(demonstrations, staged / "demonstrations.jsonl", drops_images),
            system=system,
            reward=code.reward,
            tools=code.tools,
            environment_factory=None if agent else code.environment_factory,
            agent=code.environment_factory if agent else None,
            reward_source=source,
            reward_files=tuple(os.fspath(file) for file in files),
            reward_weights="" if reward_weights is None else ",".join(map(str, reward_weights)),
            trust_code=trust_code,
            settings=own_settings,
            trl_config=trl_values,
            epochs=None if epochs is None else toml_value(epochs),
        )
        if look := call(new_recipe, Home.locate(home), request).look:
            print(look, file=sys.stderr)
        if source is not None:
            (target / reward_file).write_text(source, "utf-8")
        (staged / path.name).replace(path)
    return path


def _model_source(model: PathLike) -> str:
    text = os.fspath(model)
    if re.match(r"(hf|folder|gguf|builtin):", text):
        return text
    is_folder = (
        not isinstance(model, str) or os.path.isdir(os.path.expanduser(text)) or text.startswith((".", "/", "~"))
    )
    return f"folder:{text}" if is_folder else f"hf:{text}"


def _code_options(rewards: Any, tools: Any, factory: Any, file: Path) -> CodeRequest:
    """Return the options that name this code. Whatever is given as objects becomes the text of `file`."""
    reward_path, tools_path, factory_path = (
        os.fspath(each) if isinstance(each, str | os.PathLike) else None for each in (rewards, tools, factory)
    )
    module = reward_module(
        [] if reward_path else _listed(rewards), [] if tools_path else _listed(tools), None if factory_path else factory
    )
    for warning in module.warnings:
        StderrReporter().warn(warning)
    is_entry = bool(module.functions or (module.environment and not reward_path))
    if not is_entry and (module.tools or module.environment):  # they must lie beside the file whose bundle they join
        entry = split_choice(reward_path or factory_path or "")
        file = (entry[0].parent if entry else Path()) / file.name.replace("_rewards.py", "_recipe_tools.py")
        file.write_text(module.source, "utf-8")

    def option(*names: str) -> str | None:
        return f"{file}:{','.join(names)}" if any(names) else None

    return CodeRequest(
        reward=reward_path or option(*module.functions),
        tools=tools_path or option(*module.tools),
        environment_factory=factory_path or option(module.environment),
        reward_source=module.source if is_entry else None,
    )


def _listed(functions: Any) -> list[Any]:
    return [functions] if callable(functions) else list(functions or ())


def _data_file(data: Data, file: Path, drops_images: bool) -> str:
    """Return the name of the data; rows are written to `file` first."""
    if isinstance(data, str | os.PathLike):
        return os.fspath(data)
    if isinstance(data, Mapping):
        raise ConfigError(
            f"the data has the keys {', '.join(map(str, data))[:200]}; pass the rows of one split, or a list"
        )
    with file.open("w", encoding="utf-8") as out:
        for number, row in enumerate(_rows(data)):
            if not isinstance(row, Mapping):
                raise ConfigError(
                    f'row {number} is a {type(row).__name__}; make each a dict, like {{"prompt": "2+2="}}'
                )
            try:
                out.write(
                    json.dumps(dict(row), default=partial(_plain, folder=None if drops_images else file.parent)) + "\n"
                )
            except (TypeError, ValueError, OSError) as error:
                raise ConfigError(f"row {number} can't be written as JSON: {error}. Drop that column") from None
    return str(file)


def _rows(table: Any) -> Iterable[Any]:
    if hasattr(table, "iterrows"):  # a pandas DataFrame iterates its columns
        return table.to_dict("records")
    if "Image(" in repr(getattr(table, "features", "")) and getattr(table, "format", {"type": ""})["type"] is None:
        # A `Dataset` would decode its images in this process.
        return (
            row for batch in table.with_format("arrow", table.format["columns"]).iter(32) for row in batch.to_pylist()
        )
    return table


def _image_bytes(image: Any) -> bytes:
    from PIL import ImageOps

    file = io.BytesIO()
    is_png = image.mode in ("1", "L", "LA", "I;16", "P", "RGB", "RGBA")
    ImageOps.exif_transpose(image).save(file, "PNG" if is_png else "TIFF", compress_level=1)
    return file.getvalue()


def _plain(value: Any, *, folder: Path | None) -> object:
    """Convert the arrays, scalars and dates of numpy, torch and pandas. Images are saved in `folder`, if there is one."""
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    if (is_bytes := isinstance(value, bytes | bytearray)) or type(value).__module__.startswith("PIL."):
        if folder is None:
            return None
        content = value if is_bytes else _image_bytes(value)
        (folder / (name := sha256(content).hexdigest())).write_bytes(content)
        return {images.SAVED: name}
    for method in ("tolist", "isoformat"):
        if hasattr(value, method):
            return getattr(value, method)()
    raise TypeError(f"it holds a {type(value).__name__}")
