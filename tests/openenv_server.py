"""Real servers of the package openenv.

`python openenv_server.py FD PING_TIMEOUT_S` serves a game at /game, and MCP tools at /shouting.
"""

import socket
import sys
import uuid

import fastapi
import fastmcp
import uvicorn
from openenv.core import env_server as server


class Guess(server.Action):
    """Guess the number."""

    number: int


class Hint(server.Observation):
    hint: str


class Game(server.Environment):
    SUPPORTS_CONCURRENT_SESSIONS = True
    state = server.State()
    secret = None

    def reset(self, seed=None, episode_id=None, secret=0, **row):
        self.secret = secret
        return Hint(hint=f"Game {seed}", metadata={"question": "Which number?", "episode_id": str(uuid.uuid4())})

    def step(self, action, **options):
        is_right = action.number == self.secret
        return Hint(hint="right" if is_right else "wrong", reward=1.0 if is_right else -0.25, done=is_right)


class Shouting(server.MCPEnvironment):
    SUPPORTS_CONCURRENT_SESSIONS = True
    state = server.State()

    def __init__(self):
        tools = fastmcp.FastMCP("shouting")

        @tools.tool
        def shout(text: str) -> str:
            """Say it aloud."""
            return text.upper()

        super().__init__(tools)

    def reset(self, **row):
        return server.Observation()

    def _step_impl(self, action, **options):
        return server.Observation()


app = fastapi.FastAPI()
app.mount("/game", server.create_fastapi_app(Game, Guess, Hint, max_concurrent_envs=2))
mcp_types = server.CallToolAction, server.CallToolObservation
app.mount("/shouting", server.create_fastapi_app(Shouting, *mcp_types, max_concurrent_envs=2))
config = uvicorn.Config(app, log_level="critical", ws_ping_interval=0.25, ws_ping_timeout=float(sys.argv[2]))
uvicorn.Server(config).run([socket.socket(fileno=int(sys.argv[1]))])
