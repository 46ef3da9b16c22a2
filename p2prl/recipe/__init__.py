"""Recipes: the model, task and hyperparameters that all nodes of a swarm share, and the swarm id derived from them.

The `swarm_id` is a hash of every key but the name (`values.canonical`), and is part of every topic, key and protocol name.
So a recipe never changes: a run goes on in a successor, a new recipe that names it as `parent` (`core/lineage.py`). No node
can override a key.

A text that names no schema always means schema UNSAID; `find` writes that into the text.
"""

import contextlib
import difflib
import os
import re
import tomllib
from functools import cached_property
from pathlib import Path
from typing import Annotated, Any

from blake3 import blake3
from pydantic import Field, ValidationError, field_validator, model_validator

from p2prl import __version__
from p2prl.errors import ConfigError
from p2prl.recipe import admission_key, outdated
from p2prl.recipe.outdated import REVISION
from p2prl.recipe.sections import (
    MIXTURE,
    EnvironmentSection,
    EvalSection,
    LearnerSection,
    LoraSection,
    MixMember,
    ModelSection,
    ObjectiveSection,
    Option,
    ParentSection,
    RewardSection,
    SamplingSection,
    ToolsSection,
    WarmStartSection,
)
from p2prl.recipe.trl_settings import ADVICE
from p2prl.recipe.values import SCHEMA, canonical, older_defaults
from p2prl.records import Version
from p2prl.runtime.releases import UPDATE, too_old_for
from p2prl.runtime.toml_model import Section, decode_toml, explain

__all__ = [
    "MAX_COMPLETION_TOKENS",
    "MAX_RECIPE_BYTES",
    "MIXTURE",
    "NAME",
    "NEEDS",
    "REVISION",
    "SCHEMA",
    "UNSAID",
    "EnvironmentSection",
    "EvalSection",
    "LearnerSection",
    "LoraSection",
    "MixMember",
    "ModelSection",
    "ObjectiveSection",
    "Option",
    "Recipe",
    "SamplingSection",
    "Section",
    "available",
    "data_folders",
    "explain",
    "find",
    "load",
    "parse",
    "shipped",
    "title_of",
    "with_schema",
]

UNSAID = 4  # the schema of a recipe that names none; raising it would move such recipes to another swarm
NEEDS = "0.10.0"  # The oldest release that can run a new recipe. Raise it with a key or a rule that all members need.
MAX_RECIPE_BYTES = 32 * 2**10
NAME = r"^[a-z0-9][a-z0-9-]{0,63}$"
MAX_COMPLETION_TOKENS = 2**17  # as in `records.Tokens`


class Recipe(Section):
    schema_: Annotated[int, Field(alias="schema", ge=1, le=SCHEMA, strict=True)] = UNSAID
    """The schema that the recipe was written for, which fixes its defaults. New recipes have 5."""
    name: str
    """For people; the only key that is not in the swarm id."""
    needs: Annotated[str, Field(pattern=r"^([0-9]{1,4}\.[0-9]{1,4}\.[0-9]{1,4})?$")] = ""
    """The oldest release of p2prl that can run the recipe, like 0.10.0. An older node asks its owner to update."""
    revision: Annotated[int, Field(ge=1, le=REVISION, strict=True)] = 1
    """Always 5. A recipe with a lower one is outdated: its run opens, and trains again after `p2prl recipe continue`."""
    invite_only: bool = False
    """Every connection needs the invite's secret, and the node that began the run can remove members. A new swarm
    among friends must have true."""
    attempt: Annotated[int, Field(ge=1, le=2**31, strict=True)] = 1
    """Another number makes another run with the same settings, which starts from the base model."""
    model: ModelSection
    environment: EnvironmentSection
    reward: RewardSection = RewardSection()
    tools: ToolsSection = ToolsSection()
    warm_start: WarmStartSection = WarmStartSection()
    sampling: SamplingSection = SamplingSection()
    objective: ObjectiveSection = ObjectiveSection()
    learner: LearnerSection = LearnerSection()
    eval: EvalSection = EvalSection()
    parent: ParentSection = ParentSection()

    @field_validator("name")
    @classmethod
    def _is_a_name(cls, name: str) -> str:
        if not re.fullmatch(NAME, name):
            raise ValueError("use up to 64 small letters, digits and hyphens, like my-swarm")
        return name

    @model_validator(mode="before")
    @classmethod
    def _with_old_defaults(cls, data: Any) -> Any:
        schema = data.get("schema", UNSAID) if isinstance(data, dict) else None
        if isinstance(schema, int):
            for path, value in older_defaults(schema).items():
                section, key = path.split(".")
                explicit = data.get(section, {})
                if isinstance(explicit, dict):
                    data = data | {section: {key: value} | explicit}
        return data

    @model_validator(mode="before")
    @classmethod
    def _without_retired_keys(cls, data: Any) -> Any:
        return outdated.without_retired_keys(data) if isinstance(data, dict) else data

    @model_validator(mode="before")
    @classmethod
    def _without_admission_key(cls, data: Any) -> Any:
        if not isinstance(data, dict) or admission_key.NAME not in data:
            return data
        if not re.fullmatch(admission_key.VALUE, str(data[admission_key.NAME])):
            raise ValueError(f"{admission_key.NAME} is damaged; copy the founder's file again, or delete that line")
        return {key: value for key, value in data.items() if key != admission_key.NAME}

    @model_validator(mode="after")
    def _public_or_by_invite(self) -> Recipe:
        if self.invite_only and self.learner.founder:
            raise ValueError("a swarm with learner.founder is public; remove invite_only")
        return self

    @model_validator(mode="after")
    def _short_enough(self) -> Recipe:
        if self.max_completion_tokens > MAX_COMPLETION_TOKENS:
            raise ValueError(
                f"environment.max_turns times sampling.max_new_tokens and environment.max_given_tokens are "
                f"{self.max_completion_tokens} tokens, over {MAX_COMPLETION_TOKENS}; lower one"
            )
        return self

    @model_validator(mode="after")
    def _one_turn_for_reward_code(self) -> Recipe:
        if self.has_reward_code and self.environment.max_turns > 1 and not self.has_tools:
            raise ValueError(
                "without tools, reward functions score completions of one turn; add --tools, or remove "
                "environment.max_turns"
            )
        return self

    @model_validator(mode="after")
    def _best_by_a_reward_function(self) -> Recipe:
        if self.eval.best_by and self.eval.best_by not in self.reward.functions:
            names = ", ".join(self.reward.functions)
            remedy = (
                f"name one of {names}, or add it to reward.functions"
                if names
                else "remove it, since the recipe has none"
            )
            raise ValueError(f"eval.best_by = {self.eval.best_by!r} is not one of the reward functions; {remedy}")
        return self

    @model_validator(mode="after")
    def _tools_can_run(self) -> Recipe:
        if self.has_tools and not self.has_reward_code:
            raise ValueError("[tools] needs the code of [reward]; `p2prl recipe new --tools FILE` writes both")
        if self.has_tools and self.model.text_prompts == "exact":
            raise ValueError("tools are shown by the chat template; give prompts that have not been through it")
        return self

    @model_validator(mode="after")
    def _exact_prompts_stand_alone(self) -> Recipe:
        if self.model.text_prompts == "exact" and (self.environment.system or self.environment.examples):
            raise ValueError(
                'with model.text_prompts = "exact", the model gets each prompt as it is, so a system prompt or few-shot '
                "turns can't be added. Write them into the prompts"
            )
        return self

    @model_validator(mode="after")
    def _starts_from_its_model(self) -> Recipe:
        if self.is_successor and not self.parent.step and self.parent.hash != self.model.hash:
            raise ValueError("parent.hash is not that of version 0; let `p2prl recipe continue` write [parent]")
        return self

    @property
    def is_outdated(self) -> bool:
        """Whether the recipe has the rules of an earlier release, under which no node trains."""
        return bool(outdated.why_outdated(self))

    @property
    def is_open_to_all(self) -> bool:
        """Whether its swarm has neither an owner nor a founder, so that whoever finds a member may change the model."""
        return not self.invite_only and not self.learner.founder

    @property
    def is_successor(self) -> bool:
        return bool(self.parent.swarm)

    @property
    def root_id(self) -> bytes:
        """The id of the run's first swarm, before any successor."""
        return bytes.fromhex(self.parent.root) or self.swarm_id

    @property
    def run_id(self) -> str:
        """What commands call the run."""
        return self.root_id.hex()[:8]

    @property
    def start(self) -> Version:
        """The version that this swarm's training starts from: the base model, or a successor's inherited weights."""
        return Version(term=0, step=self.parent.step, hash=bytes.fromhex(self.parent.hash or self.model.hash))

    @property
    def warm_start_step(self) -> int:
        """The version that the demonstrations make, under this recipe or an earlier one; 0 without demonstrations."""
        return (self.parent.warm_start or self.parent.step + 1) if self.warm_start.hash else 0

    @property
    def kl_reference_step(self) -> int:
        """The version that the KL penalty refers to; 0 for the base model, and without a penalty."""
        return self.warm_start_step if self.objective.kl_base and self.objective.kl_reference == "warm_start" else 0

    @property
    def warmup_origin(self) -> int:
        """The step from which the warm-up counts. A warm start leaves a new optimiser, also in the middle of a run."""
        return max(0, self.warm_start_step - 1)

    def awaits_warm_start(self, step: int) -> bool:
        """Whether the version after that of `step` is the warm start."""
        return step + 1 == self.warm_start_step

    @property
    def has_reward_code(self) -> bool:
        """Whether rewards come from the recipe's own Python functions, which only learners run."""
        return bool(self.reward.hash)

    @property
    def undoes_collapses(self) -> bool:
        """Whether the leader goes back to the best weights after a collapse."""
        return self.learner.undoes_collapses and bool(self.eval.prompts)

    @property
    def merges_with_residuals(self) -> bool:
        """Whether adapters are merged with random residuals, which is part of what a stored version means."""
        return self.learner.training == "lora" and not outdated.rounds_to_nearest(self)

    @property
    def has_tools(self) -> bool:
        """Whether completions are episodes with the recipe's own tools, which learners host."""
        return bool(self.tools.functions or self.tools.environment or self.tools.agent)

    @property
    def max_sampled_tokens(self) -> int:
        """The most tokens that the policy samples for one completion."""
        return self.environment.max_turns * self.sampling.max_new_tokens

    @property
    def max_completion_tokens(self) -> int:
        """The maximum length of one completion, including the environment's replies."""
        return self.max_sampled_tokens + (self.environment.max_given_tokens if self.environment.max_turns > 1 else 0)

    @property
    def plans_sharing(self) -> bool:
        """Whether the leader decides for each step if a committee shares it."""
        return self.learner.committee > 1

    @property
    def step_tokens(self) -> int:
        """The most tokens of completions that a version learns from."""
        return self.learner.groups_per_step * self.sampling.group_size * self.max_completion_tokens

    @property
    def image_files(self) -> dict[str, int]:
        """The size of each file of images that a member needs, by its hash."""
        tables = [
            each.params for each in (*self.environment.members, *self.eval.sets) if each.name.startswith("dataset:")
        ]
        tables += [] if self.parent.warm_start else [dict(self.warm_start)]
        sizes = {str(table.get("image_file")): table.get("image_bytes") for table in tables}
        return {
            digest: size
            for digest, size in sizes.items()
            if re.fullmatch("[0-9a-f]{64}", digest) and isinstance(size, int) and 0 < size <= 2**30
        }

    @property
    def needs_base(self) -> bool:
        """Whether a learner needs the weights of version 0 beside those that it trains."""
        return self.learner.training == "lora" or bool(self.objective.kl_base)

    def progress(self, step: int, num_groups: int) -> int:
        """Return how far a version is on the way to `learner.last_version`, after so many groups of this recipe."""
        if not self.learner.counts_rows:
            return step
        return self.parent.saved_steps + max(step, self.parent.step + num_groups // self.learner.groups_per_step)

    def may_learn(self, peer_id: str) -> bool:
        """Whether the recipe lets this peer train. `Rosters.may_learn` also checks a public swarm's signed learner list."""
        return not self.learner.learners or peer_id in self.learner.learners

    def canonical(self) -> bytes:
        """Return the bytes whose hash is the swarm id."""
        return canonical(self)

    @cached_property
    def swarm_id(self) -> bytes:
        return blake3(self.canonical()).digest()


def title_of(text: str) -> str:
    """Return the first sentence of a recipe's first line, if that is a comment: it says what the model learns."""
    first = text.partition("\n")[0]
    return re.sub(r"(?<=\.) .*", "", first.removeprefix("#").strip()) if first.startswith("#") else ""


def parse(text: str, origin: str) -> Recipe:
    """Return the recipe. Raises ConfigError, which names the wrong key and `origin`."""
    if len(text.encode("utf-8", "replace")) > MAX_RECIPE_BYTES:
        raise ConfigError(f"{origin} is too large for a recipe: over {MAX_RECIPE_BYTES} bytes")
    try:
        data = tomllib.loads(text)
    except (ValueError, RecursionError) as error:  # ValueError: a number of thousands of digits
        raise ConfigError(f"{origin} is not valid TOML: {error}") from None
    if too_old_for(data.get("needs")):  # before its keys are checked: they may be newer than this release
        raise ConfigError(f"{origin} needs p2prl {data['needs']} or newer, and this is {__version__}: {UPDATE}")
    if isinstance(data.get("schema"), int) and data["schema"] > SCHEMA:
        raise ConfigError(
            f"{origin} is for a newer p2prl: it has schema {data['schema']}, this p2prl knows {SCHEMA}: {UPDATE}"
        )
    try:
        return Recipe.model_validate(data)
    except ValidationError as error:
        raise ConfigError(f"{origin}: {explain(error, Recipe, ADVICE)}") from None


def load(path: Path) -> Recipe:
    return _load(path)[0]


def _read(path: Path) -> str:
    return admission_key.without_key(decode_toml(path.read_bytes()))


def _load(path: Path) -> tuple[Recipe, str]:
    try:
        text = _read(path)
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(f"can't read the recipe {path}: {getattr(error, 'strerror', error)}") from None
    return parse(text, str(path)), text


def find(name: str, folders: tuple[Path, ...] = ()) -> tuple[Recipe, str]:
    """Return a recipe and its text with its schema: a file, else one by name from `folders` or from p2prl's own."""
    if name.endswith(".toml") or os.path.isfile(name):  # unlike Path.is_file, takes any text
        recipe, text = _load(Path(name))
        return recipe, with_schema(recipe, text)
    known = available(folders)
    if name in known:
        text = known[name][0]
        recipe = parse(text, f"recipe {name}")
        return recipe, with_schema(recipe, text)
    suggestions = difflib.get_close_matches(name, known, 1)
    hint = f"; did you mean {suggestions[0]!r}?" if suggestions else "."
    if os.path.isfile(f"{name}.toml"):
        hint = f"; for the file in this folder, write {name}.toml."
    raise ConfigError(f"there is no recipe {name!r}{hint} There are: {', '.join(sorted(known))}")


def find_key(name: str, folders: tuple[Path, ...] = ()) -> bytes:
    """Return the admission key of the file that `find` reads for this name; b"" if it has none."""
    for path in (Path(name), *(folder / f"{name}.toml" for folder in folders)):
        with contextlib.suppress(OSError, ValueError):
            return admission_key.key_in(decode_toml(path.read_bytes()))
    return b""


def with_schema(recipe: Recipe, text: str) -> str:
    """Write the schema into the text, so that later releases know what it meant. The swarm id stays the same."""
    prefixed = f"schema = {recipe.schema_}\n{text}"
    keep = "schema" in tomllib.loads(text) or len(prefixed.encode()) > MAX_RECIPE_BYTES
    return text if keep else prefixed


def available(folders: tuple[Path, ...] = ()) -> dict[str, tuple[str, ...]]:
    """Return the texts of each recipe name, those in `folders` before p2prl's own."""
    texts: dict[str, tuple[str, ...]] = {}
    for folder in (*folders, shipped("recipes")):
        for path in sorted(folder.glob("*.toml")):
            try:
                texts[path.stem] = (*texts.get(path.stem, ()), _read(path))
            except OSError, UnicodeDecodeError:
                continue  # a broken file must not hide the others
    return texts


def data_folders(folders: tuple[Path, ...] = ()) -> tuple[Path, ...]:
    """Return the folders in which environments find data files: the user's, then p2prl's own."""
    return (*folders, shipped("datasets"))


def shipped(kind: str = "recipes") -> Path:
    """A folder of the installed package, or of the checkout."""
    inside = Path(__file__).parents[1] / kind
    return inside if inside.is_dir() else Path(__file__).parents[2] / "configs" / kind
