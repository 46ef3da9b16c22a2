"""Write a new recipe, from an empty document or from a copy of another recipe.

This reads the task and the model, and `defaults/resolve.py` settles all other values in one pass. Child processes find the
model's hash and the environment's version, and try the objective.
"""

import asyncio
import contextlib
import os
import re
import shlex
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import tomlkit
from tomlkit import TOMLDocument

from p2prl import recipe as recipes
from p2prl.core.lineage import changes
from p2prl.core.runs import Run, find_run, runs_called, same_successor, stored_recipes
from p2prl.data.gallery import ImageRules
from p2prl.environments.sources import empty
from p2prl.errors import ConfigError, P2prlError
from p2prl.founder_code import consent
from p2prl.founder_code.agents.habits import Habits
from p2prl.founder_code.messages import ToolRefused
from p2prl.models.chat.tokenizer import FolderTokenizer
from p2prl.models.chat.tool_format import ToolFormat
from p2prl.models.load import ROUNDED, have_same_writer, is_pinned_folder, keep_path_here, model_folder
from p2prl.models.written_configs import differ_only_by_writer
from p2prl.node.startup.base_model import prepare_base
from p2prl.operations.checks.agent_check import AgentRefused
from p2prl.operations.checks.demonstration_check import check_demonstrations
from p2prl.operations.checks.first_look import FirstLook, first_look
from p2prl.operations.checks.objective_check import check_changed_objective
from p2prl.operations.consent import check_original
from p2prl.operations.defaults import trl_differences
from p2prl.operations.defaults.draft import Choice, Draft
from p2prl.operations.defaults.explanations import FIRST_TO_CHANGE, remember_choices
from p2prl.operations.defaults.facts import Facts
from p2prl.operations.defaults.gpus import Fit, parse_gpus
from p2prl.operations.defaults.lookups import HomeLookups
from p2prl.operations.defaults.protections import lost_recovery
from p2prl.operations.defaults.resolve import (
    AFTER_MODEL,
    BEFORE_MODEL,
    Rule,
    choices_of,
    is_from_options,
    resolve,
    tell,
)
from p2prl.operations.document import Settings, recipe_of, set_values
from p2prl.operations.inputs.adapter import Adapter, find_adapter, merged_source
from p2prl.operations.inputs.data_source import recall
from p2prl.operations.inputs.demonstrations import keep_demonstrations
from p2prl.operations.inputs.images import rules_of_model
from p2prl.operations.inputs.kept_data import note_written
from p2prl.operations.inputs.model_checks import (
    cached_model,
    read_chat_template,
    require_room,
    set_model,
    spell_out_targets,
)
from p2prl.operations.inputs.prompt_format import strings_of
from p2prl.operations.inputs.renewal import read_demonstrations, renew_demonstrations, renew_reward_code, reward_file_of
from p2prl.operations.inputs.reward_file import RewardFile
from p2prl.operations.inputs.shared_data import share_columns, tell_what_members_get
from p2prl.operations.inputs.task import Task, make_task, names_data
from p2prl.operations.inputs.tool_files import read_code
from p2prl.operations.inputs.trained_rows import keep_trained_out, stages_of_base, stages_of_export
from p2prl.operations.origin import Origin, find_origin
from p2prl.operations.recipe_request import RecipeRequest, check_request
from p2prl.operations.reporter import Reporter
from p2prl.operations.request_hash import hash_request, remember, written_before
from p2prl.operations.settings import dotted
from p2prl.operations.trl_request import follow_schedule, given_weights, weigh_rewards, with_trl_config
from p2prl.operations.upgrade import check_current
from p2prl.recipe import Recipe
from p2prl.recipe.presets import STARTERS
from p2prl.recipe.sections import ToolsSection
from p2prl.records import MAX_STORED_PIXELS
from p2prl.runtime.paths import Home

MAX_PIXELS = "model.images.max_pixels"


@dataclass(frozen=True)
class NewRecipe:
    """`fit` says what each of the request's computers will do."""

    recipe: Recipe
    fit: Fit | None
    look: FirstLook | None


def new_recipe(home: Home, request: RecipeRequest, reporter: Reporter) -> NewRecipe:
    """Write the recipe to `request.path`, which must not exist. Raises ConfigError."""
    asked = request
    if request.environment is None and (request.environment_factory or request.agent):
        request = replace(request, environment=empty.NAME)
    own = replace(request, settings=_own_settings(request, reporter))
    request = with_trl_config(own)
    check_request(request)
    adapter = find_adapter(home, request.model, request.base_model, reporter) if request.model else None
    if adapter is not None:  # its base model decides on all settings
        request = replace(request, model=_with_rounding(adapter.base, request.model))
    if request.chat_template is not None:
        template = read_chat_template(request.chat_template)
        request = replace(request, settings={"model.chat_template": template, **request.settings})
    origin = find_origin(home, request.origin, request.model, reporter, keeps_task=request.environment is None)
    task = _write_task(home, origin, request, reporter)
    system = {} if request.system is None else {"environment.system": request.system}
    rules = [
        *BEFORE_MODEL,
        Rule(partial(_prepare_model, home, request, adapter, task, reporter), ()),
        *([Rule(partial(weigh_rewards, own, reporter), ())] if request.trl_config else ()),
        *AFTER_MODEL,
        Rule(partial(_spell_out_targets, home), ()),
        *([Rule(partial(follow_schedule, own), ("learner.", "eval."))] if request.trl_config else ()),
    ]
    given = {**origin.stated, **system, **request.settings}
    draft = resolve(origin.document, origin.recipe, given, _facts(home, origin, request, task), rules)
    check_current(draft.recipe)
    _tell_of_origin(draft, origin, request, reporter)
    tell(draft, reporter)
    _warn_of_replaced(draft.document, own.settings, reporter)
    request_hash = "" if isinstance(asked.environment, Task) else hash_request(home, asked, origin, draft.recipe)
    earlier = written_before(home, request_hash, request.replaces) if request_hash else None
    recipe, text = _final(home, Run(draft.recipe, _text(draft, origin, task)), earlier, request, reporter)
    if request.is_draft:
        return NewRecipe(recipe=recipe, fit=draft.fit, look=None)
    if not recipe.is_outdated:
        _check_settings(home, recipe, origin.recipe, request, reporter)
    _write(request.path, text)
    tell_what_members_get(home, recipe, reporter)
    remember_choices(home, recipe, choices_of(draft, recipe), origin.recipe)
    note_written(home, recipe, request.replaces or request.path)
    if request_hash:
        remember(home, request_hash, recipe)
    if recipe.swarm_id == origin.run.recipe.swarm_id:
        reporter.note(
            f"It has the settings of the recipe {origin.recipe.name}: nodes that know that one show its name."
        )
    look = None if recipe.is_outdated else _try_task(home, recipe, origin.recipe, request, task, reporter)
    return NewRecipe(recipe=recipe, fit=draft.fit, look=look)


def _text(draft: Draft, origin: Origin, task: Task | None) -> str:
    """Return the recipe's file. Its first line says what the model learns."""
    text = tomlkit.dumps(draft.document)
    keeps_title = task is None and draft.recipe.model.source == origin.recipe.model.source
    if keeps_title and origin.shipped not in STARTERS:
        return text
    title = recipes.title_of(origin.run.text) if keeps_title else _title(draft.recipe)
    return f"# {title}\n{FIRST_TO_CHANGE}" + re.sub(r"\A(#.*\n|\s*\n)*", "", text)


def _final(home: Home, new: Run, earlier: Run | None, request: RecipeRequest, reporter: Reporter) -> Run:
    """Return the recipe that the same request wrote `earlier`, or else the new one. Say so if a run is concerned."""
    recipe = new.recipe
    again = f"set attempt={recipe.attempt + 1}"
    if earlier and earlier.recipe.is_outdated:
        step = f"To train it on: {home.command} recipe continue --from {earlier.id}"
        is_continued = not find_run(home, earlier.id).recipe.is_outdated
        reporter.warn(
            f"This is the recipe of the run {earlier.label}, which an earlier release began. To begin a new run with today's "
            f"defaults, {again}.{'' if is_continued else ' ' + step}"
        )
        return earlier
    if earlier and earlier.recipe.swarm_id != recipe.swarm_id:
        reporter.warn(
            "This recipe keeps the settings that the same request gave before, so that its swarm goes on. A new recipe "
            f"would change {'; '.join(changes(earlier.recipe, recipe))}. To begin a new run with that, {again}."
        )
        return earlier
    namesakes = runs_called(home, recipe.name)
    is_known = any(run.recipe.root_id == recipe.swarm_id for run in namesakes) or same_successor(home, recipe)
    if namesakes and not is_known and namesakes[0].recipe.attempt >= recipe.attempt:
        run = namesakes[0]
        file = shlex.quote(str(request.replaces or request.path))
        reporter.warn(
            f"This home has a run {run.label}, but this recipe differs from it in {'; '.join(changes(run.recipe, recipe))}. "
            f"So it would begin at version 0. To go on from that run's weights: {home.command} recipe continue {file} "
            f"--from {run.id}"
        )
    return new


def _check_settings(home: Home, recipe: Recipe, origin: Recipe, request: RecipeRequest, reporter: Reporter) -> None:
    require_room(home, recipe)
    if warning := lost_recovery(recipe, request.settings):
        reporter.warn(warning)
    if request.has_tools:
        _note_differences(home, recipe, reporter)
    if recipe.learner.training != "lora" and any(key.startswith("learner.lora") for key in request.settings):
        reporter.warn(
            "learner.lora has no effect, since all weights are trained. For LoRA, add --set learner.training=lora"
        )
    if recipe.objective != origin.objective and any(key.startswith("objective") for key in request.settings):
        check_changed_objective(recipe, request.settings, reporter)


def _try_task(
    home: Home, recipe: Recipe, origin: Recipe, request: RecipeRequest, task: Task | None, reporter: Reporter
) -> FirstLook | None:
    """Check the demonstrations, and call the rewards once. The written file is taken back if that shows it can't train."""
    shows_data = task is not None and task.is_data and bool(request.model or cached_model(home, recipe.model.source))
    has_new_task = task is not None or bool(request.demonstrations)
    runs_code = has_new_task and _may_call_reward(home, recipe, request, reporter)
    calls_reward = task is not None and runs_code
    if recipe.warm_start.hash:
        keep_demonstrations(home, origin)
        _check_demonstrations(home, recipe, request, reporter, runs_code)
    if shows_data or calls_reward:
        try:
            return first_look(home, recipe, reporter, calls_reward=calls_reward)
        except AgentRefused, ToolRefused:
            request.path.unlink()
            raise
        except P2prlError as error:
            reporter.warn(str(error))
    return None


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
    if request.system is not None and settings.get("environment.system", request.system) != request.system:
        reporter.warn("The setting environment.system replaces the system prompt that you gave beside it.")
    return settings


def _warn_of_replaced(document: TOMLDocument, settings: Settings, reporter: Reporter) -> None:
    written = {"learner.counts_rows": False} | dotted(document.unwrap())  # A rule may have dropped that key.
    for key, value in dotted(settings).items():
        if written.get(key, value) != value and not isinstance(written[key], list):  # lists are only completed
            reporter.warn(f"{key} is {written[key]!r} instead of {value!r}, since another of your options decides it.")


def _keep_model_files(home: Home, document: TOMLDocument, request: RecipeRequest) -> None:
    """Give a folder the hash that it has in an earlier recipe of this name, if only an update of transformers has changed it.

    That hash covers the config as transformers wrote it.
    """
    model = recipe_of(document, str(request.path)).model
    if not is_pinned_folder(model.source):
        return
    known = [recipe for recipe, _ in stored_recipes(home)]
    with suppress(ConfigError):
        known += [recipes.load(request.replaces)] if request.replaces else []
    folder = model_folder(model.source, home.models)
    earlier = [each.model for each in known if each.name == request.name and is_pinned_folder(each.model.source)]
    for each in earlier if model.files not in [each.files for each in earlier] else ():
        other = model_folder(each.source, home.models)
        if each.hash == model.hash and not have_same_writer(folder, other) and differ_only_by_writer(folder, other):
            set_values(document, {"model.source": keep_path_here(each.source, home.models), "model.files": each.files})
            return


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


def _with_rounding(source: str, like: str | None) -> str:
    return source + ROUNDED if (like or "").endswith(ROUNDED) else source


def _write_task(home: Home, origin: Origin, request: RecipeRequest, reporter: Reporter) -> Task | None:
    """Write the name, the task and the demonstrations into the origin's document. Return the task if it is new."""
    document = origin.document
    copied = origin.recipe
    if copied.has_reward_code and request.origin and not consent.stored_file(copied, home):
        # The origin may have been written in another home, and some defaults depend on its reward code.
        with contextlib.suppress(ConfigError):
            check_original(home, copied, Path(request.origin))
    if request.settings.get("learner.founder", copied.learner.founder):
        document.pop("invite_only", None)
    else:
        document["invite_only"] = True
    max_pixels = request.settings.get(MAX_PIXELS, copied.model.images.max_pixels)
    if not isinstance(max_pixels, int) or not 0 <= max_pixels <= MAX_STORED_PIXELS:
        raise ConfigError(f"{MAX_PIXELS} must be a whole number of up to {MAX_STORED_PIXELS}. Correct it")
    if 0 < max_pixels < copied.model.images.max_pixels and request.environment is None:
        raise ConfigError(f"the stored images may be larger than that {MAX_PIXELS}. Name the data again with --data")
    images = rules_of_model(home, request.model or copied.model.source, max_pixels, request.script_folder)
    task = _task(home, document, copied, request, reporter, images)
    document["name"] = request.name
    if task is not None:
        _set_task(document, copied, request, task, reporter)
    if request.model and request.model.startswith("folder:"):
        exported = Path(request.model.removeprefix("folder:").removesuffix(ROUNDED)).expanduser()
        keep_trained_out(home, document, copied, stages_of_export(home, exported), reporter)
    elif not request.model:
        keep_trained_out(home, document, copied, stages_of_base(home, copied), reporter)
    read_demonstrations(home, document, request.demonstrations, request.params, reporter, images)
    if request.demonstrations is None:
        renew_demonstrations(home, document, copied, reporter, images)
    is_converted = task and task is not request.environment and (task.reward is not None) == ("reward" in document)
    share_columns(
        home,
        document,
        copied,
        lambda recipe: _may_call_reward(home, recipe, request, Reporter()),
        converted=task.environment["name"] if task and is_converted else "",
    )
    return task


def _task(
    home: Home, document: TOMLDocument, origin: Recipe, request: RecipeRequest, reporter: Reporter, images: ImageRules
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
            reward.weights = given_weights(request, reward.weights, tools, reporter)
    source = recall(home, origin.environment.name) if is_data else None
    kept = source.chosen_params(origin.environment) if source and not request.has_code else {}
    if names := sorted(kept.keys() - request.params.keys()):
        reporter.note(f"The data keeps these parameters of {origin.name}: {', '.join(names)}. --param changes them.")
    params = {**kept, **request.params}
    task = make_task(
        home,
        name,
        params,
        reporter,
        test=request.test,
        reward=reward,
        num_shots=request.num_shots,
        tools=ToolsSection.model_validate(tools or document.unwrap().get("tools", {})),
        images=images,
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


def _facts(home: Home, origin: Origin, request: RecipeRequest, task: Task | None) -> Facts:
    code = task.reward if task is not None and request.agent and not origin.recipe.has_tools else None
    return Facts(
        lookups=HomeLookups(home),
        label=str(request.path),
        source=request.model or origin.recipe.model.source,
        is_fresh=origin.is_fresh,
        names_model=request.model is not None,
        names_origin=request.origin is not None,
        has_task=task is not None,
        has_own_data=task is not None and task.is_data and (request.origin is None or task is request.environment),
        has_tools="tools" in origin.document,
        agent=Habits(code.bundle) if code else None,
        epochs=request.epochs,
        cards=None if request.gpus is None else parse_gpus(request.gpus),
    )


def _prepare_model(
    home: Home, request: RecipeRequest, adapter: Adapter | None, task: Task | None, reporter: Reporter, draft: Draft
) -> None:
    """A rule: download the model, and set the values that its files and its chat template decide."""
    length = draft.recipe.sampling.max_new_tokens  # This refuses a wrong key before the download.
    source = request.model
    if adapter is not None:
        source = _with_rounding(merged_source(home, adapter, reporter), request.model)
    if draft.fit is not None and draft.fit.is_quantised:
        source = (source or draft.origin.model.source) + ROUNDED
    document = draft.edit()
    strings = strings_of(home, document, task)
    for note in set_model(document, source, home, request.template_options, draft.given, strings):
        reporter.note(note)
    _keep_model_files(home, document, request)
    if (needed := draft.recipe.sampling.max_new_tokens) != length:
        draft.reasons["sampling.max_new_tokens"] = Choice(needed, "default", "the model thinks before it answers")


def _spell_out_targets(home: Home, draft: Draft) -> None:
    for note in spell_out_targets(draft.edit(), home):
        draft.note(note)


def _tell_of_origin(draft: Draft, origin: Origin, request: RecipeRequest, reporter: Reporter) -> None:
    if request.origin is None:
        return
    if not origin.is_fresh:
        reporter.note(f"The settings come from {request.origin}. Without --from, a recipe gets the current defaults.")
    told = {message.text.partition(" = ")[0] for message in draft.messages} | {*dotted(draft.given), "needs"}
    keys = {each.partition(":")[0]: each for each in changes(origin.run.recipe, draft.recipe)}
    if replaced := [each for key, each in keys.items() if key not in told and not is_from_options(key)]:
        cause = "Current defaults" if origin.is_fresh or origin.run.recipe.is_outdated else "Your choices also"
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
