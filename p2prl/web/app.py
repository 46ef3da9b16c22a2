"""A node's web page and its control API as one ASGI app, for the local user alone.

Invariants: a test freezes the routes; what lies under /api/ needs a login; errors are
{"error": {"code", "message", "hint"}}; bodies are capped while they are read.
"""

import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

import msgspec
from sse_starlette.event import ServerSentEvent
from sse_starlette.sse import EventSourceResponse
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import FileResponse, Response
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from p2prl.environments.display import Reading
from p2prl.errors import P2prlError
from p2prl.telemetry import figures
from p2prl.telemetry.events import TYPES, EventBuffer
from p2prl.telemetry.logs import LogLine
from p2prl.telemetry.metrics import Metrics
from p2prl.telemetry.report import Report
from p2prl.telemetry.status import (
    BeforeAndAfter,
    Change,
    ConfigValue,
    DoctorReport,
    HelpersReport,
    LimitsReport,
    MembersReport,
    PeerRow,
    RunRow,
    Status,
    StepRow,
    SwarmRow,
    Usage,
    WeightsReport,
    encode,
)
from p2prl.versions.chain.credit import Credit
from p2prl.web.auth import ApiError, Guard, Rules, allowed_hosts, error_response
from p2prl.web.logins import CODE_S, SESSION_S, Logins
from p2prl.web.requests import (
    EventsQuery,
    HelpersBody,
    ImageQuery,
    JoinBody,
    LoginBody,
    LogsQuery,
    PauseBody,
    ReportQuery,
    RevokeBody,
    SamplesQuery,
    SeriesQuery,
    StepsQuery,
    StopBody,
)

STATIC = Path(__file__).parent / "static"
MAX_BODY_BYTES = 16 * 2**10
MAX_STREAMS = 8
SEND_TIMEOUT_S = 10.0  # an event subscriber that stalls this long is dropped
Handler = Callable[[Request], Awaitable[Response]]


class Commands(Protocol):
    """Requests of the app to a node, implemented by `node/status/control.py`."""

    def stop(self, timeout_s: float, /) -> None: ...  # begins to drain and returns at once
    async def peers(self) -> list[PeerRow]: ...
    def invite(self) -> str: ...  # with its secrets
    def members(self) -> MembersReport: ...
    def revoke(self, keep: tuple[str, ...], remove: tuple[str, ...], /) -> None: ...  # raises P2prlError
    def helpers(self) -> HelpersReport: ...
    def sign_helpers(self, accept: tuple[str, ...], revoke: tuple[str, ...], /) -> None: ...  # raises P2prlError
    def weights(self) -> WeightsReport: ...
    # Metrics by time, whereas `curve` has them by training step.
    def series(self, names: tuple[str, ...], since_s: float, points: int) -> dict[str, list[float | None]]: ...
    async def curve(self) -> dict[str, list[float | None]]: ...
    def steps(self, limit: int) -> list[StepRow]: ...  # the newest ones, oldest first
    def changes(self) -> tuple[Change, ...]: ...  # of the recipe, during the run
    async def runs(self) -> list[RunRow]: ...
    async def report(self, run: str) -> Report: ...
    async def usage(self) -> Usage: ...
    def logs(self, level: str, component: str, since_s: float, limit: int) -> list[LogLine]: ...
    # Completions that were trained on. `beside` is a version to compare that of `step` with.
    async def answers(
        self, order: str, step: int | None, peer: str, task: str, limit: int, beside: int | None
    ) -> Reading: ...
    async def picture(self, name: str, /) -> bytes: ...  # a PNG file; raises P2prlError
    async def improvement(self) -> BeforeAndAfter | None: ...
    async def credit(self) -> dict[str, Credit]: ...  # this node's share of the training data, "today" and "ever"
    def limits(self) -> LimitsReport: ...
    def limit(self, changes: dict[str, str], /) -> None: ...  # raises P2prlError, as `pause` and `resume`
    def pause(self, time: str, /) -> None: ...
    def resume(self) -> None: ...
    async def swarms(self) -> list[SwarmRow]: ...
    async def search_swarms(self) -> list[SwarmRow]: ...  # raises P2prlError
    async def join(self, swarm: str, /) -> None: ...  # raises P2prlError
    def config(self) -> list[ConfigValue]: ...
    def recipe(self) -> dict[str, object]: ...
    async def doctor(self) -> DoctorReport: ...


@dataclass(frozen=True)
class AccessSettings:
    """The token and port of the app; `hosts`: names besides localhost under which browsers may ask for it."""

    token: str
    port: int
    hosts: tuple[str, ...] = ()

    @property
    def cookie(self) -> str:
        """The cookie's name. Browsers share cookies between ports, and `demo` runs several pages on one host."""
        return f"p2prl_{self.port}"


def make_app(
    status: Callable[[], Status], commands: Commands, events: EventBuffer, metrics: Metrics, access: AccessSettings
) -> ASGIApp:
    """Return the guarded app. `status` is called for each request and must be cheap."""
    logins = Logins(access.token)
    api = Api(status, commands, metrics, access.cookie, logins, Streams(events))
    routes = [
        Route("/", page),
        Route("/login", page),
        Route("/login", api.login, methods=["POST"]),
        Route("/healthz", reply(lambda: {"ok": True})),
        Route("/readyz", api.readyz),
        Route("/metrics", api.metrics_text),
        Mount("/static", StaticFiles(directory=STATIC)),
        Route("/api/v1/login-code", reply(api.new_code), methods=["POST"]),
        Route("/api/v1/status", reply(status)),
        Route("/api/v1/peers", reply(lambda: commands.peers())),
        Route("/api/v1/invite", reply(lambda: commands.invite())),
        Route("/api/v1/members", reply(lambda: commands.members())),
        Route("/api/v1/revoke", api.revoke, methods=["POST"]),
        Route("/api/v1/helpers", api.helpers, methods=["GET", "POST"]),
        Route("/api/v1/weights", reply(lambda: commands.weights())),
        Route("/api/v1/figures", reply(lambda: figures.figures_of(status()))),  # the definitions of the plots
        Route("/api/v1/series", reply(api.series, SeriesQuery)),
        Route("/api/v1/curve", reply(lambda: commands.curve())),
        Route("/api/v1/changes", reply(lambda: commands.changes())),
        Route("/api/v1/runs", reply(lambda: commands.runs())),
        Route("/api/v1/report", reply(lambda run: commands.report(run), ReportQuery)),
        Route("/api/v1/usage", reply(lambda: commands.usage())),
        Route("/api/v1/steps", reply(lambda limit: commands.steps(limit), StepsQuery)),
        Route("/api/v1/events", api.follow),
        Route("/api/v1/logs", reply(lambda **query: commands.logs(**query), LogsQuery)),
        Route("/api/v1/answers", reply(lambda **query: commands.answers(**query), SamplesQuery)),
        Route("/api/v1/image", api.image),
        Route("/api/v1/config", reply(lambda: commands.config())),
        Route("/api/v1/recipe", reply(lambda: commands.recipe())),
        Route("/api/v1/doctor", reply(lambda: commands.doctor()), methods=["GET", "POST"]),
        Route("/api/v1/improvement", reply(lambda: commands.improvement())),
        Route("/api/v1/credit", reply(lambda: commands.credit())),
        Route("/api/v1/limits", api.limits, methods=["GET", "POST"]),
        Route("/api/v1/pause", api.pause, methods=["POST"]),
        Route("/api/v1/resume", api.resume, methods=["POST"]),
        Route("/api/v1/swarms", reply(lambda: commands.swarms())),
        Route("/api/v1/search", reply(lambda: commands.search_swarms()), methods=["POST"]),
        Route("/api/v1/join", api.join, methods=["POST"]),
        Route("/api/v1/stop", api.stop, methods=["POST"]),
    ]
    paths = frozenset(route.path for route in routes)
    open_paths = frozenset(path for path in paths if not path.startswith("/api/"))
    rules = Rules(allowed_hosts(access.port, access.hosts), open_paths, access.cookie)
    app = Starlette(routes=routes, exception_handlers={HTTPException: _error, P2prlError: _invalid_request})
    return Counted(Guard(app, rules, logins), metrics, paths)


class Counted:
    """Counts requests by route and status. Unknown paths share one label, so that requests can't make new series."""

    def __init__(self, app: ASGIApp, metrics: Metrics, routes: frozenset[str]) -> None:
        self._app = app
        self._metrics = metrics
        self.routes = routes

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async def counted(message: Message) -> None:
            if message["type"] == "http.response.start":
                path = scope["path"]
                route = path if path in self.routes else "/static" if path.startswith("/static/") else "other"
                self._metrics.http_requests.labels(route, str(message["status"])).inc()
            await send(message)

        await self._app(scope, receive, counted)


class Streams:
    """Events to the page and to `p2prl logs -f`, as server-sent events. Closing the event buffer ends them all."""

    def __init__(self, ring: EventBuffer) -> None:
        self._ring = ring
        self.num_open = 0

    def respond(self, since: int | None, types: tuple[str, ...]) -> Response:
        if self.num_open >= MAX_STREAMS:
            raise ApiError(503, "too_many_streams", "too many pages follow this node", "close one and try again")
        return EventSourceResponse(self.events(since, types), ping=15, sep="\n", send_timeout=SEND_TIMEOUT_S)

    async def events(self, since: int | None, types: tuple[str, ...]) -> AsyncIterator[ServerSentEvent]:
        if self.num_open >= MAX_STREAMS:
            return  # concurrent requests all passed the check in `respond`
        self.num_open += 1
        try:
            yield ServerSentEvent(comment="p2prl", retry=3000)
            async for event in self._ring.subscribe(since, types):
                yield ServerSentEvent(data=event.data.decode(), event=event.type, id=str(event.id))
        finally:
            self.num_open -= 1


@dataclass
class Api:
    """The handlers that do more than return a record."""

    status: Callable[[], Status]
    commands: Commands
    metrics: Metrics
    cookie: str
    logins: Logins
    streams: Streams

    def new_code(self) -> dict[str, object]:
        return {"code": self.logins.issue_code(time.time()), "expires_in_s": CODE_S}

    async def login(self, request: Request) -> Response:
        body = await _body(request, LoginBody)
        now = time.time()
        if not self.logins.redeem(body.code, now):
            hint = "run `p2prl web` again for a new address"
            raise ApiError(403, "bad_code", "this login code is wrong, used or older than a minute", hint)
        response = _json({"ok": True})
        session = self.logins.session(now)
        response.set_cookie(self.cookie, session, max_age=int(SESSION_S), httponly=True, samesite="strict")
        return response

    async def metrics_text(self, request: Request) -> Response:
        return Response(self.metrics.text(), media_type="text/plain; version=0.0.4; charset=utf-8")

    async def readyz(self, request: Request) -> Response:
        status = self.status()
        if status.ready:
            return _json({"ok": True})
        return _json({"ok": False, "waiting_for": status.state.reasons or (status.state.now,)}, 503)

    def series(self, name: str, since_s: float, points: int) -> dict[str, list[float | None]]:
        return self.commands.series(tuple(name.split(",")), since_s, points)

    async def image(self, request: Request) -> Response:
        name = _query(request.query_params, ImageQuery).name
        return Response(await self.commands.picture(name), media_type="image/png")

    async def follow(self, request: Request) -> Response:
        last_id = request.headers.get("last-event-id")
        query = _query({**request.query_params, **({"since": last_id} if last_id else {})}, EventsQuery)
        types = tuple(query.types.split(","))
        if not set(types) <= set(TYPES):
            raise ApiError(400, "bad_value", f"types must be among {', '.join(TYPES)}")
        return self.streams.respond(query.since, types)

    async def limits(self, request: Request) -> Response:
        if request.method == "POST":
            self.commands.limit(await _body(request, dict[str, str]))
        return _json(self.commands.limits())

    async def pause(self, request: Request) -> Response:
        self.commands.pause((await _body(request, PauseBody)).time)
        return _json(self.commands.limits())

    async def resume(self, request: Request) -> Response:
        self.commands.resume()
        return _json(self.commands.limits())

    async def join(self, request: Request) -> Response:
        await self.commands.join((await _body(request, JoinBody)).swarm)
        return _json(self.commands.limits())

    async def revoke(self, request: Request) -> Response:
        body = await _body(request, RevokeBody)
        self.commands.revoke(body.keep, body.remove)
        return _json(self.commands.members())

    async def helpers(self, request: Request) -> Response:
        if request.method == "POST":
            body = await _body(request, HelpersBody)
            self.commands.sign_helpers(body.accept, body.revoke)
        return _json(self.commands.helpers())

    async def stop(self, request: Request) -> Response:
        self.commands.stop((await _body(request, StopBody)).timeout_s)
        return _json(self.status(), 202)


async def page(request: Request) -> Response:
    return FileResponse(STATIC / "index.html", media_type="text/html; charset=utf-8")


def reply(read: Callable[..., object], query: type[msgspec.Struct] | None = None) -> Handler:
    """Make a handler that returns the result of `read` as JSON; the request's query gives the arguments."""

    async def handler(request: Request) -> Response:
        arguments = msgspec.structs.asdict(_query(request.query_params, query)) if query else {}
        value = read(**arguments)
        return _json(await value if isinstance(value, Awaitable) else value)

    return handler


def _query[Fields: msgspec.Struct](texts: Mapping[str, str], kind: type[Fields]) -> Fields:
    try:
        return msgspec.convert({name: text for name, text in texts.items() if text}, kind, strict=False)
    except msgspec.ValidationError as error:
        raise ApiError(400, "bad_value", f"wrong query: {error}") from None


async def _body[Body](request: Request, kind: type[Body]) -> Body:
    """Decode the JSON body. An empty one counts as {}."""
    data = bytearray()
    async for chunk in request.stream():
        data += chunk
        if len(data) > MAX_BODY_BYTES:
            raise ApiError(413, "too_large", f"the body is over {MAX_BODY_BYTES} bytes")
    try:
        return msgspec.json.decode(bytes(data) or b"{}", type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise ApiError(422, "bad_body", f"wrong body: {error}") from None


def _json(value: object, status: int = 200) -> Response:
    return Response(encode(value), status, media_type="application/json")


async def _invalid_request(request: Request, error: Exception) -> Response:
    return error_response(ApiError(422, "bad_value", str(error)))


async def _error(request: Request, error: Exception) -> Response:
    assert isinstance(error, HTTPException)
    return error_response(error)
