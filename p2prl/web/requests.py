"""Queries and bodies of requests to the control API, with their bounds."""

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from p2prl.records import PeerId
from p2prl.telemetry.events import TYPES
from p2prl.telemetry.logs import LEVELS

Seconds = Annotated[float, Meta(ge=0, le=366 * 86400)]


class LoginBody(msgspec.Struct, forbid_unknown_fields=True):
    code: str


class StopBody(msgspec.Struct, forbid_unknown_fields=True):
    timeout_s: Annotated[float, Meta(ge=0, le=3600)] = 60.0


class JoinBody(msgspec.Struct, forbid_unknown_fields=True):
    swarm: Annotated[str, Meta(min_length=1, max_length=4000)]  # an invite, or a name that `p2prl run` takes


class RevokeBody(msgspec.Struct, forbid_unknown_fields=True):
    keep: tuple[PeerId, ...]
    remove: tuple[PeerId, ...] = ()


class HelpersBody(msgspec.Struct, forbid_unknown_fields=True):
    accept: tuple[PeerId, ...] = ()
    revoke: tuple[PeerId, ...] = ()


class PauseBody(msgspec.Struct, forbid_unknown_fields=True):
    time: Annotated[str, Meta(max_length=64)] = ""  # "2h" or "until 22:00"; "": until it is resumed


class SeriesQuery(msgspec.Struct):
    name: Annotated[str, Meta(min_length=1, max_length=1000)]  # several with commas between them
    since_s: Seconds = 21600.0
    points: Annotated[int, Meta(ge=1, le=600)] = 600


class ReportQuery(msgspec.Struct):
    run: Annotated[str, Meta(pattern="^[a-z0-9-]{0,64}$")] = ""


class ImageQuery(msgspec.Struct):
    name: Annotated[str, Meta(pattern=r"^[0-9a-f]{12}\Z")]  # as in a prompt's [image NAME]


class StepsQuery(msgspec.Struct):
    limit: Annotated[int, Meta(ge=1, le=1000)] = 50


class SamplesQuery(msgspec.Struct):
    order: Literal["newest", "best", "worst"] = "newest"
    step: Annotated[int, Meta(ge=0, le=2**53)] | None = None
    peer: Annotated[str, Meta(max_length=128)] = ""
    task: Annotated[str, Meta(max_length=1000)] = ""  # text to search for in prompts and completions
    limit: Annotated[int, Meta(ge=1, le=64)] = 8
    beside: Annotated[int, Meta(ge=0, le=2**53)] | None = None  # a version to compare that of `step` with


class LogsQuery(msgspec.Struct):
    level: Annotated[str, Meta(pattern=rf"^({'|'.join(LEVELS)})\Z")] = "debug"
    component: str = ""
    since_s: Seconds = 0.0
    limit: Annotated[int, Meta(ge=1, le=1000)] = 200


class EventsQuery(msgspec.Struct):
    since: Annotated[int, Meta(ge=0)] | None = None  # id of the last event seen; a browser's Last-Event-ID comes first
    types: str = ",".join(TYPES)
