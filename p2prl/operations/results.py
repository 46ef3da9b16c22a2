"""The results that the Python API exports. They are apart from their operations, which take longer to import."""

from pathlib import Path

import msgspec

from p2prl.telemetry.report import Finding


class Difference(msgspec.Struct, frozen=True):
    """The paired difference of two models' rewards, and on how many prompts the first did better and worse."""

    reward: float
    standard_error: float
    better: int
    worse: int
    num_prompts: int = 0
    functions: dict[str, Difference] = {}  # of each reward function, before its weight


class Evaluation(msgspec.Struct, frozen=True):
    """A model's mean reward on the test set. `functions` has each reward function's mean, `truncated` is a share."""

    model: str
    reward: float
    standard_error: float
    num_prompts: int
    functions: dict[str, float | None]
    pass_at: dict[int, float]
    mean_tokens: float
    truncated: float
    against: Evaluation | None = None
    difference: Difference | None = None
    num_skipped: int = 0  # prompts without a completion
    num_unscored: int = 0  # completions without a reward
    problems: tuple[str, ...] = ()  # the first reason for each of these two
    recipe: str = ""
    ended_by: dict[str, int] = {}  # with tools: how many episodes ended in each way
    warnings: tuple[str, ...] = ()  # why the figures may mislead
    function_errors: dict[str, float] = {}  # the standard errors of `functions`
    function_pass_at: dict[str, dict[int, float]] = {}  # pass@k by each function alone, where there are several


class Export(msgspec.Struct, frozen=True):
    """A folder for `from_pretrained`, with the version of `step`."""

    folder: Path
    step: int
    weights_hash: str
    recipe: str = ""
    version: str = ""
    kind: str = "whole"  # or merged, or adapter
    averaged: int = 1  # the number of versions whose mean weights it has
    num_bytes: int = 0
    files: tuple[str, ...] = ()
    url: str = ""  # on the Hub
    findings: tuple[Finding, ...] = ()


class Successor(msgspec.Struct, frozen=True):
    """The swarm of a changed recipe, which continues the run from version `step`.

    `optimiser_step` is the step of the optimiser checkpoint that it inherits; None where the optimiser starts anew.
    """

    swarm: str
    step: int
    changes: tuple[str, ...]
    optimiser_step: int | None
    recipe: str = ""
    parent: str = ""  # the swarm that it continues
    state_hash: str = ""
    needs: str = ""  # the oldest release that can follow it
    optimiser_change: str = ""  # the setting whose change makes the optimiser start anew
    members_follow: bool = False  # without being asked, as in a swarm with a founder
    invites_stay: bool = True  # false where the swarm gets a new owner
