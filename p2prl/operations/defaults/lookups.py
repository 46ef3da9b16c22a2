"""Read the facts that the rules of a recipe ask for, from a home, its models and this machine."""

import heapq
import json
from collections.abc import Iterable, Sequence

from p2prl.data.chats import Turn
from p2prl.data.demonstrations import read_file
from p2prl.environments import inspection
from p2prl.environments.spec import recipe_spec
from p2prl.evaluation.independence import scores_one_by_one
from p2prl.founder_code import consent
from p2prl.models.chat.tokenizer import FolderTokenizer
from p2prl.models.shape import Shape
from p2prl.operations.defaults.facts import Demonstrated
from p2prl.operations.defaults.starters import shape_of
from p2prl.operations.defaults.training_choice import idle_machine
from p2prl.operations.inputs.model_checks import cached_model
from p2prl.operations.inputs.stored_rows import held_out_size
from p2prl.operations.inspector import ask_inspector
from p2prl.planning.machine import Hardware
from p2prl.recipe import Recipe, data_folders
from p2prl.runtime.paths import Home

NUM_TOKENIZED = 1024  # of the longest texts
MARKUP_TOKENS = 12  # for the end of a turn, and the marks around a thought or a call


def _text_of(turn: Turn) -> str:
    values = (value for key, value in turn.items() if key != "role" and value)
    return "".join(value if isinstance(value, str) else json.dumps(value, ensure_ascii=False) for value in values)


class HomeLookups:
    """Implements `facts.Lookups`."""

    def __init__(self, home: Home) -> None:
        self._home = home
        self._unpinned: dict[str, Shape] = {}

    def shape(self, source: str) -> Shape:
        """Ask the Hub only once about a name. A pinned model is read anew, since its download gives exact counts."""
        if "@" in source:
            return shape_of(source, self._home)
        if source not in self._unpinned:
            self._unpinned[source] = shape_of(source, self._home)
        return self._unpinned[source]

    def machine(self) -> Hardware:
        return idle_machine()

    def num_rows(self, recipe: Recipe) -> int | None:
        if len(recipe.environment.members) > 1:
            return None
        spec = recipe_spec(recipe, data_folders((self._home.data, self._home.datasets)))
        return ask_inspector(self._home, inspection.ShowQuestion(spec, 1), inspection.ShowReply).num_prompts

    def held_out_size(self, recipe: Recipe) -> tuple[int, float] | None:
        return held_out_size(self._home, recipe)

    def demonstrated(self, recipe: Recipe) -> Demonstrated | None:
        """Count without the chat template, whose tools only the founder's code may know."""
        home = self._home
        if (folder := cached_model(home, recipe.model.source)) is None:
            return None
        tokenizer = FolderTokenizer(folder, recipe.model.tokenizer_options)
        rows = read_file(recipe.warm_start.hash, (home.datasets,))

        def lengths(chats: Iterable[Sequence[Turn]]) -> list[int]:
            texts = ("".join(map(_text_of, chat)) for chat in chats)
            longest = heapq.nlargest(NUM_TOKENIZED, texts, key=lambda text: len(text.encode()))
            return [MARKUP_TOKENS + len(tokenizer.encode_plain(text)) for text in longest]

        template = tokenizer.template
        marks = tokenizer.thought_marks
        return Demonstrated(
            replies=lengths([row.completion[turn]] for row in rows for turn in row.trained_turns),
            prompt=max(lengths(row.prompt for row in rows)),
            model_can_think=bool(
                template and (template.thinking_switch or template.thinks or template.asks_for_thought(marks))
            ),
        )

    def reads_trainer_state(self, recipe: Recipe) -> bool:
        return consent.reads_trainer_state(recipe, self._home)

    def scores_one_by_one(self, recipe: Recipe) -> bool:
        bundle = None if recipe.has_tools else consent.stored_bundle(recipe, self._home)
        return bundle is not None and scores_one_by_one(bundle.files[bundle.entry], recipe.reward.functions)
