"""Settle the values of a recipe: each is given by the founder, inherited from another recipe, or a default with a reason.

This is pure, apart from the read-only `Lookups`. Each rule names the keys that it may set, and sees the results of those
above it.

CONTRIBUTING.md says how to add a default.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from tomlkit import TOMLDocument

from p2prl.operations.defaults import task_rules, training_rules
from p2prl.operations.defaults.draft import EDITED, Choice, Draft, values_of
from p2prl.operations.defaults.facts import Facts
from p2prl.operations.document import Settings, set_values
from p2prl.operations.reporter import Reporter
from p2prl.operations.settings import dotted
from p2prl.recipe import Recipe
from p2prl.recipe.presets import PLAIN_VALUES


class Rule(NamedTuple):
    apply: Callable[[Draft], None]
    keys: tuple[str, ...]


def _learner(names: str) -> tuple[str, ...]:
    return tuple(f"learner.{name}" for name in names.split())


_BATCH = _learner("groups_per_step longest_wait_s max_in_flight micro_batch_tokens")
_KIND = _learner("training lora.rank gradient_checkpointing compute committee part_share batch_growth")
_SURPLUS = Rule(training_rules.surplus, _learner("surplus"))
_UNUSED_KEYS = Rule(training_rules.unused_keys, _learner("learning_rate"))
_GIVEN_RATE = Rule(training_rules.given_rate, ())
_RATE_OF_WARM_START = Rule(training_rules.rate_of_warm_start, ("warm_start.learning_rate",))
_END = Rule(task_rules.end, _learner("last_version counts_rows"))
_KL_REFERENCE = Rule(task_rules.kl_reference, (task_rules.KL_REFERENCE,))
_EVALUATION_SIZE = Rule(task_rules.evaluation_size, ("eval.prompts", "eval.completions"))

BEFORE_MODEL = (
    _SURPLUS,
    _UNUSED_KEYS,
    Rule(training_rules.objective, ("objective",)),
    Rule(training_rules.optimiser, _learner("optimiser")),
    Rule(training_rules.plain_values, tuple(PLAIN_VALUES)),
    Rule(training_rules.long_runs, _learner("checkpoint_every")),
    Rule(task_rules.lengths, ("sampling.max_new_tokens", "environment.max_turns", "environment.max_given_tokens")),
    Rule(task_rules.evaluation_interval, ("eval.every",)),
    Rule(training_rules.batch_and_cards, (*_KIND, *_BATCH)),
)
# `new_recipe` puts a rule between these two that prepares the model, whose files these rules read.
AFTER_MODEL = (
    Rule(task_rules.demonstrated_length, (task_rules.LENGTH,)),
    _KL_REFERENCE,
    Rule(training_rules.kind_of_training, (*_KIND, *_BATCH)),
    Rule(training_rules.rate, _learner("learning_rate warmup_steps")),
    _GIVEN_RATE,
    _RATE_OF_WARM_START,
    _END,
    _EVALUATION_SIZE,
)
# A successor inherits all else, since its weights have been trained that way.
SUCCESSOR = (
    _SURPLUS,
    _UNUSED_KEYS,
    _KL_REFERENCE,
    Rule(training_rules.successors_batch, _learner("batch_growth")),
    _GIVEN_RATE,
    _RATE_OF_WARM_START,
    _END,
    _EVALUATION_SIZE,
)
_FROM_OPTIONS = ("name", "model.", "environment.", "reward.", "tools.", "warm_start.", "eval.sets", "eval.best_by")


def resolve(
    document: TOMLDocument,
    origin: Recipe,
    given: Settings,
    facts: Facts,
    rules: Sequence[Rule] = (*BEFORE_MODEL, *AFTER_MODEL),
) -> Draft:
    """Return a finished copy of a document that has the values of `origin` and the new task. Raises ConfigError.

    A successor's document has the `given` values already, since its task is read with them.
    """
    draft = Draft(document, origin, given, facts)
    if facts.edited is None:
        set_values(draft.edit(), given)
    for rule in rules:
        draft.open_keys = rule.keys
        rule.apply(draft)
    return draft


def tell(draft: Draft, reporter: Reporter) -> None:
    for message in draft.messages:
        (reporter.warn if message.is_warning else reporter.note)(message.text)


def choices_of(draft: Draft, recipe: Recipe) -> dict[str, Choice]:
    """Say where each value of the finished `recipe` came from."""
    inherited = values_of(draft.origin)
    edited = values_of(draft.facts.edited or draft.origin)
    written = dotted(recipe.model_dump(mode="json", by_alias=True, exclude_unset=True))

    def source(key: str, value: object) -> Choice:
        prefixes = [".".join(key.split(".")[:depth]) for depth in range(key.count(".") + 1, 0, -1)]
        if key in draft.reasons:
            return draft.reasons[key]._replace(value=value)
        if any(prefix in draft.given for prefix in prefixes):
            return Choice(value, "given")
        if prefixes[-1] in draft.reasons:
            return draft.reasons[prefixes[-1]]._replace(value=value)
        if key in ("needs", "revision") or prefixes[-1] == "parent":
            return Choice(value, "default", "p2prl writes this itself")
        if key in written and inherited.get(key) != value:
            if edited.get(key) == value:
                return Choice(value, "given", EDITED)
            return (
                Choice(value, "given", "it follows from your options")
                if is_from_options(key)
                else Choice(value, "default")
            )
        if draft.facts.is_fresh or key not in written:
            return Choice(value, "default")
        return Choice(value, "inherited", draft.origin.name)

    return {key: source(key, value) for key, value in values_of(recipe).items()}


def is_from_options(key: str) -> bool:
    """Whether a key belongs to the model or the task, which options other than `--set` name."""
    return key.startswith(_FROM_OPTIONS)
