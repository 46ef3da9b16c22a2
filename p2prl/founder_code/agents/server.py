"""Carry each request to the episode whose key it has: within the process, or through a port on the loopback interface."""

import asyncio
import contextlib
import os
import resource
import secrets
import socket
import sys
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextvars import Context
from functools import cached_property
from typing import Any

from p2prl.errors import ConfigError
from p2prl.founder_code.agents.chat_api import MODEL_NAME, Response, error_response
from p2prl.founder_code.agents.endpoint import Endpoint, running_loop

HOST = "127.0.0.1"
MAX_REQUEST_BYTES = 4 * 2**20
Handler = Callable[[str, bytes], Awaitable[Response]]  # takes a request's path and body


class Server:
    def __init__(self, loop: asyncio.AbstractEventLoop, has_network: bool) -> None:
        self.loop = loop
        self._has_network = has_network
        self._handlers: dict[str, Handler] = {}  # by the header Authorization

    def admit(self, handler: Handler) -> Endpoint:
        endpoint = _EpisodeEndpoint(self)
        self._handlers[f"Bearer {endpoint.api_key}"] = handler
        return endpoint

    def revoke(self, endpoint: Endpoint) -> None:
        self._handlers.pop(f"Bearer {endpoint.api_key}", None)

    async def respond(self, authorization: str, path: str, body: bytes) -> Response:
        if authorization not in self._handlers:
            return error_response(401, "invalid_api_key", "Use this episode's model.api_key.")
        return await self._handlers[authorization](path, body)

    @cached_property
    def url(self) -> str:
        """The port opens when an agent first asks for it. Raises ConfigError."""
        if not self._has_network:
            raise ConfigError("model.base_url needs the setting reward.network = true. Set it, or use model.client()")
        exempt = os.environ.get("no_proxy") or os.environ.get("NO_PROXY")
        if exempt != "*":
            os.environ.update(dict.fromkeys(("no_proxy", "NO_PROXY"), f"{exempt},{HOST}" if exempt else HOST))
        with contextlib.suppress(ValueError, OSError):  # each waiting episode holds two sockets
            _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
            resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
        listener = socket.create_server((HOST, 0))
        # In an empty context, the server does not belong to the episode that asked.
        self._serving = Context().run(asyncio.run_coroutine_threadsafe, self._serve(listener), self.loop)
        return f"http://{HOST}:{listener.getsockname()[1]}/v1"

    async def _serve(self, listener: socket.socket) -> None:
        import uvicorn

        config = uvicorn.Config(self._app, interface="asgi3", lifespan="off", ws="none", log_config=None)
        server: Any = uvicorn.Server(config)
        server.capture_signals = contextlib.nullcontext
        await server.serve([listener])

    async def _app(self, scope: Any, receive: Any, send: Any) -> None:
        authorization = dict(scope["headers"]).get(b"authorization", b"").decode("latin-1")
        body = bytearray()
        has_more = authorization in self._handlers
        while has_more and len(body) <= MAX_REQUEST_BYTES:
            event = await receive()
            if event["type"] == "http.disconnect":
                return
            body += event.get("body", b"")
            has_more = event.get("more_body", False)
        response = await self.respond(authorization, scope["path"], bytes(body))
        headers = [(b"content-type", response.media_type.encode()), (b"connection", b"close")]
        await send({"type": "http.response.start", "status": response.status, "headers": headers})
        await send({"type": "http.response.body", "body": response.body})


class _EpisodeEndpoint(Endpoint):
    """Its clients open no socket, and never time out."""

    def __init__(self, server: Server) -> None:
        super().__init__("http://p2prl.invalid/v1", MODEL_NAME, secrets.token_urlsafe(24))
        self._server = server

    @property
    def base_url(self) -> str:
        return self._server.url

    def _http_client(self, is_sync: bool) -> Any:
        import openai  # pyright: ignore[reportMissingImports]

        # That is httpx or httpx2, depending on the release of openai.
        httpx = sys.modules[openai.DefaultHttpxClient.__bases__[0].__module__.partition(".")[0]]
        server = self._server

        def submit(request: Any) -> Future[Response]:
            work = server.respond(request.headers.get("authorization", ""), request.url.path, request.content)
            return asyncio.run_coroutine_threadsafe(work, server.loop)

        def convert(response: Response) -> Any:
            return httpx.Response(response.status, content=response.body, headers={"content-type": response.media_type})

        def send(request: Any) -> Any:
            if running_loop() is server.loop:
                return convert(error_response(400, "blocking_call", "Use an async client in async code."))
            return convert(submit(request).result())

        async def send_async(request: Any) -> Any:
            return convert(await asyncio.wrap_future(submit(request)))

        if is_sync:
            return httpx.Client(transport=httpx.MockTransport(send))
        return httpx.AsyncClient(transport=httpx.MockTransport(send_async))
