"""Change a run without losing its weights or its members.

A recipe's hash is its swarm's id, so an edit makes a new swarm. `continue_run` signs the edited recipe as the successor of
the old one, starting from one of its versions. `follow_successor` moves this node to a successor.
"""

import asyncio
import os
import shlex
import shutil
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import msgspec
import tomlkit
from tomlkit import TOMLDocument
from tomlkit.exceptions import TOMLKitError

from p2prl import config
from p2prl import recipe as recipes
from p2prl.config import NodeConfig
from p2prl.core.lineage import Lineage, VerifiedSuccessor, changes, incompatibility
from p2prl.core.members import Members, Ticket, file_secret
from p2prl.core.runs import Run, all_runs, find_run, runs_called
from p2prl.errors import ConfigError, StoreError
from p2prl.founder_code.consent import stored_consent
from p2prl.node.node import known_addresses, try_reward_code
from p2prl.node.startup.inheritance import carry_optimiser, keep_reference, link_weights, optimiser_change
from p2prl.node.storage.stored_versions import StoredVersions, versions_of
from p2prl.operations.checks.demonstration_check import check_demonstrations
from p2prl.operations.checks.objective_check import check_changed_objective
from p2prl.operations.consent import settle_consent
from p2prl.operations.defaults.epochs import check_epochs, extend_decay
from p2prl.operations.defaults.explanations import remember_choices
from p2prl.operations.defaults.facts import Facts
from p2prl.operations.defaults.lookups import HomeLookups
from p2prl.operations.defaults.protections import lost_recovery
from p2prl.operations.defaults.resolve import SUCCESSOR, choices_of, resolve, tell
from p2prl.operations.defaults.stages import inherit_open_values
from p2prl.operations.document import Settings, recipe_of, set_needs, set_values
from p2prl.operations.inputs.data_source import DataSource
from p2prl.operations.inputs.demonstrations import (
    has_warm_start,
    keep_demonstrations,
    settle_warm_start,
)
from p2prl.operations.inputs.images import rules_of_run
from p2prl.operations.inputs.model_checks import require_room
from p2prl.operations.inputs.renewal import (
    read_demonstrations,
    renew_data,
    renew_demonstrations,
    renew_reward_code,
    warn_of_edited_demonstrations,
)
from p2prl.operations.inputs.shared_data import share_columns, tell_what_members_get
from p2prl.operations.inputs.stored_rows import demonstrated_tasks
from p2prl.operations.inputs.trained_rows import keep_trained_out, stages_of
from p2prl.operations.inspector import check_prompts
from p2prl.operations.lost_training import why_behind, why_not_best, why_not_newest
from p2prl.operations.members.removal import Removal, former_members
from p2prl.operations.members.signing import find_signer, sign_successor, stopped_learners
from p2prl.operations.reporter import Reporter
from p2prl.operations.results import Successor
from p2prl.operations.settings import dotted
from p2prl.operations.upgrade import check_current, check_settings, upgrade, warn_of_other_merge
from p2prl.peers.meeting import keep_secret, known_secret
from p2prl.recipe import Recipe
from p2prl.recipe.admission_key import with_key, without_key
from p2prl.recipe.sections import AUTO
from p2prl.records import MAX_MEMBERS
from p2prl.runtime.identity import friendly_name, unique_name
from p2prl.runtime.paths import Home, replace_file
from p2prl.runtime.toml_model import decode_toml
from p2prl.step_records import AUTOMATIC_RATE, Recoveries
from p2prl.versions.sync.model_files import list_files

BEST_BY = "eval.best_by"


@dataclass(frozen=True, kw_only=True)
class ContinueRequest:
    """The options of `p2prl recipe continue`. `origin` names the run; by default it is that of `edited`, or the last."""

    edited: str | None = None
    settings: Settings = field(default_factory=dict)
    environment: str = ""
    test: str = ""
    demonstrations: str | None = None
    params: Settings = field(default_factory=dict)
    step: int | None = None
    best: bool = False
    origin: str = ""
    key: Path | None = None
    trust_code: bool | None = None
    is_dry: bool = False
    epochs: float | None = None
    members_steps: Mapping[str, int] = field(default_factory=dict)  # the newest that a node's peers report, by swarm id
    is_confirmed: bool = False  # nobody is asked before training may be discarded
    removal: Removal | None = None  # makes this node the owner of a swarm among friends

    def __post_init__(self) -> None:
        object.__setattr__(self, "settings", dotted(self.settings))


@dataclass(frozen=True)
class Followed:
    recipe: Recipe
    changes: list[str]
    runs_reward_code: bool


def continue_run(home: Home, request: ContinueRequest, reporter: Reporter) -> Successor:
    """Sign a successor and make it this home's recipe. A dry run does neither, and its result names no swarm."""
    step = request.step
    edited = request.edited
    if request.best and step is not None:
        raise ConfigError("--best chooses the version by itself: leave out --version")
    check_epochs(request.epochs, request.settings)
    check_settings(request.settings, request.params)
    parent, parent_text = _run_to_continue(home, request, reporter)
    lineage = Lineage(parent, home)
    keep_demonstrations(home, parent)
    document, before, given = _edited_document(home, parent, parent_text, request, reporter)
    if parent.warm_start.hash or "warm_start" in document:
        start = _first_step(versions_of(home, parent, parent_text), document, request)
        if request.demonstrations is None and start < parent.warm_start_step:
            renew_demonstrations(home, document, parent, reporter, rules_of_run(home, parent))
        elif request.demonstrations is None:
            warn_of_edited_demonstrations(home, parent, reporter)
        needs_warm_start = settle_warm_start(
            home, document, parent, start, reporter, is_asked_for=bool(request.demonstrations)
        )
    else:
        needs_warm_start = False
    if request.epochs is not None:
        step = _first_step(versions_of(home, parent, parent_text), document, request)
    facts = Facts(
        lookups=HomeLookups(home.of(parent.swarm_id)),
        label=edited or "the edited recipe",
        source=parent.model.source,
        edited=before,
        has_stored_code=not request.is_dry,
        epochs=request.epochs,
        first_step=step or 0,
    )
    resolved = resolve(document, parent, given, facts, SUCCESSOR)
    tell(resolved, reporter)
    document = resolved.document
    extend_decay(document, parent, request.settings, edited or "the edited recipe", reporter)
    draft = recipe_of(document, edited or "the edited recipe")
    check_current(draft)
    signed = _signed_before(home, lineage, draft, request)
    differences = tuple(changes(parent, draft))
    changed_keys = [change.partition(":")[0] for change in differences]
    is_unchanged = not differences and step is None and not request.best and not request.removal
    _check_edit(home, parent, draft, is_unchanged=is_unchanged)
    if parent.undoes_collapses and (warning := lost_recovery(draft, changed_keys)):
        reporter.warn(warning)
    if any(key.startswith(("environment", "reward.hash", "warm_start.hash")) for key in changed_keys):
        tell_what_members_get(home, _with_files_of(parent, draft), reporter)
    signer = find_signer(home, parent, request.key)
    if request.step is None and not signed:
        _confirm_start(versions_of(home, parent, parent_text), document, request, reporter)
    if not request.is_dry:
        _check_runs_here(home, parent, draft, request.trust_code, reporter)
        if needs_warm_start:
            runs_code = draft.has_reward_code and bool(stored_consent(home, draft.reward.hash))
            candidate = _with_files_of(parent, draft)
            check_demonstrations(home, candidate, reporter, runs_code=runs_code, source=request.demonstrations)

    versions = versions_of(home, parent, parent_text)  # read late, since a running node keeps adding versions
    if signed:
        step = signed.recipe.start.step
        _check_start_stands(home, versions, signed)
    elif step is None:
        step = _first_step(versions, document, request)
    origin_versions = versions.swarm_containing(step)  # an earlier swarm of the lineage may have trained it
    keeps_count = draft.learner.counts_rows and request.epochs is None
    saved_steps = versions.progress(step) - step if keeps_count else 0
    if not request.removal:  # a finished run may need a new owner too
        _check_schedule(draft, step, saved_steps)
    for peer in stopped_learners(versions):
        reporter.warn(
            f"The other learners have stopped {friendly_name(peer)}, so it is not a learner of the successor."
        )
    members = Members(home, parent.root_id)
    planned = Successor(
        swarm="",
        step=step,
        changes=differences,
        optimiser_step=None,
        recipe=draft.name,
        parent=parent.swarm_id.hex(),
        state_hash=versions.version(step).hash.hex(),
        optimiser_change=optimiser_change(origin_versions.recipe, draft),
        invites_stay=not parent.is_open_to_all and not request.removal,
        members_follow=bool(draft.learner.founder) or (parent.invite_only and members.owner == signer.peer_id),
    )
    if request.is_dry:
        return planned
    recipe, text = (
        (signed.recipe, signed.record.recipe) if signed else _start_from(home, versions, step, document, saved_steps)
    )
    optimiser_step = carry_optimiser(origin_versions, recipe)
    takes_over = parent.invite_only and request.removal is not None
    link = signed or sign_successor(home, signer, versions, origin_versions, recipe, text, takes_over=takes_over)
    removal = request.removal
    if removal is None and parent.is_open_to_all:
        removal = Removal(keep=former_members(versions, signer.peer_id), remove=())
        _tell_of_owner(home, recipe, removal, reporter)
    if removal:
        removed = [*sorted(members.removed - {*removal.keep, *removal.remove}), *removal.remove][-MAX_MEMBERS:]
        members.found(signer, time.time(), known_secret(home, parent), removal.keep, removed)
    remember_choices(home, recipe, choices_of(resolved, recipe), parent)
    lineage.add(link)
    lineage.choose(recipe.swarm_id, by_owner=True)
    if edited and os.path.isfile(edited) and not Path(edited).resolve().is_relative_to(home.state.resolve()):
        _write_back(Path(edited), text, reporter)
    return msgspec.structs.replace(
        planned, swarm=recipe.swarm_id.hex(), optimiser_step=optimiser_step, needs=recipe.needs
    )


def follow_successor(home: Home, swarm: str | None, trust_code: bool | None, reporter: Reporter) -> Followed:
    """Move this home to the recipe of its run whose id starts with `swarm`, or else to the newest one."""
    current, _ = find_run(home, "")
    lineage = Lineage(current, home)
    known = {related.swarm_id: related for link in lineage.links.values() for related in (link.parent, link.recipe)}
    if swarm:
        matches = [recipe for name, recipe in known.items() if name.hex().startswith(swarm.lower())]
    else:
        matches = [link.recipe for link in lineage.newest()] or ([current] if current.is_successor else [])
    if len(matches) != 1:
        names = ", ".join(f"{name.hex()[:8]} ({recipe.name})" for name, recipe in known.items())
        hint = f"Say which one of these: {names}" if names else "A running node hears of one within a minute"
        raise ConfigError(f"{len(matches) or 'no'} such successors of {current.name} are known here. {hint}")
    (recipe,) = matches
    differences = changes(current, recipe)
    for change in differences:
        reporter.note(f"  {change}")
    if current.invite_only and not recipe.invite_only:
        reporter.warn("That recipe has no owner, so it admits everybody, also those who were removed.")
    link = lineage.last_change_of_owner(recipe.swarm_id)
    if link and link != lineage.last_change_of_owner(current.swarm_id):
        new_owner = link.signer
        if current.invite_only and not swarm:
            raise ConfigError(
                f"that successor makes {unique_name(new_owner)} the swarm's owner. If you have agreed on that, name it: "
                f"{home.command} recipe follow {recipe.swarm_id.hex()[:8]}"
            )
        if secret := known_secret(home, current):  # it is in the old owner's list, and leads to the new one
            keep_secret(home, current, secret)
        Members(home, recipe.root_id).accept(Ticket(new_owner))
        reporter.note(f"Its owner is {unique_name(new_owner)}, who can remove members and take back versions.")
    has_consent = False
    if recipe.has_reward_code:
        settings = _settings(home)
        peers = {"join": (*settings.swarm.join, *known_addresses(home, recipe)), "port": 0}
        settings = settings.model_copy(update={"swarm": settings.swarm.model_copy(update=peers)})
        has_consent = settle_consent(home, recipe, "", trust_code, settings, reporter, asks_again=True)
    lineage.choose(recipe.swarm_id, by_owner=True)
    return Followed(recipe=recipe, changes=differences, runs_reward_code=has_consent)


def _run_to_continue(home: Home, request: ContinueRequest, reporter: Reporter) -> Run:
    """An edit changes a recipe's id, so its file is also recognised by its [parent], its name and its admission key."""
    runs = all_runs(home)
    if request.origin or not request.edited or len(runs) < 2:
        run = find_run(home, request.origin)
        if run.id not in [each.id for each in runs]:
            raise ConfigError(f"{request.origin} has not run in this home. See what has: {home.command} runs")
        return run
    edited, _ = _read_edited(home, request.edited)
    with suppress(ConfigError):  # its [reward] may lack the hash
        edited = find_run(home, request.edited).recipe
    key = recipes.find_key(request.edited, (home.recipes,))

    def has_key(root: bytes) -> bool:
        return bool(key) and Members(home, root).file_secret == file_secret(key, root)

    namesakes = runs_called(home, edited.name)
    own = [run for run in runs if run.recipe.root_id == edited.root_id]
    admitting = [run for run in runs if has_key(run.recipe.root_id)]
    # An edit may give a file the settings of another run, so the id of a first recipe counts least.
    for matching in [own] if edited.is_successor else [namesakes, admitting, own]:
        runs = [run for run in runs if run in matching] or runs
    if len(runs) > 1:
        reporter.warn(
            f"{request.edited} may belong to several runs, so it continues the latest, {runs[0].label}. For another, "
            f"add --from with one of: {', '.join(run.label for run in runs[1:])}"
        )
    return runs[0]


def _tell_of_owner(home: Home, recipe: Recipe, removal: Removal, reporter: Reporter) -> None:
    reporter.note("The swarm had no owner, so anybody could join it. This node owns it from now on.")
    if removal.keep:
        reporter.note(
            f"These members stay: {', '.join(map(unique_name, removal.keep))}. Each accepts the owner once, with: "
            f"p2prl recipe follow {recipe.swarm_id.hex()[:8]}"
        )
        reporter.note(f"To remove one: {home.command} swarm revoke NAME")
    reporter.note(f"Anybody else needs the new invite: {home.command} invite")


def _best_step(versions: StoredVersions, draft: Recipe) -> int:
    """Choose by the successor's `eval.best_by`, where that is new."""
    name = draft.eval.best_by
    if name and name not in versions.recipe.reward.functions:
        raise ConfigError(f"no version has a score of {name} yet, so --best can't follow eval.best_by. Use --version N")
    return versions.best(name)[0]


def _first_step(versions: StoredVersions, document: TOMLDocument, request: ContinueRequest) -> int:
    if request.step is not None:
        return request.step
    if request.best:
        return _best_step(versions, recipe_of(document, "the edited recipe"))
    return versions.last_good_step()


def _confirm_start(
    versions: StoredVersions, document: TOMLDocument, request: ContinueRequest, reporter: Reporter
) -> None:
    """Warn where the start may discard training. Raises ConfigError unless the founder has chosen it, or agrees."""
    step = _first_step(versions, document, request)
    behind = why_behind(versions, request.members_steps.get(versions.recipe.swarm_id.hex()))
    doubted = "" if request.best else why_not_newest(versions, step)
    reasons = [*filter(None, [behind, doubted]), *why_not_best(versions, step, asks_for_best=request.best)]
    for reason in reasons:
        reporter.warn(reason)
    has_consent = request.is_dry or request.is_confirmed or request.best or request.removal
    if reasons and not has_consent and not reporter.confirm(f"Continue from version {step} all the same?"):
        raise ConfigError(
            f"nothing was changed, since training may be lost. To start from version {step} all the same, add --yes or "
            f"--version {step}, or in Python version={step}"
        )


def _signed_before(home: Home, lineage: Lineage, draft: Recipe, request: ContinueRequest) -> VerifiedSuccessor | None:
    """Return the successor that the same request signed before it failed, as on a full disk. Refuse a different one."""
    parent = lineage.recipe
    later = [link for link in lineage.newest() if link.recipe.parent.generation > parent.parent.generation]
    if not later or not parent.learner.founder:
        return None
    link = later[0]
    if link.parent.swarm_id == parent.swarm_id and not changes(link.recipe, draft):
        step = _best_step(versions_of(home, parent, ""), draft) if request.best else request.step
        if step in (None, link.recipe.start.step):
            return link
    name = link.swarm.hex()[:8]
    raise ConfigError(
        f"this swarm has a successor already ({name}), and a second one would split its members. Follow that one, "
        f"then continue it: {home.command} recipe follow {name}"
    )


def _check_start_stands(home: Home, versions: StoredVersions, signed: VerifiedSuccessor) -> None:
    """Refuse a successor that was signed on a version which has been taken back since."""
    start = signed.recipe.start
    was_replaced = any(each.version.step == start.step and each.version.hash != start.hash for each in versions.chain)
    if was_replaced or start.step > versions.swarm_containing(start.step).head.step:
        name = signed.swarm.hex()[:8]
        raise ConfigError(
            f"this change was signed before, as {name}, on version {start.step}, which has been taken back. Replace it: "
            f"{home.command} recipe follow {name}, then {home.command} recipe continue --version {versions.head.step}"
        )


def _edited_document(
    home: Home, parent: Recipe, parent_text: str, request: ContinueRequest, reporter: Reporter
) -> tuple[TOMLDocument, Recipe, Settings]:
    """Return the edited recipe without a parent, with its reward file and its data as they are now.

    Also return that recipe before the request's options, and the values that the founder has given, in it or as options.
    """
    edited = request.edited
    is_file = edited is not None and os.path.isfile(edited)
    loaded = _read_edited(home, edited) if edited else None
    before, text = loaded or (parent, parent_text)
    document = upgrade(home, Run(_with_files_of(parent, before), text), reporter)
    warn_of_other_merge(parent, reporter)
    if parent.learner.founder and not before.learner.founder:  # the file as it was before `swarm create`
        document["name"] = parent.name
        document.setdefault("learner", {}).pop("learners", None)
        document.setdefault("learner", {})["founder"] = parent.learner.founder
        document.setdefault("sampling", {})["draws"] = parent.sampling.draws  # whether sampling is verifiable
    is_private = not parent.learner.founder  # A swarm that had no owner gets one.
    if request.settings.get("invite_only", is_private) != is_private:
        raise ConfigError("a swarm among friends has an owner, and a public one has a founder. Leave out invite_only")
    if is_private:
        document["invite_only"] = True
    else:
        document.pop("invite_only", None)
    inherit_open_values(home, document, parent, request.settings, reporter)
    before = recipe_of(document, edited or "the edited recipe")
    folder = Path(edited).parent if edited and is_file else None
    in_file = {f"learner.{key}": value for key, value in before.learner if value != getattr(parent.learner, key)}
    in_file.pop("learner.last_version", None)  # a script may have raised its epochs, so the file's counts_rows holds
    own_values = {**in_file, **request.settings}
    # These settings come last, since they may refer to a function that the reward file has gained.
    late = {key: value for key, value in request.settings.items() if key.startswith(("reward", BEST_BY))}
    of_warm_start = {key: value for key, value in request.settings.items() if key.startswith("warm_start")}
    set_values(document, {key: value for key, value in request.settings.items() if key not in late | of_warm_start})
    if BEST_BY in late:
        set_values(document, {BEST_BY: ""})  # The file may have lost the earlier one.
    if folder is not None and before.has_reward_code:
        best_by = str(late.get(BEST_BY, ""))
        renew_reward_code(home, document, parent, folder, reporter, is_dry=request.is_dry, best_by=best_by)
    set_values(document, late)
    given = DataSource(train=request.environment, test=request.test, params=dict(request.params))
    images = rules_of_run(home, parent)
    renew_data(home, document, folder, given, reporter, demonstrated_tasks(home, parent), images)
    keep_trained_out(home, document, parent, stages_of(home, parent), reporter)
    read_demonstrations(home, document, request.demonstrations, request.params, reporter, images)
    set_values(document, of_warm_start)
    may_run = request.trust_code is not False and not request.is_dry
    share_columns(
        home,
        document,
        parent,
        lambda new: may_run and bool(request.trust_code or stored_consent(home, new.reward.hash)),
    )
    return document, before, own_values


def _read_edited(home: Home, name: str) -> tuple[Recipe, str]:
    """Read a recipe file whose section [reward] may be written by hand, without the hash of its file."""
    if not os.path.isfile(name):
        return find_run(home, name, as_written=True)
    path = Path(name)
    try:
        document = tomlkit.parse(without_key(decode_toml(path.read_bytes())))
    except OSError, ValueError, TOMLKitError:
        return recipes.find(str(path))  # raises a clear error
    reward = document.get("reward")
    if isinstance(reward, dict) and isinstance(reward.get("file"), str) and "hash" not in reward:
        if not (path.parent / reward["file"]).is_file():
            raise ConfigError(f"{path} names the reward file {reward['file']}, which is not beside it")
        reward["hash"] = "0" * 64  # a placeholder until `renew_reward`
    document.pop("parent", None)
    text = tomlkit.dumps(document)
    return recipes.parse(text, str(path)), text


def _check_edit(home: Home, parent: Recipe, draft: Recipe, *, is_unchanged: bool) -> None:
    if why := incompatibility(parent, draft):
        raise ConfigError(
            f"{draft.name} can't continue {parent.name}: {why}. To train it from these weights in a new swarm: "
            f"{home.command} export DIR, then {home.command} recipe new NAME --from RECIPE --model folder:DIR"
        )
    if is_unchanged:
        raise ConfigError(
            f"this is the recipe of the swarm {parent.swarm_id.hex()[:8]}, so nothing would change. Name an edited recipe "
            "file, give new data with --data DATA, go back with --version N, "
            "or name another of `p2prl runs` with --from RUN"
        )


def _check_schedule(recipe: Recipe, step: int, saved_steps: int) -> None:
    if saved_steps and recipe.learner.is_finished(step + saved_steps):
        raise ConfigError(f"the run has finished its epochs at version {step}. Add more with --epochs")
    if recipe.learner.is_finished(step):
        raise ConfigError(
            f"the run would continue from version {step}, but training ends at "
            f"learner.last_version = {recipe.learner.last_version}. Raise that, or set it to 0"
        )
    if 0 < recipe.learner.versions <= step:
        raise ConfigError(
            f"the run would continue from version {step}, but the learning rate is 0 from "
            f"learner.versions = {recipe.learner.versions} on. "
            "Raise that, or set it to 0"
        )


def _settings(home: Home) -> NodeConfig:
    return config.load(home.config_file, os.environ)[0]


def _with_files_of(parent: Recipe, draft: Recipe) -> Recipe:
    """Data files from peers are kept by swarm, so the draft is tried under its parent's id."""
    candidate = draft.model_copy()
    vars(candidate)["swarm_id"] = parent.swarm_id
    return candidate


def _check_runs_here(home: Home, parent: Recipe, draft: Recipe, trust_code: bool | None, reporter: Reporter) -> None:
    """Test every changed part locally, since a successor that fails to start would stop every member."""
    require_room(home, draft)
    candidate = _with_files_of(parent, draft)
    if draft.objective != parent.objective:
        changed = {f"objective.{key}" for key, value in draft.objective if value != getattr(parent.objective, key)}
        check_changed_objective(candidate, changed, reporter)
    if (draft.environment, draft.eval.sets, draft.model) != (parent.environment, parent.eval.sets, parent.model):
        asyncio.run(check_prompts(candidate, home))
    if not draft.has_reward_code:
        return
    settings = _settings(home)
    if settle_consent(home, candidate, "", trust_code, settings, reporter):
        if draft.reward != parent.reward:
            asyncio.run(try_reward_code(candidate, home, settings))
    elif stored_consent(home, draft.reward.hash) is None and draft.reward.hash != parent.reward.hash:
        raise ConfigError(
            f"{draft.reward.file} is new code. Add --trust-code to run it here, or --no-trust-code if only other nodes learn"
        )


def _start_from(
    home: Home, versions: StoredVersions, step: int, document: TOMLDocument, saved_steps: int
) -> tuple[Recipe, str]:
    """Save a version's weights for the successor; return that recipe, which names them, and its text."""
    parent = versions.recipe
    section = {
        "swarm": parent.swarm_id.hex(),
        "root": parent.root_id.hex(),
        "generation": parent.parent.generation + 1,
        "step": step,
        "hash": versions.version(step).hash.hex(),
        "origin": versions.swarm_containing(step).recipe.swarm_id.hex(),
    }
    if rate := _automatic_rate(versions.swarm_containing(step), step, recipe_of(document, "the successor")):
        section["learning_rate"] = rate
    if count := _num_recoveries(versions, recipe_of(document, "the successor")):
        section["recoveries"] = count
    if saved_steps:
        section["saved_steps"] = saved_steps
    if has_warm_start(parent, recipe_of(document, "the successor"), step):
        section["warm_start"] = parent.warm_start_step
        if recipe_of(document, "the successor").kl_reference_step:
            section["reference"] = _reference_hash(versions).hex()
    staged = home.start.parent / f".{os.getpid()}"
    try:
        if step:
            link_weights(versions, step, staged / home.start.name)
            section["files"] = list_files(staged).hash.hex()
        document["parent"] = section
        set_needs(document)
        text = tomlkit.dumps(document)
        recipe = recipes.parse(text, "the successor")
        if step:
            target = home.of(recipe.swarm_id).start.parent
            shutil.rmtree(target, ignore_errors=True)  # of an attempt that ended before it signed
            staged.rename(target)
    finally:
        shutil.rmtree(staged, ignore_errors=True)
    return recipe, text


def _reference_hash(versions: StoredVersions) -> bytes:
    """Return the hash of the warm start, and keep its weights where the successor's nodes look for them."""
    step = versions.recipe.warm_start_step
    try:
        return keep_reference(versions)
    except (ConfigError, StoreError) as error:
        raise ConfigError(
            f"the KL penalty refers to version {step}, the warm start, which is not here ({error}). Continue the run on "
            "a learner that has it, or add --set objective.kl_reference=base"
        ) from None


def _automatic_rate(origin: StoredVersions, step: int, draft: Recipe) -> float:
    """Return the automatic rate that the run had at this step; 0.0 if the successor is not to go on from it."""
    rates = (each.metrics.get(AUTOMATIC_RATE, 0.0) for each in origin.chain if each.version.step == step)
    rate = next(rates, origin.recipe.parent.learning_rate)
    return min(rate, draft.learner.highest_rate) if rate > 0 and draft.learner.has_automatic_rate else 0.0


def _num_recoveries(versions: StoredVersions, draft: Recipe) -> int:
    """Return how often collapses have halved the run's rate, unless the founder has now chosen another."""
    parent = versions.recipe
    before, after = (
        AUTO if each.has_automatic_rate else each.learning_rate for each in (parent.learner, draft.learner)
    )
    if before != after:
        return 0
    inherited = parent.parent.recoveries
    stated = (Recoveries.of(each.metrics, each.version.step) for each in versions.chain if parent.undoes_collapses)
    counts = (each.in_public(inherited).count if parent.learner.founder else each.count for each in stated)
    return max([inherited, *counts])


def _write_back(path: Path, text: str, reporter: Reporter) -> None:
    try:
        replace_file(path.resolve(), with_key(text, recipes.find_key(str(path))).encode())
    except StoreError:
        reporter.warn(
            f"{shlex.quote(str(path))} can't be written, so it lacks [parent]. Run the node without naming it."
        )
