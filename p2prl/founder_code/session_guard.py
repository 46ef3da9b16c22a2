"""Notice when a client of the package `openenv` loses its session, in `openenv_session` or in a founder's own class.

Such a client connects again without a word, and gets an environment that was never reset. A founder's code may also catch
the error. The episode would then get a wrong reward, so the guard watches the client's messages themselves.
"""

import sys
from collections.abc import Awaitable, Callable
from typing import Any

Send = Callable[[Any, dict[str, Any]], Awaitable[Any]]


class SessionGuard:
    def __init__(self) -> None:
        self._is_installed = False
        self._problems: dict[object, str] = {}  # by message; a late reply changes the table of its own request

    def begin(self) -> None:
        """Begin a request of the daemon. The founder's code may have imported the package since the last one."""
        self._problems = {}
        module = sys.modules.get("openenv.core.env_client")
        if not self._is_installed and module and hasattr(module.EnvClient, "_send_and_receive"):
            module.EnvClient._send_and_receive = self._watched(module.EnvClient._send_and_receive)
            self._is_installed = True

    @property
    def loss(self) -> str:
        """Why a session was lost during this request, or ""."""
        problems = list(self._problems.values())
        return f"the OpenEnv server gives no session: {problems[0][:120]}" if problems else ""

    def _watched(self, send: Send) -> Send:
        async def watched(client: Any, message: dict[str, Any]) -> Any:
            problems = self._problems
            if message.get("type") != "reset" and client._ws is not None and client._ws.state.name != "OPEN":
                problems[object()] = "it closed the connection between two steps"
            key = object()
            problems[key] = "it did not answer in time"
            try:
                reply = await send(client, message)
            except Exception as error:
                if isinstance(error, RuntimeError) and "CAPACITY" not in str(error):  # its reply to a wrong action
                    del problems[key]
                elif str(error):
                    problems[key] = str(error)
                raise
            del problems[key]
            return reply

        return watched
