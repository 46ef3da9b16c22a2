"""Messages between the daemon and the reward process. Its replies are checked like a peer's: it runs foreign code."""

import json

import msgspec

from p2prl.environments.messages import RewardInput
from p2prl.errors import ConfigError

MAX_CALLS = 32  # of one turn


class RewardCodeRefused(ConfigError):
    """The reward file may not run here, or can't be imported."""


class ToolRefused(RewardCodeRefused):
    """No machine can train with one of the file's tools."""


class ToolRules(msgspec.Struct, frozen=True):
    """The recipe's [tools], beyond the names of its code."""

    observation: tuple[str, ...] = ()
    takes_last_reward: bool = False


class Setup(msgspec.Struct, frozen=True, tag=True):
    """`readable` and `devices` are paths beyond Python's own; `keep` names the environment variables that stay."""

    folder: str  # with the bundle's files
    entry: str
    module: str
    functions: tuple[str, ...]
    is_chat: bool
    scratch: str  # the only writable folder
    readable: tuple[str, ...]
    devices: tuple[str, ...]
    keep: tuple[str, ...]
    secrets: tuple[str, ...]
    network: bool
    memory_bytes: int
    max_steps: int = 0  # the version at which the run ends; 0 if it has none
    tools: tuple[str, ...] = ()  # this and the next as in the recipe's [tools]
    environment: str = ""
    rules: ToolRules = ToolRules()
    tool_timeout_s: float = 10.0
    max_result_characters: int = 0
    group_size: int = 1  # this and the next are the recipe's
    groups_per_step: int = 1
    agent: str = ""  # this and the next as in the recipe's [tools]
    failure_reward: float = 0.0
    stop: tuple[str, ...] = ()
    timeout_s: float = 60.0

    @property
    def agent_name(self) -> str:
        return self.agent.rpartition(":")[2]


class Score(msgspec.Struct, frozen=True, tag=True):
    id: int
    input: RewardInput
    key: int | None = None  # of the group's open episodes


class Open(msgspec.Struct, frozen=True, tag=True):
    """Resets an environment for each of a group's `size` episodes, which later requests name by `key`."""

    id: int
    key: int
    row: RewardInput
    size: int
    seed: int


class Call(msgspec.Struct, frozen=True, tag=True):
    id: int
    key: int
    turns: dict[int, str]  # by episode: a message with `tool_calls`, or one for the environment's user, as JSON


class AgentTurn(msgspec.Struct, frozen=True):
    message_json: str
    is_cut: bool = False
    num_prompt_tokens: int = 0
    num_tokens: int = 0


class Deliver(msgspec.Struct, frozen=True, tag=True):
    """Answers the waiting requests of a group's agents. Its reply is `Called`."""

    id: int
    key: int
    turns: dict[int, AgentTurn | None]  # by episode; None where the recipe allows no further turn


def num_steps(turn: AgentTurn | None) -> int:
    """Return how many times `reward.tool_timeout_s` an agent may take after this turn."""
    return max(1, min(MAX_CALLS, len(json.loads(turn.message_json).get("tool_calls", ())))) if turn else 1


class Close(msgspec.Struct, frozen=True, tag=True):
    """Its reply is an empty `Called`."""

    id: int
    key: int


class Ready(msgspec.Struct, frozen=True, tag=True):
    """`error` says why the import failed; the process then ends. `is_transient`: it may work later."""

    error: str = ""
    is_transient: bool = False
    is_tool_refused: bool = False


class Scored(msgspec.Struct, frozen=True, tag=True):
    """`values[c][f]` is what function `f` gave completion `c`. `errors[c]` is "" unless a function failed on it."""

    id: int
    values: tuple[tuple[float | None, ...], ...]
    errors: tuple[str, ...]
    warning: str = ""
    is_spent: bool = False  # its memory is used up, so it must be replaced
    failed: tuple[int, ...] = ()  # the episodes whose agent did not return


class Opened(msgspec.Struct, frozen=True, tag=True):
    id: int
    observation: str = ""
    tools_json: str = "[]"  # their schemas
    has_user: bool = False  # the environment answers turns without a call
    error: str = ""
    is_busy: bool = False  # the error may pass when other episodes end
    is_spent: bool = False
    messages_json: str = ""  # of an agent's first request
    ignored: tuple[str, ...] = ()  # the options of that request that have no effect
    is_refused: bool = False  # the error is that this request can't be trained on
    template_options_json: str = "{}"  # what that request asks of the chat template


class AgentFailure(msgspec.Struct, frozen=True):
    text: str
    is_outage: bool = False  # it says nothing about the model
    is_refusal: bool = False  # the agent did something that can't be trained on


class CallResults(msgspec.Struct, frozen=True):
    messages: tuple[dict[str, str], ...]  # one for each call of a turn; or the user's reply, if there is one
    num_failed: int = 0
    is_done: bool = False  # the environment has ended the episode
    failure: str = ""  # of a call, for the owner
    agent_failure: AgentFailure | None = None


class Called(msgspec.Struct, frozen=True, tag=True):
    id: int
    results: dict[int, CallResults] = {}
    error: str = ""  # why the episodes can't go on
    is_spent: bool = False


Request = Setup | Score | Open | Call | Deliver | Close
Reply = Ready | Scored | Opened | Called
