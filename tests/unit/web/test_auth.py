"""The guard: each combination of host, origin, method and credential; headers on every reply."""

import itertools

import httpx2
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from starlette.requests import Request

from p2prl.telemetry.events import EventBuffer
from p2prl.telemetry.metrics import Metrics
from p2prl.web.app import AccessSettings, make_app
from p2prl.web.auth import HEADERS, Rules, allowed_hosts, refusal
from p2prl.web.logins import Logins
from tests.unit.web.nodes import TOKEN, Node

NOW = 1000.0
LOGINS = Logins(TOKEN)
HOSTS = {"127.0.0.1:8420": True, "localhost:8420": True, "LOCALHOST:8420": True, "[::1]:8420": True}
HOSTS |= {
    "127.0.0.1:8421": False,
    "127.0.0.1": False,
    "evil.example:8420": False,
    "localhost.evil.example:8420": False,
    "": False,
}
SITES = ("", "same-origin", "same-site", "cross-site", "none")
ORIGINS = ("", "http://{host}", "http://evil.example", "http://127.0.0.1:9999", "null")


def allowed(host: str, method: str, site: str, origin: str, credential: str) -> bool:
    """The rules of `refusal`, written another way."""
    if not HOSTS[host]:
        return False
    if credential in ("nothing", "wrong token", "wrong cookie"):
        return False
    if credential == "token":
        return True
    same = site == "same-origin" if site else origin == "http://{host}"
    return same or (method == "GET" and site in ("", "none"))


def ask(method: str, **headers: str) -> Request:
    sent = [(name.replace("_", "-").encode(), value.encode()) for name, value in headers.items() if value]
    return Request({"type": "http", "method": method, "path": "/api/v1/stop", "headers": sent})


@pytest.mark.parametrize("method", ["GET", "POST", "PATCH", "DELETE", "OPTIONS"])
def test_every_combination_of_headers(method: str) -> None:
    rules = Rules(allowed_hosts(8420), frozenset({"/"}), "session")
    session = LOGINS.session(NOW)
    credentials = {
        "nothing": {},
        "token": {"authorization": f"Bearer {TOKEN}"},
        "wrong token": {"authorization": "Bearer " + "x" * 43},
        "cookie": {"cookie": f"other=1; session={session}"},
        "wrong cookie": {"cookie": f"session={session[:-1]}!"},
    }
    for host, site, origin, credential in itertools.product(HOSTS, SITES, ORIGINS, credentials):
        sent = {"host": host, "sec_fetch_site": site, "origin": origin.format(host=host), **credentials[credential]}
        refused = refusal(ask(method, **sent), rules, LOGINS, NOW)
        expected = allowed(host, "GET" if method == "GET" else "write", site, origin, credential)
        assert (refused is None) == expected, sent


def test_a_header_that_comes_twice_is_refused() -> None:
    rules, request = Rules(allowed_hosts(8420), frozenset(), "session"), ask("GET", host="localhost:8420")
    request.scope["headers"] += [(b"host", b"localhost:8420"), (b"authorization", f"Bearer {TOKEN}".encode())]
    refused = refusal(Request(request.scope), rules, LOGINS, NOW)
    assert refused is not None and refused.code == "bad_host"


@pytest.mark.parametrize(("path", "status"), [
    ("/healthz", 200), ("/readyz", 200), ("/metrics", 200), ("/", 200), ("/login", 200), ("/static/app.js", 200),
    ("/api/v1/status", 401), ("/api/v1/nothing", 401), ("/apix", 401),
])  # fmt: skip
async def test_what_is_open_without_a_login(path: str, status: int) -> None:
    async with client() as http:
        assert (await http.get(path)).status_code == status
        assert (await http.post(path)).status_code == 403


def test_configured_hosts_get_the_port_when_they_lack_one() -> None:
    assert {"node.lan:8420", "node.lan:9000"} <= allowed_hosts(8420, ("Node.lan", "node.lan:9000"))


def test_a_session_ends() -> None:
    cookie = LOGINS.session(NOW)
    assert LOGINS.is_session(cookie, NOW)
    assert not LOGINS.is_session(cookie, NOW + 31 * 86400)
    assert not Logins("u" * 43).is_session(cookie, NOW)


@settings(max_examples=50, deadline=None)
@given(st.text())
def test_no_text_is_a_session_or_crashes(text: str) -> None:
    assert not LOGINS.is_session(text, NOW)
    assert not LOGINS.is_token(text)


def client(host: str = "127.0.0.1:8420") -> httpx2.AsyncClient:
    app = make_app(lambda: Node().status, Node(), EventBuffer(), Metrics(), AccessSettings(TOKEN, 8420))
    return httpx2.AsyncClient(transport=httpx2.ASGITransport(app=app), base_url=f"http://{host}")


@pytest.mark.parametrize("path", ["/", "/healthz", "/nothing", "/static/app.js", "/static/../app.py", "/api/v1/status"])
async def test_every_reply_has_the_headers_and_no_cors(path: str) -> None:
    async with client() as http:
        for headers in ({}, {"Authorization": f"Bearer {TOKEN}", "Origin": "http://evil.example"}):
            reply = await http.get(path, headers=headers)
            assert {name: reply.headers.get_list(name) for name in HEADERS} == {
                name: [value] for name, value in HEADERS.items()
            }
            assert not [name for name in reply.headers if name.startswith("access-control")]


async def test_a_rebound_host_is_refused_even_with_the_token() -> None:
    async with client("evil.example:8420") as http:
        reply = await http.get("/api/v1/status", headers={"Authorization": f"Bearer {TOKEN}"})
        assert (reply.status_code, reply.json()["error"]["code"]) == (403, "bad_host")


async def test_a_login_code_works_once_and_gives_a_strict_cookie() -> None:
    async with client() as http:
        code = (await http.post("/api/v1/login-code", headers={"Authorization": f"Bearer {TOKEN}"})).json()["code"]
        crossing = await http.post("/login", json={"code": code}, headers={"Sec-Fetch-Site": "same-site"})
        assert crossing.status_code == 403
        same = {"Sec-Fetch-Site": "same-origin"}
        reply = await http.post("/login", json={"code": code}, headers=same)
        assert reply.status_code == 200
        cookie = reply.headers["set-cookie"].lower()
        assert cookie.startswith("p2prl_8420=") and "httponly" in cookie and "samesite=strict" in cookie
        assert (await http.get("/api/v1/status")).status_code == 200
        assert (await http.post("/api/v1/stop", headers={"Sec-Fetch-Site": "cross-site"})).status_code == 403
        assert (await http.post("/api/v1/stop", headers=same)).status_code == 202
        assert (await http.post("/login", json={"code": code}, headers=same)).status_code == 403
