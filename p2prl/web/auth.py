"""Check every request to the local port before any route runs, and put security headers on every reply.

1. The Host header must name this machine and our port. Otherwise, a web site could point its own DNS name at 127.0.0.1
   and read the replies.
2. All but the open paths needs the bearer token, or a session cookie. By cookie, a read must come from our own page or
   from the address bar, a write from our own page: `Sec-Fetch-Site` tells, or the Origin where a browser lacks it.
3. No CORS header is ever sent.
"""

import time
from collections.abc import Iterable

import msgspec
from starlette.datastructures import MutableHeaders
from starlette.exceptions import HTTPException
from starlette.requests import Request, cookie_parser
from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from p2prl.runtime.program import as_typed
from p2prl.web.logins import Logins

CSP = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
    "require-trusted-types-for 'script'; trusted-types lit-html"
)
HEADERS = {
    "content-security-policy": CSP,
    "x-content-type-options": "nosniff",
    "referrer-policy": "no-referrer",
    "cross-origin-resource-policy": "same-origin",
    "cross-origin-opener-policy": "same-origin",
}
READS = ("GET", "HEAD")
STATIC = "/static/"
HINT = "run `p2prl web` on this machine and open the address it prints"


class ApiError(HTTPException):
    def __init__(self, status: int, code: str, message: str, hint: str = "") -> None:
        super().__init__(status, as_typed(message))
        self.code = code
        self.hint = as_typed(hint)


def error_response(error: HTTPException) -> Response:
    """Return an error of ours or of starlette as JSON."""
    code = getattr(error, "code", {404: "not_found", 405: "bad_method"}.get(error.status_code, "error"))
    body = {"error": {"code": code, "message": error.detail, "hint": getattr(error, "hint", "")}}
    return Response(msgspec.json.encode(body), error.status_code, error.headers, "application/json")


class Rules(msgspec.Struct, frozen=True):
    hosts: frozenset[str]  # allowed Host headers in lower case
    open_paths: frozenset[str]  # that anyone on this machine may read
    cookie: str  # name of the session cookie


def allowed_hosts(port: int, hosts: Iterable[str] = ()) -> frozenset[str]:
    """Return the names of this machine and the configured ones (`name` or `name:port`), each with a port."""
    names = ["localhost", "127.0.0.1", "[::1]", *(host.lower() for host in hosts)]
    return frozenset(name if _has_port(name) else f"{name}:{port}" for name in names)


def _has_port(host: str) -> bool:
    return host.rpartition(":")[2].isdigit() and (not host.startswith("[") or "]:" in host)


def refusal(request: Request, rules: Rules, logins: Logins, now: float) -> ApiError | None:
    """Return why the request is refused, None when it may pass."""
    path = request.scope["path"]
    writes = request.method not in READS
    host = _header(request, "host").lower()
    if host not in rules.hosts:
        hint = "use the address that `p2prl web` prints, or add the name to web.hosts"
        return ApiError(403, "bad_host", "this page does not answer to that host name", hint)
    site = _header(request, "sec-fetch-site")
    origin = _header(request, "origin").lower()
    same_origin = site == "same-origin" if site else origin in (f"http://{host}", f"https://{host}")
    if path == "/login" and writes:
        return None if same_origin else ApiError(403, "cross_site", "the login comes from another site")
    if not writes and (path in rules.open_paths or path.startswith(STATIC)):
        return None
    scheme, _, credential = _header(request, "authorization").partition(" ")
    if scheme.lower() == "bearer":
        return None if logins.is_token(credential.strip()) else ApiError(401, "bad_token", "the token is wrong", HINT)
    cookie = cookie_parser("; ".join(request.headers.getlist("cookie"))).get(rules.cookie)
    if cookie is None or not logins.is_session(cookie, now):
        return ApiError(403 if writes else 401, "not_logged_in", "this needs the token or a login", HINT)
    if same_origin or (not writes and site in ("", "none")):  # "none": from the address bar
        return None
    return ApiError(403, "cross_site", "the request comes from another site")


def _header(request: Request, name: str) -> str:
    """Return a header, "" when it is absent. One that comes twice counts as wrong."""
    values = request.headers.getlist(name) or [""]
    return values[0] if len(values) == 1 else "\0"  # equals no valid value


class Guard:
    """The ASGI layer around every route; nothing may be mounted outside it."""

    def __init__(self, app: ASGIApp, rules: Rules, logins: Logins) -> None:
        self._app = app
        self._rules = rules
        self._logins = logins

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        assert scope["type"] == "http"  # uvicorn runs without lifespan events and websockets

        async def guarded(message: Message) -> None:
            if message["type"] == "http.response.start":
                cache = "no-cache" if scope["path"].startswith(STATIC) else "no-store"
                MutableHeaders(scope=message).update({**HEADERS, "cache-control": cache})
            await send(message)

        refused = refusal(Request(scope), self._rules, self._logins, time.time())
        await (error_response(refused) if refused else self._app)(scope, receive, guarded)
