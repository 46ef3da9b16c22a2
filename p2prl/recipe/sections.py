"""The sections of a recipe and their keys. A field's docstring is its user documentation.

A version is the weights after a step. Workers generate rollouts, and the leader is the elected learner that runs the
optimiser. An audit is a learner's check that a group was sampled from the version that it names. A successor is a changed
recipe that continues a run, and a lineage is all recipes of one run. A card is a public swarm's signed listing.

A new key needs only its field here, with a default that changes nothing: swarm ids leave out such a key at its default.
A key that is meant to improve learning says "Experimental." until a benchmark shows a gain.
"""

import re
from typing import Annotated, Any, Literal

from pydantic import (
    BeforeValidator,
    Field,
    ValidationError,
    ValidationInfo,
    ValidatorFunctionWrapHandler,
    field_validator,
    model_validator,
)

from p2prl.recipe.outdated import MAX_FILLED
from p2prl.recipe.trl_settings import ADVICE
from p2prl.recipe.values import Params
from p2prl.records import (
    END_TOKENS,
    EXACT_TEXT,
    IMAGES,
    MAX_COMMITTEE,
    MAX_IMAGES,
    MAX_REWARD_FUNCTIONS,
    MAX_STORED_PIXELS,
    NO_TEMPLATE_OPTIONS,
    Sampling,
)
from p2prl.runtime.identity import is_peer_id
from p2prl.runtime.toml_model import Section

MIXTURE = "mixture"
MAX_NEW_TOKENS = 65536
MAX_WARM_START_EPOCHS = 100
AUTO = "auto"
MAX_AUTOMATIC_RATE = 3e-3
CAUTIOUS_RATES = {"full": 1e-6, "lora": 1e-5}  # from published runs of large models
MAX_SURPLUS = 256
USUAL_SURPLUS = 4  # One worker has up to this many times its usual groups in flight, unless screening needs more.
IN_FLIGHT = 3  # steps' worth of groups that are usually in flight: in the step, ready for the next one, being sampled
CONSOLATION = 0.25  # rewards up to this count as partial credit for a wrong completion
LINEAR_LAYERS = ("q_proj", "k_proj", "v_proj", "o_proj", "gate_proj", "up_proj", "down_proj")
ALL_LINEAR = "all-linear"  # as in peft
MAX_GENERATIONS = 1000
MAX_TURNS = 64
Name = Annotated[str, Field(max_length=64)]
HexHash = Annotated[str, Field(pattern=r"^([0-9a-f]{64})?$")]
Identifier = Annotated[str, Field(max_length=64, pattern=r"^[^\W\d]\w*$")]
CodeName = Annotated[str, Field(max_length=256, pattern=r"^(([^\x00-\x1f\x7f:]+\.py:)?[^\W\d]\w*)?$")]
PinnedModel = Annotated[str, Field(max_length=256, pattern=r"^[\w.-]+/[\w.-]+@([0-9a-f]{40}|[0-9a-f]{64})$")]
Option = Annotated[int, Field(ge=-(2**53), le=2**53)] | float | Name | bool


class ImagesSection(Section):
    """How the model reads images. `recipe new` writes this for data that has some."""

    max_pixels: Annotated[int, Field(ge=0, le=MAX_STORED_PIXELS)] = 0
    """Larger images are scaled down to this many pixels before they are stored. 0: the prompts have no images."""
    processor: Params = {}
    """The settings in the model's processor_config.json that decide on an image's tokens."""
    image_processor: Params = {}
    """The settings of the model's preprocessor_config.json, like `do_image_splitting`."""

    @property
    def per_message(self) -> int:
        """So many decoded images fit into one message to a child process. Those of one prompt always do."""
        return max(MAX_IMAGES, 2**26 // (3 * max(1, self.max_pixels)))


class ModelSection(Section):
    source: Annotated[str, Field(max_length=256)]
    """The base model: `hf:OWNER/NAME@COMMIT`, `gguf:PACKAGE==VERSION`, `folder:NAME@HASH` or `builtin:addition`. With
    `#nf4` at its end the matrices are rounded to 4 bits, and LoRA trainers keep them quantised."""
    hash: Annotated[str, Field(pattern=r"^[0-9a-f]{64}$")]
    """blake3 of version 0's bf16 state in canonical order, in hex. `p2prl recipe new --model` fills it in."""
    files: Annotated[str, Field(pattern=r"^([0-9a-f]{64})?$")] = ""
    """Hash of the model's files with those of its config and tokenizer. With it, peers pass the model on to newcomers."""
    template_options: Params = {}
    """Variables of the model's chat template, like { enable_thinking = false }. They are part of the tokenizer's hash."""
    chat_template: str = ""
    """A Jinja chat template that replaces the model's own, also in exports. `recipe new --chat-template FILE` writes it."""
    text_prompts: Literal["message", "exact"] = "message"
    """How the model gets a prompt that is a string: as a user message in the chat template, or exactly as it is, as in
    TRL."""
    end_tokens: Annotated[tuple[Name, ...], Field(max_length=8)] = ()
    """Special tokens that end a completion, beside the model's own. `recipe new` copies them from `sampling.stop`, which
    sees only plain text."""
    images: ImagesSection = ImagesSection()

    @property
    def image_settings(self) -> dict[str, Any]:
        """`images` as plain values; empty if the prompts have no images."""
        return self.images.model_dump() if self.images.max_pixels else {}

    @property
    def short_name(self) -> str:
        """The model's name for display, without its owner, folder or version."""
        return re.sub(r"^.*[:/]|(@|==|#).*$", "", self.source)

    @property
    def tokenizer_options(self) -> dict[str, object]:
        """Everything that the recipe says about encoding a prompt, for `load_tokenizer`."""
        own = {
            "chat_template": self.chat_template,
            EXACT_TEXT: self.text_prompts == "exact",
            END_TOKENS: list(self.end_tokens),
            IMAGES: self.image_settings,
        }
        return self.template_options | {name: value for name, value in own.items() if value}

    @field_validator("template_options")
    @classmethod
    def _template_variables(cls, options: dict[str, object]) -> dict[str, object]:
        for name in options:
            if not name.isidentifier() or name in NO_TEMPLATE_OPTIONS:
                raise ValueError(f"{name!r} is not a variable of a chat template that a recipe can set")
        return options

    @field_validator("source")
    @classmethod
    def _printable(cls, source: str) -> str:
        if not source.isprintable():
            raise ValueError("it holds control characters")
        return source


class MixMember(Section):
    name: Annotated[str, Field(min_length=1, max_length=128)]
    """As `environment.name`."""
    version: Annotated[str, Field(max_length=128)] = ""
    """As `environment.version`."""
    params: Params = {}
    """As `environment.params`."""
    weight: Annotated[float, Field(gt=0, le=1e6)] = 1.0
    """This environment's share of the prompts is its weight over the sum of all weights."""

    @property
    def title(self) -> str:
        """The name, with the parameters that tell it from others of that name."""
        shown = (item for item in self.params.items() if item[0] not in ("hash", "image_file", "image_bytes"))
        return " ".join([self.name, *(f"{key}={value}" for key, value in shown)])[:80]


class Example(Section):
    """One few-shot turn."""

    user: Annotated[str, Field(min_length=1)]
    """The user's message."""
    assistant: Annotated[str, Field(min_length=1)]
    """The reply to it."""


class EnvironmentSection(Section):
    name: Annotated[str, Field(max_length=128)] = MIXTURE
    """SOURCE:NAME as `p2prl env list` shows it; left out where there is a mix."""
    version: Annotated[str, Field(max_length=128)] = ""
    """The package==version that every node must have; empty: any (for the built-in environment)."""
    params: Params = {}
    """The environment's own parameters."""
    mix: Annotated[tuple[MixMember, ...], Field(max_length=64)] = ()
    """Several environments, sampled by weight, instead of one."""
    system: str = ""
    """The system prompt. It replaces one that the data has; empty: the data's, else the chat template's own."""
    examples: Annotated[tuple[Example, ...], Field(max_length=32)] = ()
    """Few-shot turns before each prompt, like [{ user = "2+2?", assistant = "4" }]."""
    same_python: Annotated[str, Field(pattern=r"^(3\.[0-9]{1,2})?$")] = ""
    """The Python that every node must run, like 3.14: for environments whose prompts depend on it."""
    max_turns: Annotated[int, Field(ge=1, le=MAX_TURNS)] = 1
    """The most turns of a completion, with tools or an environment that replies. Each has up to `sampling.max_new_tokens`."""
    max_given_tokens: Annotated[int, Field(ge=1, le=65536)] = 1024
    """The most tokens of the environment's replies in one conversation."""

    @model_validator(mode="after")
    def _one_or_a_mix(self) -> EnvironmentSection:
        if self.mix and (self.name != MIXTURE or self.version or self.params):
            raise ValueError("name, version and params belong to each member of mix, not beside it")
        if not self.mix and self.name == MIXTURE:
            raise ValueError("it has neither a name nor a mix; `p2prl env list` shows all environments")
        return self

    @property
    def members(self) -> tuple[MixMember, ...]:
        """The mix, or the one environment as a mix of one."""
        return self.mix or (MixMember(name=self.name, version=self.version, params=self.params),)


class RewardSection(Section):
    """Reward functions with TRL's signature, which replace the environment's grader. `recipe new --reward` writes this."""

    file: Annotated[str, Field(max_length=256, pattern=r"^[^\x00-\x1f\x7f]*$")] = ""
    """The Python file, relative to the recipe's folder. Nodes run their copy with this `hash`, never the file itself."""
    hash: Annotated[str, Field(pattern=r"^([0-9a-f]{64})?$")] = ""
    """The hash of the file, or of its bundle, to which learners consent."""
    bundled: bool = False
    """true: the file travels in one archive with `files` and with the modules beside it that it imports."""
    files: Annotated[tuple[Annotated[str, Field(pattern=r"^[^\x00-\x1f\x7f]{1,256}$")], ...], Field(max_length=64)] = ()
    """The files and folders that the functions read, relative to the Python file. Every member can read them."""
    functions: Annotated[tuple[Identifier, ...], Field(max_length=MAX_REWARD_FUNCTIONS)] = ()
    """The names of the functions to call."""
    weights: tuple[Annotated[float, Field(ge=-1e6, le=1e6)], ...] = ()
    """One for each function; empty: 1 for all. A completion's reward is the weighted sum."""
    format: Literal["text", "chat"] = "text"
    """How functions get prompts and completions: as strings, or as lists of {"role": ..., "content": ...}."""
    packages: Annotated[tuple[Identifier, ...], Field(max_length=64)] = ()
    """The packages that the file imports, which learners must have."""
    models: Annotated[tuple[PinnedModel, ...], Field(max_length=8)] = ()
    """The Hub models that the file loads, as OWNER/NAME@COMMIT. Learners fetch them before the file is imported."""

    @model_validator(mode="after")
    def _is_complete(self) -> RewardSection:
        if len({bool(self.file), bool(self.hash), bool(self.functions)}) > 1:
            raise ValueError("it needs file, hash and functions; `p2prl recipe new --reward FILE` writes them")
        if len(set(self.functions)) < len(self.functions):
            raise ValueError("functions names one twice; give it a higher weight instead")
        if self.weights and len(self.weights) != len(self.functions):
            raise ValueError(
                f"there are {len(self.weights)} weights for {len(self.functions)} functions; give one each"
            )
        return self

    @property
    def all_weights(self) -> tuple[float, ...]:
        return self.weights or (1.0,) * len(self.functions)


class ToolsSection(Section):
    """What the model can call. The code is part of the bundle of [reward]. `recipe new --tools` writes this."""

    functions: Annotated[tuple[CodeName, ...], Field(max_length=128)] = ()
    """TRL's `tools`: each a NAME in `reward.file`, or FILE:NAME with a file of `reward.files`."""
    environment: CodeName = ""
    """TRL's `environment_factory`, named likewise. In `reward.functions`, its NAME stands for its `get_reward`."""
    revision: Literal[1, 2] = 1
    """Always 2. A recipe with tools and 1 is outdated."""
    observation: Annotated[tuple[Name, ...], Field(max_length=32)] = ()
    """The fields of an OpenEnv server's observations that the model sees, like ["board", "metadata.question"]; empty: all."""
    step_rewards: Literal["sum", "last"] = "sum"
    """The reward of an OpenEnv episode: the sum of its steps' rewards, or that of its last step."""
    agent: CodeName = ""
    """A function that calls the model in its own loop, in place of `functions` and `environment`, and is named likewise."""
    failure_reward: Annotated[float, Field(ge=-1e6, le=1e6)] = 0.0
    """The most that an episode gets whose agent crashes. Lower it if the agent's own rewards can be negative."""
    thoughts: Literal["apart", "in_text"] = "apart"
    """Where an agent finds a thought: only in `reasoning_content`, or also in `content`, between its tags."""
    at_limit: Literal["error", "empty_turn"] = "error"
    """What an agent gets when there is no room for a further turn. After an empty turn, it can score the episode itself."""

    @model_validator(mode="after")
    def _agent_stands_alone(self) -> ToolsSection:
        if self.agent and (self.functions or self.environment):
            raise ValueError("an agent brings its own tools; remove functions and environment")
        return self

    @property
    def environment_name(self) -> str:
        """The name under which the environment or the agent gives its reward."""
        return (self.agent or self.environment).rpartition(":")[2]

    @property
    def rows_are_tasks(self) -> bool:
        """Whether all columns of a row make its task, since `reset` gets them, and not its prompt alone."""
        return bool(self.agent or self.environment)


class WarmStartSection(Section):
    """Supervised training on demonstrations, which makes the first version. `recipe new --demonstrations` writes this."""

    hash: HexHash = ""
    """The hash of the demonstrations, which members get from their peers."""
    epochs: Annotated[int, Field(ge=0, le=MAX_WARM_START_EPOCHS)] = 0
    """Passes over the demonstrations; 0: three for fewer than 1,024, two for fewer than 2,048, and otherwise one."""
    batch_size: Annotated[int, Field(ge=0, le=256)] = 0
    """Demonstrations in each supervised step; 0: a thirty-second of them, between 1 and 8."""
    learning_rate: Annotated[float, Field(ge=0, lt=1)] = 0.0
    """The highest rate of those steps; 0: 1e-3 for LoRA, and otherwise 2e-5 or a higher `learner.learning_rate`."""
    image_file: HexHash = ""
    """The hash of the file with the demonstrations' images."""
    image_bytes: Annotated[int, Field(ge=0, le=2**30)] = 0
    """The size of that file."""

    @model_validator(mode="after")
    def _has_demonstrations(self) -> WarmStartSection:
        if not self.hash and (self.epochs or self.batch_size or self.learning_rate):
            raise ValueError("it has no demonstrations; name them with --demonstrations FILE")
        return self


class SamplingSection(Section):
    group_size: Annotated[int, Field(ge=2, le=256)] = 8
    """How many completions are sampled for each prompt."""
    max_new_tokens: Annotated[int, Field(ge=1, le=MAX_NEW_TOKENS)] = 32
    """The most tokens of a completion."""
    temperature: Annotated[float, Field(gt=0, le=10)] = 1.0
    """The sampling temperature."""
    top_p: Annotated[float, Field(ge=1, le=1)] = 1.0
    """Only 1.0 (off): the trainer doesn't apply this filter, so filtered completions would be off-policy."""
    top_k: Annotated[int, Field(ge=0, le=0)] = 0
    """Only 0 (off), for the same reason."""
    stop: Annotated[tuple[Annotated[str, Field(min_length=1, max_length=64)], ...], Field(max_length=8)] = ()
    """A completion ends with the token that completes one of these texts. Rewards see its text up to there."""
    precisions: Annotated[tuple[Literal["float32", "bfloat16", "int8", "nf4"], ...], Field(min_length=1)] = (
        "float32",
        "bfloat16",
        "int8",
    )
    """The precisions that workers may sample in. For a small model, nf4 (4 bits) is far off-policy."""
    draws: Literal["free", "dictated"] = "free"
    """dictated: verifiable sampling. Each token's random number follows from swarm, worker and group, so that audits find
    typed, copied or cherry-picked completions."""
    by_difficulty: bool = False
    """Retired, and without effect."""
    hard_group_size: Annotated[int, Field(ge=0, le=256)] = 0
    """Retired, and without effect."""

    @property
    def is_verifiable(self) -> bool:
        return self.draws == "dictated"

    @field_validator("top_p", "top_k", mode="before")
    @classmethod
    def _is_off(cls, value: object, info: ValidationInfo) -> object:
        name = str(info.field_name)
        if isinstance(value, int | float) and value != cls.model_fields[name].default:
            raise ValueError(ADVICE[name])
        return value

    @field_validator("stop")
    @classmethod
    def _readable(cls, stop: tuple[str, ...]) -> tuple[str, ...]:
        if any("\ufffd" in string for string in stop):
            raise ValueError("a stop string holds U+FFFD, which stands for bytes that are not text; leave it out")
        return stop

    def record(self) -> Sampling:
        return Sampling(self.temperature, self.top_p, self.top_k, self.max_new_tokens, self.stop)


class ObjectiveSection(Section):
    """The objective checks its options itself, before a node runs and in its learner."""

    name: Name = "gepo_vcpo"
    """A built-in objective, or one of an installed package. For a real model, `recipe new` writes gepo_explore."""
    clip: Annotated[float | None, BeforeValidator(lambda value: None if value == "none" else value)] = 0.2
    """The clip range of importance weights, or "none". Objectives without this option ignore it."""
    baseline: Literal["mean", "min_variance"] = "mean"
    """What is subtracted from rewards, in objectives with this option: the group's mean, or VCPO's minimum-variance
    baseline, which is experimental."""
    step_size: Literal["sequence", "segments", "weights", "none"] = "sequence"
    """Whose effective sample size scales the learning rate: the importance ratios of whole completions, those of 16-token
    segments, or the objective's final weights. Take segments for long completions."""
    step_power: Annotated[float, Field(gt=0, le=4)] = 1.0
    """The learning rate is scaled by (effective sample size / that of fresh data) to this power. VCPO: 0.5."""
    step_unsolved: bool = True
    """Scale the learning rate by the share of groups not yet solved, too."""
    solved: Literal["one", "best"] = "one"
    """A group is solved when all its completions have reward 1, or the best reward of their step: for tasks that never give
    1. A best reward of .25 or less counts as partial credit for wrong completions, which solves nothing."""
    reward_noise: Annotated[float, Field(ge=0, le=0.5)] = 0.0
    """Experimental. A reward that is lower by up to this much counts as solved, too."""
    kl_base: Annotated[float, Field(ge=0, le=100)] = 0.0
    """Experimental. The weight of a per-token KL penalty to `kl_reference`. It costs one more forward pass."""
    kl_reference: Literal["base", "warm_start"] = "base"
    """The model that this penalty refers to. A new recipe with a penalty and demonstrations gets the warm start."""
    entropy_floor: Annotated[float, Field(ge=0, le=20)] = 0.0
    """Experimental. A penalty raises the entropy of tokens that have less than this, in nats, so that the policy goes on
    exploring."""
    entropy_weight: Annotated[float, Field(gt=0, le=100)] = 0.05
    """Experimental. The weight of the penalty of `entropy_floor`."""
    mask_truncated: bool = False
    """Experimental. Completions that reach `sampling.max_new_tokens` give no gradient. As in TRL, their rewards still
    count in their group's baseline."""
    prox: Literal["none", "a3po", "recompute"] = "none"
    """The proximal policy of decoupled_ppo and m2po: interpolated by staleness, or a forward pass before the step."""
    options: Annotated[dict[Name, Option], Field(max_length=32)] = {}
    """All other options of the objective, like { cap = 5.0, dual_clip = "none" }. They override `clip`, `baseline`."""

    def solved_from(self, best_reward: float) -> float:
        """Return the lowest reward of a solved group, in a step with this best reward. Noise around 0 solves nothing."""
        is_top = self.solved == "best" and best_reward > max(CONSOLATION, 2 * self.reward_noise)
        return (best_reward if is_top else 1.0) - self.reward_noise


class LoraSection(Section):
    """Only used with `training = "lora"`."""

    rank: Annotated[int, Field(ge=1, le=1024)] = 16
    """The rank of the adapters."""
    alpha: Annotated[float, Field(gt=0, le=65536)] = 32.0
    """The update is alpha / rank times B A."""
    targets: Annotated[tuple[Name, ...], Field(min_length=1, max_length=32)] = LINEAR_LAYERS
    """Names of linear layers, as in the model's code, or ["all-linear"] for all but the output layer.
    The default means all of them too, in a model whose layers have other names."""


class LearnerSection(Section):
    groups_per_step: Annotated[int, Field(ge=1, le=1024)] = 32
    """The batch size, in groups."""
    batch_growth: Annotated[int, Field(ge=1, le=16)] = 1
    """While a committee shares the steps, the batch grows with its capacity, up to this many times
    `groups_per_step`. It has no effect with a `last_version` without `counts_rows`.
    `p2prl recipe new` writes 4 beside a committee, unless you set the batch size."""
    fill_step: bool = False
    """Retired. In a stored recipe without a `surplus`, true stands for one of 8."""
    screening: Annotated[int, Field(ge=1, le=16)] = 1
    """Retired. In a stored recipe, a value above 1 stands for `surplus`."""
    surplus: Annotated[int, Field(ge=1, le=MAX_SURPLUS)] | Literal["auto"] = 1
    """Workers with time to spare generate up to this many times a batch, and these replace groups without a gradient. With
    "auto", which `p2prl recipe new` writes, only the leader's capacity bounds that. But all completions are scored, so
    "auto" means no surplus where reward code may call a paid service."""
    longest_wait_s: Annotated[float, Field(gt=0, le=3600)] = 30.0
    """After this time a step is made with fewer groups, at least one. A batch that proven workers
    are still filling may take this long for each of its groups."""
    max_age: Annotated[int, Field(ge=1, le=100000)] = 64
    """The highest staleness, in versions. Older tokens are masked. A group with only such tokens is refused; with
    verifiable sampling, a group with any. `p2prl recipe new` writes 256."""
    max_in_flight: Annotated[int, Field(ge=1, le=100000)] = 64
    """A worker idles when this many of its groups are in flight, or a multiple with a `surplus`. A leader that is alone, or
    whose recipe has a `surplus`, may always fill a batch. With a `surplus`, a lone leader whose GPU generates while it trains
    counts as a worker."""
    learning_rate: Annotated[float, Field(gt=0, lt=1)] | Literal["auto"] = 1e-6
    """The learning rate before the step size factors. With "auto", it follows what the trainer measures. `p2prl recipe new`
    writes that for a real model."""
    max_step_kl: Annotated[float, Field(ge=0, le=10)] = 0.0
    """Retired. A stored recipe with a value above 0 has the automatic rate, with `learning_rate` as its ceiling."""
    undoes_collapses: bool = True
    """After a collapse of the held-out score, the leader goes back to the best weights and halves the rate."""
    optimiser: Literal["adamw", "schedule_free"] = "adamw"
    """schedule_free averages the iterates instead of decaying the rate, and needs about four times the rate. It is
    experimental beyond the built-in model."""
    betas: tuple[float, float] = (0.9, 0.99)
    """Adam's betas. With schedule_free, the first is the average's share in a version."""
    weight_decay: Annotated[float, Field(ge=0, lt=1)] = 0.0
    """Decoupled weight decay."""
    versions: Annotated[int, Field(ge=0, le=10**9)] = 0
    """Experimental. The learning rate decays linearly to 0 over this many steps; 0: no decay."""
    warmup_steps: Annotated[int, Field(ge=0, le=10**9)] = 0
    """The learning rate rises linearly over the run's first steps, and reaches its full value at this one. A warm start
    counts as the first of them, wherever in the run it is."""
    last_version: Annotated[int, Field(ge=0, le=10**9)] = 0
    """Training ends with this version, and nodes then idle until the run is continued; 0: it never ends. `--epochs` of
    `p2prl recipe new` and `recipe continue` computes it."""
    counts_rows: bool = False
    """Training also ends once it has used as many rows as `last_version` steps of `groups_per_step` groups would, so the
    batch may grow. `--epochs` writes it."""
    max_grad_norm: Annotated[float, Field(gt=0)] = 1.0
    """Clip gradients to this norm."""
    relative_grad_norm: Annotated[float, Field(ge=0)] = 1.0
    """Clip gradients to this many times their usual norm too, which follows from Adam's second moments; 0: don't. Up to
    1, that norm can only fall, so `p2prl recipe new` writes 2."""
    steady: bool = False
    """Keep the scales of a long run from shrinking: a batch without a gradient makes no optimiser step, and the range of
    reward functions has a floor. `p2prl recipe new` writes true."""
    compute: Literal["float32", "bfloat16", "auto"] = "float32"
    """The forward pass's precision. auto: bfloat16 where the hardware has it. Master weights are always float32."""
    training: Literal["full", "lora"] = "full"
    """full: all weights. lora: low-rank updates of some layers; a version is then these updates alone."""
    lora: LoraSection = LoraSection()
    micro_batch_tokens: Annotated[int, Field(ge=64)] = 8192
    """The most tokens in one forward pass, padding included. A node's `learner.pass_tokens` can lower it."""
    gradient_checkpointing: bool = False
    """Compute layers again in the backward pass instead of storing activations: a third slower, far less memory."""
    committee: Annotated[int, Field(ge=1, le=MAX_COMMITTEE)] = 1
    """The most learners that compute gradients for a version. The leader alone has the optimiser. `p2prl recipe new` writes
    48 for a real model, except for full training of over 400M parameters."""
    members: Literal["roster", "any"] = "roster"
    """roster: only peers that may lead, and helpers whom the founder accepts, compute gradients. any: other peers fill the
    rest of the committee."""
    part_share: Annotated[float, Field(gt=0, le=1)] = 0.01
    """The share of a gradient's entries, the largest, that a committee member sends. With LoRA write 1.0: adapters are
    small, and learn less from sparsified gradients."""
    part_bits: Annotated[int, Field(ge=3, le=8)] = 4
    """The bits for the value of each entry that is sent."""
    learners: tuple[Name, ...] = ()
    """Peer ids that may lead; empty: every peer may."""
    founder: Annotated[str, Field(max_length=64)] = ""
    """Peer id of the founder's key, which says who may lead: `p2prl swarm create`. Empty: a swarm among friends."""
    checkpoint_every: Annotated[int, Field(ge=0)] = 20
    """Steps between checkpoints of the optimiser. 0: at least 20 steps and 10 minutes, and so many more that checkpoints
    write at most 100 GB a day."""

    @property
    def max_surplus(self) -> int:
        """The most groups that compete for one batch slot."""
        if self.screening > 1:
            return self.screening
        if self.fill_step and self.surplus == 1:
            return MAX_FILLED
        return MAX_SURPLUS if self.surplus == AUTO else self.surplus

    def max_quota(self, surplus: float = 1.0) -> float:
        """Return the in-flight quota that holds no worker back, where screening needs this `surplus`."""
        if self.max_surplus == 1:
            return self.max_in_flight
        usual = min(self.max_in_flight, IN_FLIGHT * self.groups_per_step)
        return usual * min(max(surplus, USUAL_SURPLUS), self.max_surplus)

    @property
    def has_automatic_rate(self) -> bool:
        return self.learning_rate == AUTO or bool(self.max_step_kl)

    @property
    def highest_rate(self) -> float:
        """The constant learning rate, or the ceiling of an automatic one."""
        return MAX_AUTOMATIC_RATE if self.learning_rate == AUTO else self.learning_rate

    @property
    def cautious_rate(self) -> float:
        """A learning rate that harms no model, for an automatic one that has not been measured yet."""
        return CAUTIOUS_RATES[self.training]

    @property
    def max_batch(self) -> int:
        """The size up to which a shared batch may grow. A run with a fixed number of steps keeps its size."""
        is_fixed = self.last_version and not self.counts_rows
        return self.groups_per_step if is_fixed else min(self.batch_growth * self.groups_per_step, 1024)

    def is_finished(self, step: int) -> bool:
        """Whether no version follows that of `step`."""
        return 0 < self.last_version <= step

    @field_validator("learning_rate", mode="wrap")
    @classmethod
    def _is_a_rate(cls, value: object, check: ValidatorFunctionWrapHandler) -> object:
        try:
            return check(value)
        except ValidationError:
            raise ValueError(f'give a number above 0 and below 1, or "{AUTO}"') from None

    @field_validator("surplus", mode="wrap")
    @classmethod
    def _is_a_surplus(cls, value: object, check: ValidatorFunctionWrapHandler) -> object:
        try:
            return check(value)
        except ValidationError:
            raise ValueError(f'give a whole number from 1 to {MAX_SURPLUS}, or "{AUTO}"') from None

    @model_validator(mode="after")
    def _founder_or_learners(self) -> LearnerSection:
        if self.founder and not is_peer_id(self.founder):
            raise ValueError(f"founder = {self.founder!r} is not a valid peer id; `p2prl swarm create` fills it in")
        if self.founder and self.learners:
            raise ValueError("the founder says who learns: leave learners out, and name them with `p2prl swarm roster`")
        return self


class EvalSection(Section):
    prompts: Annotated[int, Field(ge=0, le=4096)] = 64
    """How many held-out prompts, the same each time; 0: no evaluation."""
    completions: Annotated[int, Field(ge=0, le=256)] = 0
    """Completions for each prompt, up to a group. 0: four, or a whole group for reward code, which may compare them."""
    every: Annotated[int, Field(ge=1)] = 20
    """Versions between evaluations."""
    nodes: Annotated[int, Field(ge=0, le=15)] = 2
    """How many nodes evaluate such a version beside the leader."""
    average: Annotated[int, Field(ge=1, le=16)] = 1
    """Retired. It has no effect."""
    sets: Annotated[tuple[MixMember, ...], Field(max_length=4)] = ()
    """More tasks to evaluate on, each like a member of `environment.mix`, whose weight is not used."""
    best_by: Name = ""
    """The reward function whose held-out score decides which version is the best; empty: the weighted sum of all."""


class ParentSection(Section):
    """Where a successor's training goes on from. `p2prl recipe continue` writes this."""

    swarm: HexHash = ""
    """The swarm that this one succeeds."""
    root: HexHash = ""
    """The first swarm of the lineage. Members' keys and cards follow from it."""
    generation: Annotated[int, Field(ge=0, le=MAX_GENERATIONS)] = 0
    """How many recipes came before this one."""
    step: Annotated[int, Field(ge=0, le=2**40)] = 0
    """The version that training starts from. Steps count on from it."""
    hash: HexHash = ""
    """The hash of that version's weights."""
    files: HexHash = ""
    """The hash under which peers pass its file on; empty for version 0."""
    origin: HexHash = ""
    """The swarm that trained that version: `swarm`, or an earlier one."""
    learning_rate: Annotated[float, Field(ge=0, lt=1)] = 0.0
    """The automatic rate at that version; 0: it is measured anew."""
    recoveries: Annotated[int, Field(ge=0, le=2**40)] = 0
    """How many collapses the run had undone, each of which halves the learning rate. Giving another rate resets this."""
    saved_steps: Annotated[int, Field(ge=0, le=2**40)] = 0
    """With `learner.counts_rows`, the steps that grown batches had saved until that version."""
    warm_start: Annotated[int, Field(ge=0, le=2**40)] = 0
    """The earlier version that [warm_start] has made, so that it is not repeated; 0: it is still to be made."""
    reference: HexHash = ""
    """The hash of that version's weights, if a KL penalty refers to them."""

    @model_validator(mode="after")
    def _is_complete(self) -> ParentSection:
        are_set = {bool(value) for value in (self.swarm, self.root, self.generation, self.hash, self.origin)}
        if (
            len(are_set) > 1
            or bool(self.step) != bool(self.files)
            or (self.step and not self.swarm)
            or self.warm_start > self.step
            or (self.reference and not self.warm_start)
        ):
            raise ValueError("it is incomplete; remove it, and let `p2prl recipe continue` write it")
        return self
