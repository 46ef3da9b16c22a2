"""A user's preferences: defaults < config.toml < P2PRL_SECTION__KEY < `--set section.key=value`.

Terms in the keys' documentation: the leader is the elected learner that runs the optimiser, and its committee is the
learners that share a step's gradient. A successor is a changed recipe that continues a run.

The daemon never writes the file. An unknown section or key is refused wherever it comes from.
"""

import re
import tomllib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import AfterValidator, BeforeValidator, Field, ValidationError, field_serializer

from p2prl import engines
from p2prl.config.units import MIN_PLAIN_BYTES, parse_bytes
from p2prl.errors import ConfigError
from p2prl.runtime.toml_model import Section, decode_toml, explain

ENV_PREFIX = "P2PRL_"
RETIRED_KEYS = {"rollout.adapters"}  # A stored config may have these, which have no effect.
NOT_CONFIG = {"P2PRL_HOME", "P2PRL_COMMAND", "P2PRL_INSTALLER", "P2PRL_INVITE", "P2PRL_FORCE_SHARING"}


def parse_amount(value: object, example: str) -> object:
    """Return the bytes in a text like `example`; leave a value of another type to pydantic."""
    if isinstance(value, int | float) and 0 < value < MIN_PLAIN_BYTES:  # TOML and --set make numbers of bare digits
        raise ConfigError(f"{value} has no unit. Write it like {example}")
    return parse_bytes(value, example) if isinstance(value, str) else value


def parse_rate(value: object) -> object:
    """Return the bytes a second in a text like "5MB/s"."""
    return parse_amount(value, "5MB/s")


def parse_size(value: object) -> object:
    """Return the bytes in a text like "100GB"."""
    amount = parse_amount(value, "100GB")
    return int(amount) if isinstance(value, str) and isinstance(amount, float) and amount <= 2**53 else amount


def check_address(value: str) -> str:
    if value in ("auto", "relay") or re.fullmatch(r"/(ip4|ip6|dns[46]?)/[^/\s]+/tcp/[1-9][0-9]{0,4}", value):
        return value
    raise ValueError("use auto, relay, or an address like /ip4/203.0.113.7/tcp/24420")


def check_ipfs(value: object) -> object:
    if isinstance(value, bool) or value == "ask":
        return value
    raise ValueError("use true, false or ask")


def check_ipfs_peer(value: str) -> str:
    if re.fullmatch(r"/(ip4|ip6|dns[46]?|dnsaddr)/[^/\s]+(/tcp/\d+|/udp/\d+/quic-v1)?/p2p/(Qm|12D3KooW)\w{44}", value):
        return value
    raise ValueError("use addresses like /ip4/203.0.113.7/tcp/4001/p2p/PEER_ID or /dnsaddr/HOST/p2p/PEER_ID")


IpfsPeer = Annotated[str, AfterValidator(check_ipfs_peer)]
Rate = Annotated[float, BeforeValidator(parse_rate), Field(ge=0)]
Size = Annotated[int, BeforeValidator(parse_size), Field(ge=0, le=2**53)]
Port = Annotated[int, Field(ge=0, le=65535)]


class NodeSection(Section):
    name: Annotated[str, Field(max_length=64)] = ""
    """The name that other peers see; empty: two words made from the peer id."""
    role: Literal["full", "rollout", "learner", "relay"] = "full"
    """full: generates and may train; rollout: only generates; learner: only trains; relay: only passes on others' traffic."""
    recipe: str = ""
    """The recipe of `p2prl run` without an argument; empty: the one that ran last."""

    @field_serializer("recipe", when_used="json")
    def _without_secrets(self, recipe: str) -> str:
        invite = re.search(r"p2prl://\w*", recipe, re.IGNORECASE)
        return f"{invite[0]}…" if invite else recipe


class SwarmSection(Section):
    host: str = "auto"
    """The address to listen on for peers; auto: all of this machine's, in IPv4 and IPv6."""
    port: Port = 24420
    """The TCP port for peers; 0: any free one."""
    address: Annotated[str, AfterValidator(check_address)] = "auto"
    """The address at which others reach this node. auto: finds out; relay: through other nodes alone, with no address
    of its own published; or one like /ip4/203.0.113.7/tcp/24420, for a port that you opened in a router."""
    join: tuple[str, ...] = ()
    """Addresses of peers to join through."""
    follow: bool = True
    """Move to a successor recipe that the swarm's founder or owner signed; false: only by `p2prl recipe follow`."""
    relay: bool = True
    """Use relays where two peers can't reach each other directly."""
    ipfs: Annotated[bool | Literal["ask"], BeforeValidator(check_ipfs)] = "ask"
    """Meet others through the public IPFS network, whose nodes then see this machine's IP address. ask: off until you agree
    at a question or with --ipfs; true or false decide it for scripts."""
    ipfs_bootstrap: Annotated[tuple[IpfsPeer, ...], Field(max_length=32)] = ()
    """Addresses of the IPFS nodes to enter that network through; empty: the public bootstrap nodes."""
    up: Rate = 0.0
    """Upload limit for all peers together, like "5MB/s"; 0: no limit."""
    down: Rate = 0.0
    """Download limit for all peers together, like "5MB/s"; 0: no limit."""


class LimitsSection(Section):
    threads: Annotated[int, Field(ge=0, le=1024)] = 0
    """The number of CPU threads that generate, and also the number that train. With 0, the two share all cores."""


class RolloutSection(Section):
    engine: Annotated[str, AfterValidator(engines.check_name)] = "auto"
    """auto: vllm on an NVIDIA GPU where it is installed and fits, else transformers."""
    dtype: Literal["auto", "float32", "bfloat16", "int8", "nf4"] = "auto"
    """auto: bfloat16 where the hardware has it, else float32; int8 where that does not fit. nf4: 4 bits, for recipes that
    allow it."""
    memory: Size = 0
    """The most memory that the engine may take, like "8GB", which leaves room on the GPU for other programs or a second
    node; 0: most of what is free."""
    gpus: Literal["one", "all"] = "one"
    """all: each GPU of this machine generates; a model that is too large for one is split over several."""


class LearnerSection(Section):
    gpus: Literal["one", "all"] = "one"
    """all: this machine's GPUs compute each training step together."""
    lead: bool = True
    """false: only compute gradients in a leader's committee, which needs a third of a leader's memory."""
    pass_tokens: Annotated[int, Field(ge=0)] = 0
    """The most tokens of a micro-batch; fewer need less memory. If a sequence is longer, a GPU uses gradient checkpointing,
    with more tokens in about that memory. 0: as `p2prl plan` says."""
    keep: Literal["sample", "all"] = "sample"
    """all: the groups of each training step of this node go into an archive, for `p2prl data export`."""


class RewardSection(Section):
    timeout_s: Annotated[float, Field(gt=0, le=3600)] = 60.0
    """The most seconds that a recipe's reward code may take for one group. A larger group gets more, in proportion."""
    tool_timeout_s: Annotated[float, Field(gt=0, le=600)] = 10.0
    """The most seconds for one call of a tool. The model then gets an error as its result."""
    episodes: Annotated[int, Field(ge=1, le=2**16)] = 2048
    """The most training episodes with tools that this learner hosts at once. Each has its own environment instance."""
    memory: Size = 8_000_000_000
    """The most memory that reward code may take in all its processes, like "8GB"."""
    concurrency: Annotated[int, Field(ge=1, le=256)] = 16
    """The most groups that are scored at once, each in a process of its own. Lower it for a judge with a rate limit."""
    device: Literal["cpu", "gpu"] = "cpu"
    """gpu: reward code may use this machine's GPUs, as for a large reward model."""
    network: bool = False
    """true: reward code may use the network, as for a judge behind an API. It then reaches all that this machine does."""
    secrets: tuple[str, ...] = ()
    """Names of the environment variables that reward code may read, like ["OPENAI_API_KEY"]."""


class StorageSection(Section):
    keep_checkpoints: Annotated[int, Field(ge=1, le=100)] = 2
    """How many of the learner's checkpoints to keep."""
    cache: Size = 10_000_000_000
    """Disk space for all of the node's files except base models and the archive, like "10GB". Files in use, and the last
    and best version of each recipe, always stay."""
    archive: Size = 10_000_000_000
    """Disk space for the archive of `learner.keep = "all"`, of all recipes together. When it is full, the oldest steps go."""


class WebSection(Section):
    host: Literal["127.0.0.1", "::1"] = "127.0.0.1"
    """The address of the status page."""
    port: Port = 8420
    """The port of the status page; 0: any free one."""
    hosts: tuple[str, ...] = ()
    """More host names under which the page may be opened."""


class LogSection(Section):
    level: Literal["debug", "info", "warning", "error"] = "info"
    """The least serious messages to log."""


class NodeConfig(Section):
    node: NodeSection = NodeSection()
    swarm: SwarmSection = SwarmSection()
    limits: LimitsSection = LimitsSection()
    rollout: RolloutSection = RolloutSection()
    learner: LearnerSection = LearnerSection()
    reward: RewardSection = RewardSection()
    storage: StorageSection = StorageSection()
    web: WebSection = WebSection()
    log: LogSection = LogSection()


def load(path: Path, environ: Mapping[str, str], overrides: Sequence[str] = ()) -> tuple[NodeConfig, dict[str, str]]:
    """Return the configuration, and the origin of each `section.key`: default, the file, the variable or --set."""
    layers = [(str(path), _from_file(path)), *_from_environment(environ), *map(_from_option, overrides)]
    values: dict[str, dict[str, Any]] = {}
    origins = dict.fromkeys(descriptions(), "default")
    for origin, layer in layers:
        for section, entries in layer.items():
            if not isinstance(entries, dict):
                raise ConfigError(f"{origin}: {section!r} must be a section, like [{section}]")
            entries = {key: value for key, value in entries.items() if f"{section}.{key}" not in RETIRED_KEYS}
            values[section] = values.get(section, {}) | entries
            origins |= {f"{section}.{key}": origin for key in entries}
        _validate(values, origin)
    return _validate(values, str(path)), origins


def descriptions() -> dict[str, str]:
    """Return the documentation of each `section.key`."""
    sections: dict[str, Any] = {name: field.annotation for name, field in NodeConfig.model_fields.items()}
    return {
        f"{name}.{key}": field.description or ""
        for name, section in sections.items()
        for key, field in section.model_fields.items()
    }


def _validate(values: dict[str, dict[str, Any]], origin: str) -> NodeConfig:
    try:
        return NodeConfig.model_validate(values)
    except ValidationError as error:
        raise ConfigError(f"{origin}: {explain(error, NodeConfig)}. `p2prl config show` lists all keys") from None


def _from_file(path: Path) -> dict[str, Any]:
    try:
        return tomllib.loads(decode_toml(path.read_bytes()))
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, RecursionError) as error:
        raise ConfigError(f"can't read {path}: {error}") from None


def _from_environment(environ: Mapping[str, str]) -> list[tuple[str, dict[str, Any]]]:
    layers: list[tuple[str, dict[str, Any]]] = []
    for name in sorted(environ):
        if not name.startswith(ENV_PREFIX) or name in NOT_CONFIG:
            continue
        section, separator, key = name.removeprefix(ENV_PREFIX).lower().partition("__")
        if not separator:
            raise ConfigError(f"unknown variable {name}. Write P2PRL_SECTION__KEY, for example P2PRL_WEB__PORT=8421")
        layers.append((name, {section: {key: _value(environ[name])}}))
    return layers


def _from_option(text: str) -> tuple[str, dict[str, Any]]:
    name, separator, value = text.partition("=")
    section, dot, key = name.strip().partition(".")
    if not separator or not dot:
        raise ConfigError(f"--set {text!r} is not SECTION.KEY=VALUE, for example --set web.port=8421")
    return "--set", {section: {key: _value(value.strip())}}


def _value(text: str) -> Any:
    """Read the text as TOML where it is TOML (numbers, true, lists); else return it as it is."""
    try:
        return tomllib.loads(f"v = {text}")["v"]
    except ValueError, RecursionError:
        return text
