"""Write a new recipe: an edited copy of an existing one, with its comments.

This reads the task and the model, and `defaults/resolve.py` settles all other values. Child processes find the model's hash
and the environment's version, and try the objective.
"""

import asyncio
import contextlib
import os
import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import tomlkit
from tomlkit import TOMLDocument

from p2prl import recipe as recipes
from p2prl.core.lineage import changes
from p2prl.core.members import Members
from p2prl.core.runs import find_recipe, stored_recipes
from p2prl.environments.sources import empty
from p2prl.errors import ConfigError, P2prlError
from p2prl.founder_code import consent
from p2prl.founder_code.agents.habits import Habits
from p2prl.models.chat.tokenizer import FolderTokenizer
from p2prl.models.chat.tool_format import ToolFormat
from p2prl.models.load import ROUNDED, have_same_writer, is_pinned_folder, model_folder
from p2prl.models.written_configs import differ_only_by_writer
from p2prl.node.startup.base_model import prepare_base
from p2prl.operations.checks.agent_check import AgentRefused
from p2prl.operations.checks.demonstration_check import check_demonstrations
from p2prl.operations.checks.first_look import FirstLook, first_look
from p2prl.operations.checks.objective_check import check_changed_objective
from p2prl.operations.consent import check_original
from p2prl.operations.defaults import trl_differences
from p2prl.operations.defaults.draft import Draft
from p2prl.operations.defaults.epochs import check_epochs, count_steps
from p2prl.operations.defaults.explanations import FIRST_TO_CHANGE, remember_choices
from p2prl.operations.defaults.facts import Facts
from p2prl.operations.defaults.gpus import Fit, parse_gpus
from p2prl.operations.defaults.lookups import HomeLookups
from p2prl.operations.defaults.presets import is_starter, shape_of
from p2prl.operations.defaults.protections import default_rate_note, lost_recovery
from p2prl.operations.defaults.resolve import choices_of, is_from_options, resolve, tell
from p2prl.operations.defaults.stages import defaults_comment
from p2prl.operations.defaults.trl_config import (
    Translation,
    names_functions,
    translate,
)
from p2prl.operations.defaults.trl_rewards import choose_rewards
from p2prl.operations.document import Settings, editable_copy, recipe_of, set_needs, set_values
from p2prl.operations.inputs.adapter import find_adapter, merged_source
from p2prl.operations.inputs.data_source import recall
from p2prl.operations.inputs.demonstrations import keep_demonstrations, set_demonstrations
from p2prl.operations.inputs.model_checks import (
    cached_model,
    check_source,
    read_chat_template,
    require_room,
    set_model,
    spell_out_targets,
)
from p2prl.operations.inputs.prompt_format import strings_of
from p2prl.operations.inputs.renewal import renew_reward_code, reward_file_of
from p2prl.operations.inputs.reward_file import RewardFile, split_choice
from p2prl.operations.inputs.task import Task, make_task, names_data
from p2prl.operations.inputs.tool_files import CodeRequest, is_url, read_code
from p2prl.operations.members.admission import key_for
from p2prl.operations.reporter import Reporter
from p2prl.operations.request_hash import hash_request, remember, written_before
from p2prl.operations.settings import dotted
from p2prl.recipe import Recipe
from p2prl.recipe.admission_key import with_key
from p2prl.recipe.presets import FOR_BUILTIN, FOR_HUB
from p2prl.recipe.revisions import defaults_of
from p2prl.recipe.sections import ToolsSection
from p2prl.runtime.paths import Home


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
    options_hash: str = ""  # of a script's options as it gave them, by which it finds the recipe that it wrote before
    replaces: Path | None = None  # the file that `make_recipe` overwrites with the new one


@dataclass(frozen=True)
class NewRecipe:
    """`fit` says what each of the request's computers will do."""

    recipe: Recipe
    fit: Fit | None
    look: FirstLook | None


def new_recipe(home: Home, request: RecipeRequest, reporter: Reporter) -> NewRecipe:
    """Write the recipe to `request.path`, which must not exist. Raises ConfigError."""
    if request.environment is None and (request.environment_factory or request.agent):
        request = replace(request, environment=empty.NAME)
    own = _own_settings(request, reporter)
    request = _with_trl_config(replace(request, settings=own))
    _check_request(request)
    label = str(request.path)
    adapter = find_adapter(home, request.model, request.base_model, reporter) if request.model else None
    if adapter is not None:  # its base model decides on all settings
        request = replace(request, model=_with_rounding(adapter.base, request.model))
    if request.chat_template is not None:
        template = read_chat_template(request.chat_template)
        request = replace(request, settings={"model.chat_template": template, **request.settings})
    starter = FOR_HUB if (request.model or "").startswith("hf:") else FOR_BUILTIN
    origin, document = editable_copy(find_recipe(home, request.origin or starter))
    if origin.has_reward_code and request.origin and not consent.stored_file(origin, home):
        # The origin may have been written in another home, and some defaults depend on its reward code.
        with contextlib.suppress(ConfigError):
            check_original(home, origin, Path(request.origin))
    _set_revision(document, origin, request)
    task = _task(home, document, origin, request, reporter)
    document["name"] = request.name
    if task is not None:
        _set_task(document, origin, request, task, reporter)
    set_demonstrations(home, document, request.demonstrations, request.params, reporter)
    given = {**({} if request.system is None else {"environment.system": request.system}), **request.settings}
    facts = _facts(home, document, origin, request, task)
    early = resolve(document, origin, given, facts)  # A wrong key is refused here, before the model is downloaded.
    model = request.model
    if adapter is not None:
        model = _with_rounding(merged_source(home, adapter, reporter), request.model)
    if early.fit is not None and early.fit.is_quantised:
        model = (model or origin.model.source) + ROUNDED
    fitted, facts = _fit_model(home, early, model, request, task, reporter)
    if request.trl_config:
        fitted |= _trl_rewards(early.recipe, replace(request, settings=own), reporter)
    draft = resolve(document, origin, given, replace(facts, fitted=fitted))
    document = draft.document
    _tell_of_origin(draft, request, reporter)
    tell(draft, reporter)
    for note in spell_out_targets(document, home):
        reporter.note(note)
    _keep_model_path(home, document, request)
    if request.trl_config:
        _finish_trl_config(document, replace(request, settings=own), fitted, reporter)
    _warn_of_replaced(document, own, reporter)
    set_needs(document, label)
    recipe = recipe_of(document, label)
    text = tomlkit.dumps(document)
    if is_starter(origin):  # A copy of a founder's recipe keeps that one's comment.
        text = f"{text.rstrip()}\n\n{defaults_comment(document, dotted(request.settings))}\n"
    if model not in (None, origin.model.source) or task is not None:
        text = re.sub(r"\A(#.*\n|\s*\n)*", "", text)  # the header comment describes the old model and task
        text = f"# {_title(recipe)}\n{FIRST_TO_CHANGE}{text}"
    request_hash = hash_request(request.options_hash, origin, recipe) if request.options_hash else ""
    earlier = written_before(home, request_hash, request.replaces) if request_hash else None
    if earlier and earlier[0].swarm_id != recipe.swarm_id:
        reporter.warn(
            "This recipe keeps the settings that the same request gave before, so that its swarm goes on. A new recipe "
            f"would change {'; '.join(changes(earlier[0], recipe))}. To begin a new run with that, set attempt="
            f"{recipe.attempt + 1}."
        )
        recipe, text = earlier
    if request.is_draft:
        return NewRecipe(recipe=recipe, fit=draft.fit, look=None)
    require_room(home, recipe)
    _tell_of_protections(home, recipe, request.settings, reporter)
    if request.has_tools:
        _note_differences(home, recipe, reporter)
    if recipe.learner.training != "lora" and any(key.startswith("learner.lora") for key in request.settings):
        reporter.warn(
            "learner.lora has no effect, since all weights are trained. For LoRA, add --set learner.training=lora"
        )
    if recipe.objective != origin.objective and request.settings:
        check_changed_objective(recipe, request.settings, reporter)
    _write(request.path, with_key(text, _admission_key(home, recipe, origin, request, reporter)))
    remember_choices(home, recipe, choices_of(draft, recipe), origin)
    if request_hash:
        remember(home, request_hash, recipe)
    if recipe.swarm_id == origin.swarm_id:
        reporter.note(f"It has the settings of the recipe {origin.name}: nodes that know that one show its name.")
    shows_data = task is not None and task.is_data and bool(model or cached_model(home, recipe.model.source))
    has_new_task = task is not None or bool(request.demonstrations)
    runs_code = has_new_task and _may_call_reward(home, recipe, request, reporter)
    calls_reward = task is not None and runs_code
    if recipe.warm_start.hash:
        keep_demonstrations(home, origin)
        _check_demonstrations(home, recipe, request, reporter, runs_code)
    look = None
    if shows_data or calls_reward:
        try:
            look = first_look(home, recipe, reporter, calls_reward=calls_reward)
        except AgentRefused:
            request.path.unlink()
            raise
        except P2prlError as error:
            reporter.warn(str(error))
    return NewRecipe(recipe=recipe, fit=draft.fit, look=look)


def _check_demonstrations(
    home: Home, recipe: Recipe, request: RecipeRequest, reporter: Reporter, runs_code: bool
) -> None:
    """A recipe whose warm start can't be made is taken back."""
    try:
        asyncio.run(prepare_base(recipe, home))
        check_demonstrations(home, recipe, reporter, runs_code=runs_code, source=request.demonstrations)
    except ConfigError:
        request.path.unlink()
        raise
    except P2prlError as error:
        reporter.warn(f"The demonstrations were not checked: {error}")


def _own_settings(request: RecipeRequest, reporter: Reporter) -> Settings:
    settings = dotted(request.settings)
    tables = sorted(request.settings.keys() - settings.keys() - {"objective.options"})
    flattens_tables = defaults_of(settings.get("revision")).flattens_tables
    if tables and not flattens_tables:  # the swarms of earlier releases were founded this way
        reporter.warn(
            f"In this revision, a table replaces all of {', '.join(tables)}, and may be overruled. Use dotted keys."
        )
        return request.settings
    if request.system is not None and settings.get("environment.system", request.system) != request.system:
        reporter.warn("The setting environment.system replaces the system prompt that you gave beside it.")
    return settings


def _trl_settings(request: RecipeRequest, translation: Translation) -> Settings:
    """Return the translated settings that no other option overrides."""
    options = {
        "environment.system": request.system,
        "reward.weights": request.reward_weights or None,
        "learner.last_version": request.epochs,
    }
    overridden = (*request.settings, *(key for key, value in options.items() if value is not None))
    return {key: value for key, value in translation.settings.items() if not key.startswith(overridden)}


def _translate(request: RecipeRequest, last_version: int = 0) -> Translation:
    is_exact = defaults_of(request.settings.get("revision")).translates_trl_exactly
    return translate(request.trl_config, last_version, request.settings.get("objective.name"), is_exact=is_exact)


def _given_weights(
    request: RecipeRequest, weights: dict[str, float], tools: Mapping[str, Any], reporter: Reporter
) -> dict[str, float]:
    """Return the reward functions' weights as the settings or TRL's config change them."""
    given = request.settings.get("reward.weights")
    if isinstance(given, list) and len(given) == len(weights) and all(type(each) in (int, float) for each in given):
        return dict(zip(weights, given, strict=True))
    is_open = given is None and not request.reward_weights and "reward.weights" not in _translate(request).settings
    # An environment or an agent adds its reward to those that the config lists.
    own = {tools.get(key, "").rpartition(":")[2] for key in ("environment", "agent")}
    listed = [name for name in weights if name not in own]
    config = request.trl_config
    defaults = defaults_of(request.settings.get("revision"))
    if not (is_open and listed and names_functions(config) and defaults.translates_trl_exactly):
        return weights
    choice = split_choice(request.reward or "")
    rewards = choose_rewards(config, weights, listed, defaults, are_named=bool(choice and choice[1]))
    if rewards.warning:
        reporter.warn(rewards.warning)
    return rewards.weights


def _with_trl_config(request: RecipeRequest) -> RecipeRequest:
    translation = _translate(request)
    has_end = request.epochs is not None or "learner.last_version" in request.settings
    settings = {**_trl_settings(request, translation), **request.settings}
    return replace(request, settings=settings, epochs=request.epochs if has_end else translation.epochs)


def _trl_rewards(recipe: Recipe, request: RecipeRequest, reporter: Reporter) -> Settings:
    """Return what TRL's config changes in the reward functions of a recipe that is copied."""
    weights = dict(zip(recipe.reward.functions, recipe.reward.all_weights, strict=True))
    untold = Reporter() if request.has_code else reporter  # New code has had its warning when it was read.
    given = _given_weights(request, weights, recipe.tools.model_dump(), untold)
    return {} if given == weights else {"reward.functions": [*given], "reward.weights": [*given.values()]}


def _finish_trl_config(document: TOMLDocument, request: RecipeRequest, fitted: Settings, reporter: Reporter) -> None:
    """Add what depends on the length of the run, and say what became of the config."""
    recipe = recipe_of(document, str(request.path))
    translation = _translate(request, recipe.learner.last_version)
    rewards = {key: value for key, value in fitted.items() if key.startswith("reward.")}
    settings = {**_trl_settings(request, translation), **rewards}
    early = _translate(request).settings
    set_values(document, {key: value for key, value in settings.items() if key not in early})
    if settings.get("learner.versions"):
        count_steps(document)
    listed = ", ".join(f"{key}={value!s:.80}" for key, value in settings.items())
    reporter.note(
        f"TRL's config gives {listed or 'no further setting'}. The objective is {recipe.objective.name} (objective.name)."
    )
    if request.trl_config.get("use_peft") and "learner.lora.targets" not in {*settings, *request.settings}:
        reporter.note(
            "The adapter covers all linear layers. Without target_modules, peft would adapt fewer, usually q_proj and "
            "v_proj. To choose them, set learner.lora.targets."
        )
    if translation.left_out:
        reporter.warn("These settings of TRL are not applied:")
    for line in translation.report:
        reporter.note(line)


def _tell_of_protections(home: Home, recipe: Recipe, settings: Settings, reporter: Reporter) -> None:
    if recipe.model.source.startswith("builtin:"):  # Its rate is fixed by default.
        return
    is_fixed = "learner.learning_rate" in settings and not recipe.learner.max_step_kl
    if is_fixed and recipe.learner.optimiser == "adamw" and recipe.defaults.chooses_training:
        with suppress(ConfigError):  # The model may not be here yet.
            reporter.note(default_rate_note(recipe, shape_of(recipe.model.source, home).size))
    if warning := lost_recovery(recipe, settings):
        reporter.warn(warning)


def _warn_of_replaced(document: TOMLDocument, settings: Settings, reporter: Reporter) -> None:
    written = {"learner.counts_rows": False} | dotted(document.unwrap())  # A rule may have dropped that key.
    for key, value in dotted(settings).items():
        if written.get(key, value) != value and not isinstance(written[key], list):  # lists are only completed
            reporter.warn(f"{key} is {written[key]!r} instead of {value!r}, since another of your options decides it.")


def _keep_model_path(home: Home, document: TOMLDocument, request: RecipeRequest) -> None:
    """Name a model's folder as an earlier recipe of this name did, so that a move or an update makes no other swarm.

    The path is part of the swarm's id, though nodes find the model by the hash that follows it. That hash covers
    the config as transformers wrote it.
    """
    model = recipe_of(document, str(request.path)).model
    if not is_pinned_folder(model.source):
        return
    known = [recipe for recipe, _ in stored_recipes(home)]
    with suppress(ConfigError):
        known += [recipes.load(request.replaces)] if request.replaces else []
    folder = model_folder(model.source, home.models)
    earlier = [each.model for each in known if each.name == request.name and is_pinned_folder(each.model.source)]
    same = [each for each in earlier if each.files == model.files]
    for each in earlier:
        other = model_folder(each.source, home.models)
        if each.hash == model.hash and not have_same_writer(folder, other) and differ_only_by_writer(folder, other):
            same.append(each)
    if same and model.source not in [each.source for each in same]:
        set_values(document, {"model.source": same[0].source, "model.files": same[0].files})


def _admission_key(home: Home, recipe: Recipe, origin: Recipe, request: RecipeRequest, reporter: Reporter) -> bytes:
    """Return the file's key. There is none if the founder sets invite_only, or copies a private recipe that has none."""
    if not recipe.invite_only:
        return b""
    if "invite_only" in request.settings:
        if Members(home, recipe.root_id).file_secret:
            reporter.warn(
                f"The earlier file of this swarm still admits its holder. To end that: {home.command} swarm revoke"
            )
        return b""
    origin_key = recipes.find_key(request.origin, (home.recipes,)) if request.origin else b""
    if origin.invite_only and (not origin_key or origin.swarm_id == recipe.swarm_id):
        return origin_key
    return key_for(home, recipe, request.replaces)


def _note_differences(home: Home, recipe: Recipe, reporter: Reporter) -> None:
    bundle = consent.stored_bundle(recipe, home)
    assert bundle is not None, "it has just been stored"
    folder = cached_model(home, recipe.model.source)
    is_native = folder is None or ToolFormat(FolderTokenizer(folder, recipe.model.tokenizer_options)).is_native
    for note in trl_differences.differences(recipe, bundle, is_native):
        reporter.note(note)


def _may_call_reward(home: Home, recipe: Recipe, request: RecipeRequest, reporter: Reporter) -> bool:
    """Code that the user has just named may run once. Code that came with another recipe needs their consent."""
    if not recipe.has_reward_code or request.trust_code is False:
        return False
    if request.trust_code:
        consent.decide(home, recipe.reward.hash, True)
    answer = consent.stored_consent(home, recipe.reward.hash)
    if answer or (answer is None and request.has_code):
        return True
    reporter.note("The reward functions were not tried. To let them run, add --trust-code")
    return False


def check_name(name: str) -> None:
    if not re.fullmatch(recipes.NAME, name):
        raise ConfigError(
            f"{name!r} can't be a recipe's name: use up to 64 small letters, digits and hyphens, like my-swarm"
        )


def check_free(path: Path) -> None:
    if path.exists() or path.is_symlink():
        raise ConfigError(f"{path} exists already. Remove it, or choose another file with --out")


def _check_request(request: RecipeRequest) -> None:
    check_name(request.name)
    if not request.is_draft:
        check_free(request.path)
    check_epochs(request.epochs, request.settings)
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


def _with_rounding(source: str, like: str | None) -> str:
    return source + ROUNDED if (like or "").endswith(ROUNDED) else source


def _set_revision(document: TOMLDocument, origin: Recipe, request: RecipeRequest) -> None:
    """Settle the revision first, since the data's conversion and the defaults depend on it."""
    default = recipes.REVISION if is_starter(origin) else origin.revision
    document["revision"] = request.settings.get("revision", default)
    if not defaults_of(document["revision"]).is_invite_only:
        document.pop("invite_only", None)
    elif not request.settings.get("learner.founder", origin.learner.founder):
        document.setdefault("invite_only", True)
    recipe_of(document, str(request.path))


def _task(
    home: Home, document: TOMLDocument, origin: Recipe, request: RecipeRequest, reporter: Reporter
) -> Task | None:
    """Make the request's task, and settle the document's [reward]. New data keeps the origin's way of scoring."""
    name = request.environment
    is_data = isinstance(name, str) and names_data(name)
    reward = None
    if origin.has_reward_code and not request.has_code:
        if name is None or (is_data and "grader" not in request.params):
            reward = _keep_reward(home, document, origin, request, reporter)
        else:
            reporter.warn(
                f"The task's grader replaces {', '.join(origin.reward.functions)}. To keep them, add --reward FILE"
            )
            del document["reward"]
    if origin.has_tools and (request.has_code or "reward" not in document):
        del document["tools"]
        if not request.has_tools:
            reporter.warn(
                f"The tools of {origin.name} are left out. To keep them, add --tools, --environment-factory or --agent"
            )
    if not isinstance(name, str):
        return name
    tools = {}
    if request.has_code:
        reward, tools = read_code(request, request.name, reporter)
        if reward is not None:
            reward.weights = _given_weights(request, reward.weights, tools, reporter)
    source = recall(home, origin.environment.name) if is_data else None
    kept = source.chosen_params(origin.environment) if source and not request.has_code else {}
    if names := sorted(kept.keys() - request.params.keys()):
        reporter.note(f"The data keeps these parameters of {origin.name}: {', '.join(names)}. --param changes them.")
    params = {**kept, **request.params}
    resets = ToolsSection.model_validate(tools or document.unwrap().get("tools", {})).rows_are_tasks
    task = make_task(
        home,
        name,
        params,
        reporter,
        test=request.test,
        reward=reward,
        num_shots=request.num_shots,
        has_reset=resets,
    )
    if reward is not None and request.has_code:
        is_chat = task.is_chat or name == empty.NAME
        document["reward"] = reward.section(home, request.path.parent, is_chat, reporter)
    if tools:
        document["tools"] = tools
    return task


def _keep_reward(
    home: Home, document: TOMLDocument, origin: Recipe, request: RecipeRequest, reporter: Reporter
) -> RewardFile | None:
    """Keep the origin's reward code, with any edits of its file. Returns it where new data must be checked against it."""
    folder = Path(request.origin).parent if request.origin and os.path.isfile(request.origin) else None
    if copy := consent.stored_file(origin, home):  # one that came from peers is kept under the origin's swarm id
        consent.store(home, copy.read_bytes())
    if folder is not None:
        renew_reward_code(home, document, origin, folder, reporter)
    kept = recipe_of(document, origin.name)
    reporter.note(f"The reward functions are those of {origin.name}: {', '.join(kept.reward.functions)}.")
    return None if request.environment is None else reward_file_of(home, kept, folder)


def _set_task(document: TOMLDocument, origin: Recipe, request: RecipeRequest, task: Task, reporter: Reporter) -> None:
    document["environment"] = task.environment
    if task.is_data and origin.environment.system and request.system is None:
        set_values(document, {"environment.system": origin.environment.system})
        reporter.note(f"The system prompt is that of {origin.name}. To remove it, add --system ''")


def _facts(home: Home, document: TOMLDocument, origin: Recipe, request: RecipeRequest, task: Task | None) -> Facts:
    code = task.reward if task is not None and request.agent and not origin.has_tools else None
    return Facts(
        lookups=HomeLookups(home),
        label=str(request.path),
        source=request.model or origin.model.source,
        is_from_starter=is_starter(origin),
        names_model=request.model is not None,
        names_origin=request.origin is not None,
        has_task=task is not None,
        has_own_data=task is not None and task.is_data and (request.origin is None or task is request.environment),
        has_tools="tools" in document,
        has_server=is_url(request.environment_factory or ""),
        agent=Habits(code.bundle) if code else None,
        epochs=request.epochs,
        cards=None if request.gpus is None else parse_gpus(request.gpus),
    )


def _fit_model(
    home: Home, early: Draft, source: str | None, request: RecipeRequest, task: Task | None, reporter: Reporter
) -> tuple[dict[str, Any], Facts]:
    """Prepare the model. Return the values that its files and its chat template decide, and the facts with it."""
    before = early.recipe
    document = early.edit()
    strings = strings_of(home, document, task)
    for note in set_model(document, source, home, request.template_options, request.settings, strings):
        reporter.note(note)
    after = early.recipe
    fitted = {"model": document["model"]}
    if after.learner.lora != before.learner.lora:
        fitted["learner.lora.targets"] = list(after.learner.lora.targets)
    length = after.sampling.max_new_tokens
    thinking_tokens = length if length != before.sampling.max_new_tokens else None
    return fitted, replace(early.facts, is_prepared=True, fit=early.fit, thinking_tokens=thinking_tokens)


def _tell_of_origin(draft: Draft, request: RecipeRequest, reporter: Reporter) -> None:
    if request.origin is None:
        return
    if not draft.facts.is_from_starter:
        reporter.note(f"The settings come from {request.origin}. Without --from, a recipe gets the current defaults.")
    told = {message.text.partition(" = ")[0] for message in draft.messages} | {*dotted(draft.given), "needs"}
    keys = {each.partition(":")[0]: each for each in changes(draft.origin, draft.recipe)}
    if replaced := [each for key, each in keys.items() if key not in told and not is_from_options(key)]:
        cause = "Current defaults" if draft.facts.is_from_starter else "Your choices also"
        reporter.note(f"{cause} replace these settings of {request.origin}: {'; '.join(replaced)}.")


def _title(recipe: Recipe) -> str:
    """Return what the page of a node says about the swarm."""
    model = recipe.model.short_name
    tasks = ", ".join(
        re.sub(r"^.*:|(-[0-9a-f]{8})?\.\w+$", "", member.name).replace("_", " ")
        for member in recipe.environment.members
    )
    if recipe.environment.name == empty.NAME:
        role = "as the agent" if recipe.tools.agent else "in the environment"
        return f"{model} learns to act {role} {recipe.tools.environment_name}."
    is_data = recipe.environment.name.startswith("dataset:")
    return f'{model} learns from the data set "{tasks}".' if is_data else f"{model} learns {tasks}."


def _write(path: Path, text: str) -> None:
    recipes.parse(text, str(path))  # its title counts towards the size limit
    try:
        with path.open("x", encoding="utf-8") as file:
            file.write(text)
    except OSError as error:
        raise ConfigError(f"can't write {path}: {error.strerror}. Choose another file with --out") from error
