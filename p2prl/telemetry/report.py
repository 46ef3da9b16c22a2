"""What `p2prl report`, the Python API and the page say about a run. Its texts may quote a model or a peer."""

import msgspec


class Finding(msgspec.Struct, frozen=True, kw_only=True):
    """`message` has the evidence, which begins at about `first_step`. `fix` is the advice, and includes `command`."""

    code: str
    message: str
    first_step: int
    fix: str
    command: str


class ScoreChange(msgspec.Struct, frozen=True, kw_only=True):
    """A measure at the report's first and last version. A true change of `detectable` is seen four times in five."""

    measure: str
    before: float
    after: float
    standard_error: float | None
    detectable: float | None
    is_paired: bool = False


class LabelRow(msgspec.Struct, frozen=True, kw_only=True):
    """The shares of right completions for the prompts with one reference answer, and of all completions that give it."""

    label: str
    num_prompts: int
    before: float | None
    after: float
    given: float


class SampleCompletion(msgspec.Struct, frozen=True, kw_only=True):
    step: int
    text: str
    reward: float


class Example(msgspec.Struct, frozen=True, kw_only=True):
    prompt: str
    before: SampleCompletion
    after: SampleCompletion


class WarmStartResult(msgspec.Struct, frozen=True, kw_only=True):
    """`varying` is the share of groups with unequal rewards in the next steps. Only these give a gradient."""

    step: int
    change: ScoreChange | None = None
    varying: float | None = None


class Report(msgspec.Struct, frozen=True, kw_only=True):
    """`verdict` is improved, worse, unclear or unknown, by the first of `changes`. `summary` says that in words."""

    name: str
    id: str
    step: int
    is_finished: bool = False
    verdict: str = "unknown"
    summary: str = ""
    changes: tuple[ScoreChange, ...] = ()
    measure: str = ""
    best_step: int | None = None
    best_score: float | None = None
    best_warnings: tuple[str, ...] = ()
    findings: tuple[Finding, ...] = ()
    labels: tuple[LabelRow, ...] = ()
    examples: tuple[Example, ...] = ()
    warm_start: WarmStartResult | None = None  # `changes` then begin at its version
