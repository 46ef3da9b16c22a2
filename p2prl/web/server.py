"""uvicorn inside the daemon's event loop.

`listen` comes first, alone: a port in use is reported before anything starts, and the app needs the number that port 0
turns into. uvicorn's `serve` is not used, since it takes over the signals of the process.
"""

import asyncio
import errno
import socket

import uvicorn
from starlette.types import ASGIApp

from p2prl.errors import PreflightFailed

BACKLOG = 64
STOP_S = 2


def listen(host: str, port: int) -> socket.socket:
    """Return a listening socket. Raises PreflightFailed."""
    sock = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_STREAM)
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.bind((host, port))
        sock.listen(BACKLOG)
    except OSError as error:
        sock.close()
        if error.errno == errno.EADDRINUSE:
            raise PreflightFailed(
                f"the web page can't use port {port} of {host}: another program has it. "
                "Stop that one, or choose another: --set web.port=PORT (0: any free one). "
                "For a second node on this machine, add: --set web.port=0 --set swarm.port=0"
            ) from None
        raise PreflightFailed(f"the web page can't listen on {host} port {port}: {error.strerror}") from None
    sock.setblocking(False)
    return sock


def port_of(sock: socket.socket) -> int:
    return sock.getsockname()[1]


def url_of(sock: socket.socket) -> str:
    host = sock.getsockname()[0]
    return f"http://[{host}]:{port_of(sock)}" if ":" in host else f"http://{host}:{port_of(sock)}"


class Server:
    """Serves an app on a listening socket."""

    def __init__(self, app: ASGIApp, sock: socket.socket) -> None:
        config = uvicorn.Config(
            app,
            log_config=None,
            access_log=False,
            lifespan="off",
            ws="none",
            server_header=False,
            proxy_headers=False,
            timeout_graceful_shutdown=STOP_S,
            limit_concurrency=128,
        )
        config.load()
        self._sock = sock
        self._uvicorn = uvicorn.Server(config)
        self._uvicorn.lifespan = config.lifespan_class(config)
        self._task: asyncio.Task[None] | None = None

    async def start(self) -> None:
        await self._uvicorn.startup([self._sock])
        self._task = asyncio.create_task(self._uvicorn.main_loop(), name="web")

    async def stop(self) -> None:
        """Stop serving. Close the `EventBuffer` first, so that open event streams end immediately."""
        self._uvicorn.should_exit = True
        if self._task is not None:
            await self._task
            await self._uvicorn.shutdown([self._sock])
        self._sock.close()
