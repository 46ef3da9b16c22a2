"""Write a version as a Hugging Face or PEFT folder, with a model card.

The work needs torch, so it runs in a child process (`models/export/export.py`).
"""

import asyncio
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec

from p2prl.core.lineage import Lineage
from p2prl.data.prompt_template import fields, has_own_words, render
from p2prl.errors import ConfigError, P2prlError, StoreError
from p2prl.evaluation.curves.curves import recipe_changes
from p2prl.evaluation.diagnosis import ABOUT_THE_MODEL
from p2prl.evaluation.ranking import score_name
from p2prl.founder_code import consent
from p2prl.founder_code.agents.habits import Habits
from p2prl.models.export.card import training_summary, without_local_paths
from p2prl.models.export.export_ollama import Usage
from p2prl.models.lora_rule import lora_of
from p2prl.node.report import findings_of
from p2prl.node.startup.base_model import prepare_base
from p2prl.node.storage.best_advice import clearly_better
from p2prl.node.storage.stored_versions import StoredVersions, read_versions
from p2prl.operations.inputs.stored_rows import common_preamble
from p2prl.operations.reporter import Reporter
from p2prl.operations.results import Export
from p2prl.recipe import Recipe
from p2prl.recipe.warm_start import template_of
from p2prl.records import Version
from p2prl.runtime.failure import raise_failure
from p2prl.runtime.paths import Home
from p2prl.runtime.program import hub_program
from p2prl.versions import dropped
from p2prl.versions.chain.forks import MIN_REPORTED

MAX_REPLY_BYTES = 2**20


@dataclass(frozen=True, kw_only=True)
class ExportRequest:
    """The options of `p2prl export`. By default it takes the last run's newest good version, or a clearly better one."""

    folder: Path
    recipe: str = ""
    step: int | None = None
    best: bool = False
    average: int = 1
    adapter: bool = False
    repository: str | None = None
    is_public: bool = False
    dropped: str = ""  # the name or step of a dropped branch's last version
    is_confirmed: bool = False  # The user takes the default version even if it is the base model or is known to be old.


class ExportReply(msgspec.Struct, frozen=True):
    """The child's last line of output."""

    folder: str = ""
    kind: str = ""
    weights_hash: str = ""
    num_bytes: int = 0
    files: tuple[str, ...] = ()


def export(home: Home, request: ExportRequest, reporter: Reporter) -> Export:
    """Write the folder, which must be new or empty, and upload it if the request names a repository."""
    check_folder(request.folder)
    versions = read_versions(home, request.recipe)
    if request.dropped:
        versions, branch = _find_dropped(versions, request)
        version = branch.head
        files = replace(versions, home=dropped.home_of(versions.home, branch))
    else:
        step = _choose_step(versions, request, reporter)
        versions = versions.swarm_containing(step)  # a run that changed its recipe has a swarm for each recipe
        version = versions.version(step)
        files = versions
    trained_by = versions if request.dropped or version != versions.base else versions.of(versions.recipe.parent.origin)
    findings = tuple(each for each in findings_of(trained_by or versions, version.step) if each.code in ABOUT_THE_MODEL)
    for finding in findings:
        reporter.warn(f"at version {version.step}, {finding.message}; {finding.fix}")
    home.create()
    target = request.folder.absolute()
    with _scratch(target) as scratch:
        state = files.weights_file(version, scratch, lambda: prepare_base_weights(versions)) if version.step else ""
        earlier = _earlier_weights(versions, version, request.average - 1, scratch)
        reply = run_child(build_export_request(versions, version, str(state), target, request.adapter, earlier))
    message = f"{versions.recipe.name}, version {version}"
    return Export(
        folder=target,
        step=version.step,
        weights_hash=reply.weights_hash,
        recipe=versions.recipe.name,
        version=str(version),
        kind=reply.kind,
        averaged=1 + len(earlier),
        num_bytes=reply.num_bytes,
        files=reply.files,
        findings=findings,
        url=push(target, request.repository, message, is_public=request.is_public) if request.repository else "",
    )


def merging_recipe(versions: StoredVersions, version: Version) -> Recipe:
    """Return the recipe that trained a version, since its rounding decides which weights an adapter gives."""
    holder = versions.swarm_containing(version.step)
    origin = holder.of(holder.recipe.parent.origin) if version == holder.base else None
    return (origin or holder).recipe


def with_merging_of(recipe: Recipe, trained_by: Recipe) -> Recipe:
    """Return the recipe for an engine that merges adapters as `trained_by` does."""
    return recipe.model_copy(update={"revision": trained_by.revision})


def _find_dropped(versions: StoredVersions, request: ExportRequest) -> tuple[StoredVersions, dropped.DroppedBranch]:
    if request.best or request.step is not None or request.average > 1:
        raise ConfigError(
            "only the last version of a dropped branch is kept: leave out --version, --best and --average"
        )
    kept = [(swarm, branch) for swarm in versions.lineage() for branch in dropped.read_dropped(swarm.home)]
    matches = [
        (swarm, branch) for swarm, branch in kept if request.dropped in (str(branch.head), str(branch.head.step))
    ]
    if len(matches) != 1:
        names = ", ".join(str(branch.head) for _, branch in kept) or "none"
        raise ConfigError(
            f"{request.dropped[:80]!r} is not the last version of one dropped branch of {versions.recipe.name}. They are "
            f"kept for {dropped.KEEP_DAYS} days, and there are: {names}. For another run, add --recipe"
        )
    swarm, branch = matches[0]
    return swarm.of_dropped(branch), branch


def _choose_step(versions: StoredVersions, request: ExportRequest, reporter: Reporter) -> int:
    """Raises ConfigError for the base model or an old version, unless the user has chosen it or agrees."""
    if request.best:
        if request.step is not None or request.average > 1:
            raise ConfigError("--best chooses the version by itself: leave out --version and --average")
        step, reward = versions.best()
        reporter.note(f"version {step} is the best one here: {score_name(versions.recipe)} {reward:.3f}")
        for warning in versions.best_warnings():
            reporter.warn(warning)
    elif request.step is None:
        step = _default_step(versions, reporter)
    else:
        return request.step
    doubts = _doubts(versions, step)
    for doubt in doubts:
        reporter.warn(doubt)
    has_consent = request.is_confirmed or request.best
    if doubts and not has_consent and not reporter.confirm(f"Export version {step} all the same?"):
        raise ConfigError(
            f"nothing was exported, since {', and '.join(doubts)}. To export it all the same, add --yes or "
            f"--version {step}, or in Python version={step}"
        )
    return step


def _default_step(versions: StoredVersions, reporter: Reporter) -> int:
    step = versions.last_good_step()
    if step < versions.head.step:
        reporter.note(f"learners report a regression after version {step}; export a later one with --version N")
    if better := clearly_better(versions, step):
        reporter.warn(f"{better[1]}. So this is version {better[0]}; for version {step}, add --version {step}")
        return better[0]
    return step


def _doubts(versions: StoredVersions, step: int) -> list[str]:
    """Return the reasons why a version that was chosen for the user may not be the model that they expect."""
    name = versions.recipe.name
    doubts = [] if step else [f"version 0 is the untrained base model of {name}"]
    newest = versions.newest_known_step()
    if newest - versions.head.step >= MIN_REPORTED:
        doubts.append(f"{name} has reached version {newest}, while this node has only got to {versions.head.step}")
    return doubts


def push(folder: Path, repository: str, message: str, *, is_public: bool = False) -> str:
    """Upload a folder to a model of the hub, which is made if need be; return its address."""
    from huggingface_hub import HfApi, errors

    api = HfApi()
    words = shlex.join([repository, str(folder), *([] if is_public else ["--private"])])
    again = f"The folder is complete. To upload it later: {hub_program()} upload {words}"
    try:
        url = api.create_repo(repository, private=not is_public, exist_ok=True)
        if not is_public and not api.model_info(url.repo_id).private:
            raise ConfigError(
                f"{repository} is public, so nothing was uploaded. The model's card shows the recipe with its prompts. To "
                "publish that, add --public; or name a new repository"
            )
        api.upload_folder(repo_id=url.repo_id, folder_path=folder, commit_message=message)
        return str(url)
    except errors.HFValidationError as error:
        raise ConfigError(f"{repository} is not a valid name on the Hub: {error}. {again}") from None
    except (errors.HTTPError, OSError) as error:  # pyright: ignore[reportPrivateImportUsage]
        status = getattr(getattr(error, "response", None), "status_code", 0)
        login = f"Log in with a token that may write: {hub_program()} auth login. " if status in (401, 403) else ""
        why = str(error).strip().partition("\n")[0] or type(error).__name__
        raise P2prlError(f"the hub did not take it: {why}. {login}{again}") from None


@contextmanager
def _scratch(target: Path) -> Iterator[Path]:
    """A temporary folder on the disk of the target."""
    try:
        target.parent.mkdir(parents=True, exist_ok=True)
        folder = tempfile.TemporaryDirectory(prefix=f".{target.name[:100]}.", dir=target.parent)
    except OSError as error:
        raise ConfigError(f"can't write to {target.parent}: {error.strerror or error}; name another folder") from None
    with folder as path:
        yield Path(path)


def check_folder(folder: Path) -> None:
    """Raise ConfigError for a folder that is not empty."""
    try:
        is_occupied = folder.exists() and (not folder.is_dir() or any(folder.iterdir()))
    except OSError as error:
        raise ConfigError(f"can't look into {folder}: {error.strerror}; name another folder") from None
    if is_occupied:
        raise ConfigError(f"{folder} is not empty; name a new folder, or empty this one first")


def prepare_base_weights(versions: StoredVersions) -> Path:
    """Prepare the base model's state file."""
    return asyncio.run(prepare_base(versions.recipe, versions.home)).weights


def _earlier_weights(
    versions: StoredVersions, version: Version, number: int, scratch: Path
) -> tuple[tuple[str, str], ...]:
    """Return paths and hashes of the last versions before this one that are on the disk; fewer if there aren't as many."""
    steps = [step for step in versions.steps_here() if 0 < step < version.step] if number else []
    states = []
    for step in steps[-number:]:
        folder = scratch / str(step)
        earlier = versions.version(step)
        folder.mkdir()
        states.append(
            (str(versions.weights_file(earlier, folder, lambda: prepare_base_weights(versions))), earlier.hash.hex())
        )
    return tuple(states)


def build_export_request(
    versions: StoredVersions, version: Version, state: str, target: Path, adapter: bool,
    earlier: tuple[tuple[str, str], ...] = (),
) -> bytes:  # fmt: skip
    """Return the exporter's `Request` as JSON. `earlier`: paths and hashes of the versions to average with this one."""
    recipe = versions.recipe
    scores, since = _comparable_scores(versions)
    warm_start = recipe.warm_start_step if recipe.warm_start_step <= version.step else 0
    training = training_summary(
        version,
        [manifest for manifest in versions.whole_run_history() if manifest.version.step <= version.step],
        scores,
        since,
        prompts=describe_prompts(recipe),
        swarm=recipe.swarm_id.hex(),
        recipe_name=recipe.name,
        recipe_text=versions.recipe_text,
        environment=" ".join([recipe.environment.name, recipe.environment.version]).strip(),
        objective=describe_objective(recipe),
        source=recipe.model.source,
    )
    changes = recipe_changes(Lineage(recipe, versions.home))  # the recipe's edits during the run, for the card
    training = msgspec.structs.replace(
        training,
        warm_start=warm_start,
        demonstrations=recipe.warm_start.hash,
        eval_warm_start=scores.get(warm_start) if warm_start else None,
        functions=_function_scores(versions, version.step, training.since),
        changes=tuple(
            (change.step, change.swarm, tuple(map(without_local_paths, change.settings))) for change in changes
        ),
    )
    request = {
        "source": recipe.model.source,
        "base_hash": recipe.model.hash,
        "models_cache": str(versions.home.models),
        "state": state,
        "target": str(target),
        "adapter": adapter,
        "lora": lora_of(with_merging_of(recipe, merging_recipe(versions, version))),
        "training": training,
        "earlier": earlier,
        "tokenizer_options": recipe.model.tokenizer_options,
        "stop": recipe.sampling.stop,
        "has_tools": recipe.has_tools,
        "in_text": _read_from_text(recipe, versions.home),
        "usage": Usage(
            preamble=common_preamble(versions.home, recipe),
            temperature=recipe.sampling.temperature,
            max_completion_tokens=recipe.max_completion_tokens,
            max_new_tokens=recipe.sampling.max_new_tokens,
            question=marked_question(template_of(recipe) or "{prompt}"),
        ),
    }
    return msgspec.json.encode(request)


def marked_question(template: str) -> str:
    """Return a template as `Usage.question`."""
    return render(template, {name: f"\0{name}\0" for name in fields(template)}, "the card")[-1]["content"]


def _read_from_text(recipe: Recipe, home: Home) -> list[str]:
    """Return the parts of a turn that a server must leave in its text, since the recipe's agent looks for them there."""
    bundle = consent.stored_bundle(recipe, home) if recipe.tools.agent else None
    parts = {"thinking": recipe.tools.thoughts == "in_text", "tool_calls": bundle and Habits(bundle).parses_calls}
    return [name for name, is_in_text in parts.items() if is_in_text]


def _comparable_scores(versions: StoredVersions) -> tuple[dict[int, float], int]:
    """Return the held-out rewards by step since the rewards or the data last changed, and the step of that change."""
    recipe = versions.recipe
    first = versions
    while earlier := first.of(first.recipe.parent.origin):
        if (earlier.recipe.reward, earlier.recipe.environment) != (recipe.reward, recipe.environment):
            break
        first = earlier
    since = first.base.step
    scores = {step: values["eval_reward"] for step, values in versions.curves().items() if "eval_reward" in values}
    scores |= versions.scores()
    if first.recipe.is_successor:  # the curves have its first version's score under the earlier reward
        scores = {step: reward for step, reward in scores.items() if step > since}
        if (start := first.start_score()) is not None:
            scores[since] = start
    return scores, since


def _function_scores(versions: StoredVersions, step: int, since: int) -> dict[str, tuple[float, float | None]]:
    """Return each reward function's held-out score at `step`, and at `since` where that is known."""
    first = versions.swarm_containing(min(step, since + 1))
    now = versions.score_history().reliable().get(step)
    before = first.score_history().reliable().get(since)
    if now is None:
        return {}
    return {name: (mean, before.functions.get(name) if before else None) for name, mean in now.functions.items()}


def describe_prompts(recipe: Recipe) -> str:
    text = ""
    if has_own_words(str(recipe.environment.params.get("template", ""))):
        text = "Write each prompt as the template in the recipe below does. "
    if recipe.model.text_prompts == "exact":
        text += "The model got its prompts as plain text, so add no chat template."
    else:
        text += _describe_chats(recipe)
    text += f" Give model.generate the limit of the training, max_new_tokens={recipe.sampling.max_new_tokens}."
    if recipe.sampling.stop:
        text += " For the recipe's stop strings, also give it tokenizer=tokenizer."
    return text


def _describe_chats(recipe: Recipe) -> str:
    text = "The messages of each prompt went through the tokenizer's chat template, or were plain text if it has none."
    if recipe.environment.system or recipe.environment.examples:
        text += " Begin each chat with the system prompt and few-shot turns of the recipe below."
    if recipe.tools.agent:
        text += " The model was trained under an agent: serve it with OpenAI's API, and run that agent against it."
    elif recipe.has_tools:
        text += " The model was trained to call tools: pass them to apply_chat_template as tools=[...]."
    return text


def describe_objective(recipe: Recipe) -> str:
    options = recipe.objective.model_dump(exclude={"name"})
    options |= options.pop("options")
    listed = ", ".join(f"{name} = {value}" for name, value in options.items() if value is not None)
    return f"{recipe.objective.name}: {listed}"


def run_child(request: bytes) -> ExportReply:
    """Run the export; its progress goes to our stderr. Raises the error that the child reports."""
    command = [sys.executable, "-P", "-m", "p2prl.models.export.export"]
    done = subprocess.run(command, input=request, stdout=subprocess.PIPE, check=False)
    line = done.stdout[-MAX_REPLY_BYTES:].strip().rpartition(b"\n")[2]
    raise_failure(line)
    try:
        return msgspec.json.decode(line, type=ExportReply)
    except msgspec.DecodeError:
        if done.returncode == 130:  # Ctrl-C
            raise KeyboardInterrupt from None
        raise StoreError(f"the export ended with code {done.returncode}; its output above says why") from None
