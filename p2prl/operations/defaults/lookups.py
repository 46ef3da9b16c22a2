"""Read the facts that the rules of a recipe ask for, from a home, its models and this machine."""

from p2prl.environments import inspection
from p2prl.environments.spec import recipe_spec
from p2prl.evaluation.independence import scores_one_by_one
from p2prl.founder_code import consent
from p2prl.models.shape import Shape
from p2prl.operations.defaults.starters import shape_of
from p2prl.operations.defaults.training_choice import idle_machine
from p2prl.operations.inputs.stored_rows import held_out_size
from p2prl.operations.inspector import ask_inspector
from p2prl.planning.machine import Hardware
from p2prl.recipe import Recipe, data_folders
from p2prl.runtime.paths import Home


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

    def reads_trainer_state(self, recipe: Recipe) -> bool:
        return consent.reads_trainer_state(recipe, self._home)

    def scores_one_by_one(self, recipe: Recipe) -> bool:
        bundle = None if recipe.has_tools else consent.stored_bundle(recipe, self._home)
        return bundle is not None and scores_one_by_one(bundle.files[bundle.entry], recipe.reward.functions)
