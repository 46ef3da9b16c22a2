"""The options of `p2prl recipe new` and `make_recipe`, and the checks that need no file's contents."""

import re
from dataclasses import dataclass, field
from pathlib import Path

from p2prl import recipe as recipes
from p2prl.errors import ConfigError
from p2prl.operations.defaults.epochs import check_epochs
from p2prl.operations.document import Settings
from p2prl.operations.inputs.model_checks import check_source
from p2prl.operations.inputs.task import Task
from p2prl.operations.inputs.tool_files import CodeRequest
from p2prl.operations.upgrade import check_settings


@dataclass(frozen=True, kw_only=True)
class RecipeRequest(CodeRequest):
    """The options of `p2prl recipe new`. None keeps what the recipe `origin` has."""

    name: str
    path: Path
    origin: str | None = None
    model: str | None = None
    base_model: str | None = None  # of the adapter that `model` names
    chat_template: str | None = None  # Jinja, or its file
    template_options: Settings = field(default_factory=dict)
    environment: str | Task | None = None
    params: Settings = field(default_factory=dict)
    test: str = ""
    demonstrations: str | None = None  # a data set, or column:NAME
    num_shots: int = 0
    system: str | None = None
    trust_code: bool | None = None
    gpus: str | None = None
    settings: Settings = field(default_factory=dict)
    trl_config: Settings = field(default_factory=dict)  # by the names of TRL; all other options override it
    epochs: float | None = None
    is_draft: bool = False  # only return the recipe
    replaces: Path | None = None  # the file that `make_recipe` overwrites with the new one
    script_folder: Path | None = None  # into which `make_recipe` has written rows


def check_name(name: str) -> None:
    if not re.fullmatch(recipes.NAME, name):
        raise ConfigError(
            f"{name!r} can't be a recipe's name: use up to 64 small letters, digits and hyphens, like my-swarm"
        )


def check_free(path: Path) -> None:
    if path.exists() or path.is_symlink():
        raise ConfigError(f"{path} exists already. Remove it, or choose another file with --out")


def check_request(request: RecipeRequest) -> None:
    check_name(request.name)
    if not request.is_draft:
        check_free(request.path)
    check_settings(request.settings, request.params)
    check_epochs(request.epochs, request.settings)
    if request.settings.get("invite_only") is False and not request.settings.get("learner.founder"):
        raise ConfigError(
            "a swarm among friends always has an owner, so leave out invite_only. To let strangers join, use `p2prl "
            "swarm create`"
        )
    if request.model is not None:
        check_source(request.model)
    if request.base_model is not None and request.model is None:
        raise ConfigError("--base-model belongs to --model ADAPTER. Write both")
    if request.environment is None and request.params:
        raise ConfigError("--param belongs to --data FILE or --env NAME. Write both")
    if request.environment is None and (request.test or request.has_code or request.num_shots):
        raise ConfigError("--test, --reward, --tools and --shots belong to --data DATA. Write both")
    if (request.reward_weights or request.reward_models or request.reward_files) and not request.has_code:
        raise ConfigError("--reward-files, --reward-weights and --reward-model belong to --reward FILE. Write both")
