"""The client of a daemon's HTTP API, which it finds by node.json and api.token in the node's data directory (its home).

Proxies of the environment are never used: the daemon is on this machine, and its token must stay here.
"""

import contextlib
import http.client
import json
import os
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Iterator
from typing import Any

import msgspec
import psutil

from p2prl.errors import ConfigError, NoDaemon, P2prlError, Refused
from p2prl.runtime.paths import Home

TIMEOUT_S = 10.0
STREAM_TIMEOUT_S = 45.0  # three missed pings
MAX_REPLY_BYTES = 32 * 2**20
LOOPBACK = ("127.0.0.1", "localhost", "::1")


class NodeFile(msgspec.Struct, frozen=True):
    """state/node.json, written by the daemon."""

    pid: int
    url: str


class Daemon:
    def __init__(self, home: Home, node: NodeFile, token: str) -> None:
        self._home = home
        self._token = token
        self.pid = node.pid
        self.url = node.url
        self._opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    @classmethod
    def find(cls, home: Home) -> Daemon:
        """Return the running daemon. Raises NoDaemon, or Refused when its token can't be read."""
        file = home.node_file
        try:
            node = msgspec.json.decode(file.read_bytes(), type=NodeFile)
            if not is_running(node.pid) or urllib.parse.urlsplit(node.url).hostname not in LOOPBACK:
                raise no_daemon(home)
            file = home.token
            return cls(home, node, file.read_text("utf-8").strip())
        except msgspec.DecodeError:
            raise no_daemon(home) from None
        except OSError as error:
            if isinstance(error, FileNotFoundError) and file == home.node_file:
                raise no_daemon(home) from None
            raise Refused(f"can't read {file}: {error.strerror}. Run this as the user who started the node") from None

    @property
    def is_suspended(self) -> bool:
        try:
            return psutil.Process(self.pid).status() == psutil.STATUS_STOPPED
        except psutil.Error:
            return False

    def get(self, path: str, **query: object) -> bytes:
        return self._request("GET", path, query, None)

    def post(self, path: str, body: dict[str, Any] | None = None) -> bytes:
        return self._request("POST", path, {}, json.dumps(body or {}).encode())

    def read[Decoded](self, path: str, kind: type[Decoded], **query: object) -> Decoded:
        return decode(self.get(path, **query), kind)

    def events(self, types: str) -> Iterator[tuple[str, bytes]]:
        """Yield (type, JSON) of each new event until the daemon ends the stream."""
        with self._open("GET", "/api/v1/events", {"types": types}, None, STREAM_TIMEOUT_S) as reply:
            kind = ""
            data = b""
            try:
                for raw in reply:
                    line = raw.rstrip(b"\r\n")
                    if line.startswith(b"event: "):
                        kind = line.removeprefix(b"event: ").decode()
                    elif line.startswith(b"data: "):
                        data += line.removeprefix(b"data: ")
                    elif not line and kind:
                        yield kind, data
                        kind = ""
                        data = b""
            except OSError, http.client.HTTPException:
                return

    def _request(self, method: str, path: str, query: dict[str, object], body: bytes | None) -> bytes:
        with self._open(method, path, query, body, TIMEOUT_S) as reply:
            try:
                data = reply.read(MAX_REPLY_BYTES)
                if reply.length:  # with a limit, `read` takes a closed connection for the end
                    raise http.client.IncompleteRead(data)
                return data
            except OSError, http.client.HTTPException:
                raise P2prlError("the node ended its reply too early; it may be stopping. See: p2prl logs") from None

    def _open(
        self, method: str, path: str, query: dict[str, object], body: bytes | None, timeout_s: float
    ) -> http.client.HTTPResponse:
        if self.is_suspended:
            raise P2prlError(
                f"the node (pid {self.pid}) is suspended, as by Ctrl-Z. To let it go on, type fg in its terminal. To end "
                f"it: {self._home.command} stop"
            )
        url = self.url + path + (f"?{urllib.parse.urlencode(query)}" if query else "")
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": "application/json"}
        request = urllib.request.Request(url, data=body, headers=headers, method=method)
        try:
            return self._opener.open(request, timeout=timeout_s)
        except urllib.error.HTTPError as error:
            with error:
                raise _refusal(error.code, error.read(MAX_REPLY_BYTES)) from None
        except (OSError, http.client.HTTPException) as error:
            if isinstance(getattr(error, "reason", error), TimeoutError):
                raise P2prlError(
                    f"the node (pid {self.pid}) does not answer within {TIMEOUT_S:.0f} s. See {self._home.log_file}"
                ) from None
            raise no_daemon(self._home) from None


def is_starting(home: Home) -> bool:
    """Whether a node has taken this home. It does so long before it answers, as it may have to download a model."""
    from filelock import FileLock, Timeout

    if not home.lock.exists():
        return False
    try:
        with FileLock(home.lock, timeout=0):
            return False
    except Timeout:
        return True


def no_daemon(home: Home) -> NoDaemon:
    with contextlib.suppress(OSError):  # The lock may belong to another user.
        if is_starting(home):
            return NoDaemon(
                f"the node in {home.state} is starting or stopping, or another command is changing its files. "
                "A start can take minutes, since it may download the model. Try again later"
            )
    return NoDaemon(f"no node is running in {home.state}. Start one with: {home.command} run")


def is_running(pid: int) -> bool:
    if pid <= 0:
        return False
    try:
        os.kill(pid, 0)
        # A node that crashed stays a zombie until the script that started it asks for its exit code.
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except ProcessLookupError, psutil.NoSuchProcess:
        return False
    except PermissionError, psutil.AccessDenied:
        return True


def decode[Decoded](reply: bytes, kind: type[Decoded]) -> Decoded:
    try:
        return msgspec.json.decode(reply, type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise P2prlError(
            f"can't understand the node's reply: {error}. Restart the node if p2prl was updated since it started"
        ) from None


def _refusal(status: int, body: bytes) -> P2prlError:
    try:
        error = msgspec.json.decode(body, type=dict[str, dict[str, str]])["error"]
        text = error["message"] + (f". {error['hint']}" if error.get("hint") else "")
    except msgspec.DecodeError, KeyError:
        text = f"HTTP status {status}"
    if status == 422:
        return ConfigError(text)
    return Refused(f"the node refused: {text}") if status in (401, 403) else P2prlError(f"the node answered: {text}")
