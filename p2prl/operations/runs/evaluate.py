"""Score a model on a recipe's whole test set, or compare two."""

import asyncio
import os
import tempfile
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from statistics import fmean
from typing import NamedTuple, TextIO

import msgspec

from p2prl import config as configs
from p2prl.core.runs import find_run, has_run_here
from p2prl.environments.display import DecodedGroup, Turn
from p2prl.environments.protocol import HELD_OUT_FROM
from p2prl.errors import ConfigError
from p2prl.evaluation import statistics
from p2prl.evaluation.conditions import whole_groups
from p2prl.evaluation.ranking import is_penalty
from p2prl.evaluation.results import MANY_LOST, Score
from p2prl.evaluation.summary import flat_function_warnings, rewards_by_prompt, score_of, share_unscored
from p2prl.founder_code.totals import ABSTAINED
from p2prl.models.hub import ADAPTER_CONFIG
from p2prl.node.storage.stored_versions import StoredVersions, read_versions
from p2prl.operations.consent import require_consent
from p2prl.operations.document import Settings
from p2prl.operations.inputs.task import checked_params
from p2prl.operations.inputs.trained_rows import stages_of, stages_of_export, without_trained
from p2prl.operations.reporter import Reporter
from p2prl.operations.results import Difference, Evaluation
from p2prl.operations.runs.export import merging_recipe, prepare_base_weights, with_merging_of
from p2prl.operations.runs.other_test_set import with_test_set
from p2prl.operations.standalone_rollouts import (
    StandaloneRollouts,
    require_rewards,
    standalone_rollouts,
    with_sampling,
)
from p2prl.operations.upgrade import upgraded
from p2prl.recipe import Recipe
from p2prl.records import Version
from p2prl.runtime.children import open_log
from p2prl.runtime.paths import Home
from p2prl.step_records import DeltaBase

GENERATED_PROMPTS = 256  # test prompts for an environment that generates unlimited ones
MAX_SAMPLES = 256
FEW_PROMPTS = 5  # below this, even the standard error is a guess
ModelChoice = int | Path  # a version of the swarm, where 0 is the base model, or an exported folder
ID_LENGTH = 8  # a run's id may consist of digits


@dataclass(frozen=True, kw_only=True)
class EvaluationRequest:
    """The options of `p2prl eval`. `out` gets each completion as a line of JSON.

    Without `model`, the base model is scored, but in a comparison the newest version.
    """

    recipe: str
    model: ModelChoice | None = None
    against: ModelChoice | str | None = None  # text names another run: RUN, RUN:best or RUN:VERSION
    test: str | None = None
    reward: str | None = None
    params: Settings = field(default_factory=dict)
    is_greedy: bool = False
    samples: int = 1
    threshold: float = 1.0
    limit: int | None = None
    max_new_tokens: int | None = None
    engine: str | None = None
    seed: int = 0
    out: TextIO | None = None
    trust_code: bool | None = None


class Model(NamedTuple):
    """The base model, an exported `folder`, or a `version` of the swarm with its weights file, `state`."""

    name: str
    folder: Path | None = None
    version: Version | None = None
    state: Path | None = None
    other: Recipe | None = None  # of another run, whose base model and adapters may differ
    trained_by: Recipe | None = None


def evaluate(home: Home, request: EvaluationRequest, reporter: Reporter) -> Evaluation:
    """Raises ConfigError for a wrong request, and P2prlError if no completion gets a reward."""
    _check_request(request)
    recipe, text = find_run(home, request.recipe, as_written=True)
    written = recipe
    choices = choose_models(home, request)
    recipe, text = upgraded(home, recipe, text, reporter)
    stages = stages_of(home, recipe) if request.test and has_run_here(home, written) else []
    if request.test:
        params = checked_params(dict(request.params))
        recipe = with_test_set(home, (recipe, text), request.test, request.reward, params, reporter)
    for choice in choices:
        if isinstance(choice, Path):
            stages += stages_of_export(home, choice)
        elif isinstance(choice, str):
            stages += stages_of(home, _other_run(home, choice)[0].recipe)
    if (environment := without_trained(home, recipe, stages, reporter)) != recipe.environment:
        recipe = recipe.model_copy(update={"environment": environment})
        vars(recipe)["swarm_id"] = written.swarm_id  # Files from peers are kept by swarm.
    settings, _ = configs.load(
        home.config_file, os.environ, [f"rollout.engine={request.engine}"] if request.engine else []
    )
    require_consent(home, recipe, "" if request.reward else request.recipe, request.trust_code, reporter)
    home.create()
    local = with_sampling(
        recipe,
        group_size=whole_groups(recipe, request.samples)[1],
        top_k=int(request.is_greedy),
        max_new_tokens=request.max_new_tokens or recipe.sampling.max_new_tokens,
    )
    results = []
    completed = []
    with tempfile.TemporaryDirectory(dir=home.scratch) as folder, open_log(home) as log:
        for model in [_find_model(home, request, choice, Path(folder)) for choice in choices]:
            task = _for_model(local, model)
            sampled = with_merging_of(task, model.trained_by or written)
            rollouts = standalone_rollouts(sampled, home, settings, reporter.note, log, scored_as=task)
            groups, warnings = asyncio.run(_score(rollouts, recipe, model, request, reporter))
            if request.out is not None:
                _write(request.out, model, list(map(_without_copies, groups)) if request.is_greedy else groups)
            require_rewards(groups)
            completed.append(groups)
            results.append(_summarise(recipe, model, groups, request, warnings))
    if request.against is None:
        return results[0]
    difference = _compare(completed[0], completed[1], recipe.reward.functions)
    return msgspec.structs.replace(results[0], against=results[1], difference=difference)


def parse_model(name: str) -> ModelChoice | str:
    """Read "base", a version's number, a model's folder or a run."""
    if name == "base":
        return 0
    if name.isdecimal() and len(name) < ID_LENGTH:
        return int(name)
    return Path(name) if _is_model_folder(Path(name)) else name


def _is_model_folder(folder: Path) -> bool:
    return any(os.path.isfile(folder / name) for name in ("config.json", ADAPTER_CONFIG))


def _check_request(request: EvaluationRequest) -> None:
    if not 1 <= request.samples <= MAX_SAMPLES:
        raise ConfigError(f"samples is {request.samples}; choose a number from 1 to {MAX_SAMPLES}")
    if request.limit is not None and request.limit < 1:
        raise ConfigError(f"the limit is {request.limit}; choose at least 1 prompt, or leave it out")
    if request.is_greedy and request.samples > 1:
        raise ConfigError("greedy completions are all the same: leave out --samples or --greedy")
    if (request.reward or request.params) and not request.test:
        raise ConfigError("--reward and --param belong to --test DATA. Write both")


def choose_models(home: Home, request: EvaluationRequest) -> list[ModelChoice | str]:
    """Return the model to score, and then the one to compare it with, if any."""
    if request.against is None:
        return [request.model or 0]
    if request.model is not None:
        return [request.model, request.against]
    if isinstance(request.against, str):
        _other_run(home, request.against)  # a wrong name is the likelier mistake
    if newest := read_versions(home, request.recipe).last_good_step():
        return [newest, request.against]
    if isinstance(request.against, Path):  # An export may come from another machine.
        return [0, request.against]
    raise ConfigError(
        f"this home has no trained version of {request.recipe} to compare. Train it first, or name a "
        "model with --version N or --weights DIR"
    )


def _other_run(home: Home, choice: str) -> tuple[StoredVersions, int]:
    name, _, which = choice.rpartition(":")
    if not name or not (which == "best" or which.isdecimal()):
        name = choice
        which = ""
    try:
        versions = read_versions(home, name)
    except ConfigError as error:
        raise ConfigError(f"{choice} is not a model folder, a version's number, base or a run: {error}") from None
    if not versions.head.step:
        raise ConfigError(f"{name} has no trained version in this home. See: {home.command} runs")
    if which:
        return versions, versions.best()[0] if which == "best" else int(which)
    return versions, versions.last_good_step()


def _for_model(recipe: Recipe, model: Model) -> Recipe:
    """Return the recipe with the base model and the adapters that the weights belong to. The task stays."""
    if (other := model.other) is None:
        return recipe
    learner = recipe.learner.model_copy(update={"training": other.learner.training, "lora": other.learner.lora})
    section = other.model.model_copy(update={"text_prompts": recipe.model.text_prompts})
    changed = recipe.model_copy(update={"model": section, "learner": learner})
    vars(changed)["swarm_id"] = recipe.swarm_id  # data files from peers are kept by swarm
    return changed


def _find_model(home: Home, request: EvaluationRequest, choice: ModelChoice | str, scratch: Path) -> Model:
    if isinstance(choice, str):
        versions, step = _other_run(home, choice)
        model = _stored_model(versions, step, scratch)
        return model._replace(name=f"{model.name} of {versions.recipe.name}", other=versions.recipe)
    if isinstance(choice, Path):
        if not _is_model_folder(choice):
            raise ConfigError(
                f"{choice} is not a model folder; name one that `p2prl export` wrote, a version's number, or base"
            )
        return Model(str(choice), folder=choice)
    if choice == 0:
        return Model("base")
    return _stored_model(read_versions(home, request.recipe), choice, scratch)


def _stored_model(versions: StoredVersions, step: int, scratch: Path) -> Model:
    if not step:
        return Model("base")
    version = versions.version(step)
    state = versions.weights_file(version, Path(tempfile.mkdtemp(dir=scratch)), lambda: prepare_base_weights(versions))
    return Model(f"version {step}", version=version, state=state, trained_by=merging_recipe(versions, version))


async def _score(
    rollouts: StandaloneRollouts, recipe: Recipe, model: Model, request: EvaluationRequest, reporter: Reporter
) -> tuple[list[DecodedGroup], list[str]]:
    """Return a group for each prompt, and warnings."""
    try:
        reporter.note(f"evaluating {model.name}")
        await rollouts.start(DeltaBase(model.version, str(model.state)) if model.version else model.folder)
        groups = await _complete(rollouts, recipe, request, reporter)
        if (share := _share_failed(groups)) > MANY_LOST:
            reporter.note(f"scoring failed for {share:.0%} of the completions, so the evaluation is repeated")
            groups = min(groups, await _complete(rollouts, recipe, request, reporter), key=share_unscored)
        return groups, [*rollouts.warnings, *await rollouts.greedy_warnings()]
    finally:
        await rollouts.stop()


async def _complete(
    rollouts: StandaloneRollouts, recipe: Recipe, request: EvaluationRequest, reporter: Reporter
) -> list[DecodedGroup]:
    groups: list[DecodedGroup] = []
    size = rollouts.num_held_out or request.limit or GENERATED_PROMPTS
    count = min(size, request.limit or size)
    async for batch in rollouts.held_out(count, request.samples, request.seed):
        groups += batch
        reporter.count_prompts(len(groups), count)
    return sorted(groups, key=lambda group: group.index)


def _share_failed(groups: Sequence[DecodedGroup]) -> float:
    """Return the share of completions that a second try may score: not those of an overlong prompt, or that got None."""

    def share(group: DecodedGroup) -> float:
        if not group.answers:
            return float(not group.prompt)  # its episodes were lost
        return fmean(not each.is_scored and ABSTAINED not in each.detail for each in group.answers)

    return fmean(map(share, groups))


def _compare(groups: Sequence[DecodedGroup], baseline: Sequence[DecodedGroup], functions: Sequence[str]) -> Difference:
    texts = [group.prompt for group in groups]

    def paired(function: str = "") -> Difference:
        return Difference(
            **statistics.paired(rewards_by_prompt(groups, function), rewards_by_prompt(baseline, function), texts)
        )

    by_function = {name: difference for name in functions if (difference := paired(name)).num_prompts}
    return msgspec.structs.replace(paired(), functions=by_function)


def _summarise(
    recipe: Recipe, model: Model, groups: Sequence[DecodedGroup], request: EvaluationRequest, warnings: Sequence[str]
) -> Evaluation:
    functions = recipe.reward.functions
    score = score_of(groups, functions)
    completions = [completion for group in groups for completion in group.answers]
    unscored = [completion.detail for completion in completions if not completion.is_scored]
    skipped = [group.error for group in groups if group.error]

    def pass_at(function: str) -> dict[int, float]:
        rewards = rewards_by_prompt(groups, function)
        return {k: statistics.pass_at(rewards, k, request.threshold) for k in _pass_at_ks(request.samples) if rewards}

    return Evaluation(
        recipe=recipe.name,
        model=model.name,
        reward=score.reward,
        standard_error=score.error,
        num_prompts=len(rewards_by_prompt(groups)),
        functions={name: score.functions.get(name) for name in functions},
        function_errors=score.function_errors,
        pass_at=pass_at(_passing_function(recipe)),
        function_pass_at={name: pass_at(name) for name in functions if len(functions) > 1 and request.samples > 1},
        mean_tokens=fmean(completion.num_tokens for completion in completions),
        truncated=fmean(completion.finish_reason == "length" for completion in completions),
        num_skipped=len(skipped),
        num_unscored=len(unscored),
        problems=(*skipped[:1], *unscored[:1]),
        ended_by=dict(Counter(each.ended_by for each in completions if each.ended_by).most_common()),
        warnings=(*warnings, *_caveats(recipe, groups, score, request)),
    )


def _passing_function(recipe: Recipe) -> str:
    """Return the reward function that decides a pass; "" for the sum of all."""
    return "" if is_penalty(recipe, recipe.eval.best_by) else recipe.eval.best_by


def _caveats(recipe: Recipe, groups: Sequence[DecodedGroup], score: Score, request: EvaluationRequest) -> list[str]:
    functions = recipe.reward.functions
    caveats = flat_function_warnings(groups, functions, is_greedy=request.is_greedy)
    if len(functions) > 1 and request.samples > 1 and not _passing_function(recipe):
        caveats.append(
            f"pass@k counts a total reward of {request.threshold:g} as a pass, whichever functions paid it. Read it by "
            "function, or name the deciding one in eval.best_by"
        )
    if score.unscored > MANY_LOST:
        caveats.append(f"{score.unscored:.0%} of the completions got no reward, and the others may not be typical")
    if len(rewards_by_prompt(groups)) < FEW_PROMPTS and request.limit is None:
        caveats.append(f"a score of fewer than {FEW_PROMPTS} prompts says little; give a larger test set with --test")
    return caveats


def _pass_at_ks(samples: int) -> list[int]:
    """Return the values of k to report: the powers of two up to `samples`, and `samples` itself."""
    return sorted({2**power for power in range(samples.bit_length())} | {samples}) if samples > 1 else []


def _without_copies(group: DecodedGroup) -> DecodedGroup:
    are_equal = all(completion == group.answers[0] for completion in group.answers)
    return msgspec.structs.replace(group, answers=group.answers[:1]) if are_equal else group


def _write(out: TextIO, model: Model, groups: Sequence[DecodedGroup]) -> None:
    for group in groups:
        for completion in group.answers:
            # The indices of test prompts start at HELD_OUT_FROM.
            row = {"model": model.name, "index": group.index - HELD_OUT_FROM, "prompt": group.prompt}
            row |= {
                "completion": "".join(turn.text for turn in completion.turns),
                **({"turns": list(map(_as_message, completion.turns))} if completion.turns[1:] else {}),
                "reward": completion.reward if completion.is_scored else None,
                "rewards": completion.rewards,
                "detail": completion.detail,
                "finish_reason": completion.finish_reason,
                **({"ended_by": completion.ended_by} if completion.ended_by else {}),
            }
            out.write(msgspec.json.encode(row).decode() + "\n")
    out.flush()


def _as_message(turn: Turn) -> dict[str, str]:
    return {"role": "assistant" if turn.drawn else "environment", "content": turn.text}
