"""Hosts of 0.4.0 and of this release give the same tokens and rewards for a recipe that 0.4.0 wrote."""

import json
import os
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from p2prl.runtime import fork_server
from tests import families, released_libraries

pytestmark = pytest.mark.slow
WHEEL = Path(__file__).parents[1] / "releases" / "p2prl-0.4.0-py3-none-any.whl"
GAME = '''
import random

class Game:
    def __init__(self):
        self.own = random.Random(1)

    def reset(self, **row):
        return f" {random.random()} {self.own.random()}"

    def look(self) -> list:
        """Look."""
        self.episode_over = True
        return [("lamp", 3)]

    def get_user_reply(self) -> str:
        """A tool like any other."""
        return "hello"

def seen(completions):
    return [sum(map(ord, repr(chat))) for chat in completions]
'''
HOST = """
import asyncio, json, sys
from pathlib import Path

import p2prl
from p2prl import recipe as recipes
from p2prl.models.load import load_tokenizer
from p2prl.runtime.paths import Home

if p2prl.__version__ == "0.4.0":
    from p2prl.environments.client import EnvironmentClient as Environment
    from p2prl.environments.tools.episodes import SampledTurn
else:
    from p2prl.founder_code.environment import EnvironmentWithCode as Environment
    from p2prl.founder_code.episodes import SampledTurn

async def host(recipe, home):
    tokenizer = load_tokenizer(recipe.model.source, home.models, hides_torch=True)
    environment = Environment(recipe, home, has_consent=True)
    played = []
    for seed in range(2):
        episodes = await environment.open_episodes(0, 2, seed, 0)
        for name in ("look", "get_user_reply", ""):
            text = f'<tool_call>{{"name": "{name}", "arguments": {{}}}}</tool_call>' if name else " Done. "
            await episodes.reply([SampledTurn((*tokenizer.encode_plain(text), 1))] * 2)
        played.append([episodes.transcript.prompt.token_ids, episodes.transcript.parts, episodes.outcome.scores.totals])
    await environment.stop()
    print(json.dumps([p2prl.__version__, recipe.swarm_id.hex(), played]))

asyncio.run(host(recipes.load(Path("game.toml")), Home.locate("home")))
"""


def test_both_releases_host_the_same_episodes(tmp_path):
    def run(environ, *words):
        return subprocess.check_output([sys.executable, "-P", *words], cwd=tmp_path, env=environ)

    with zipfile.ZipFile(WHEEL) as wheel:
        wheel.extractall(tmp_path / "wheel")
    ours = {name: value for name, value in os.environ.items() if name not in (fork_server.SOCKET, "P2PRL_INSTALLER")}
    older = ours | {"PYTHONPATH": f"{tmp_path / 'wheel'}:{released_libraries.folder()}"}
    families.write(families.Family("", "", "llama", {"max_position_embeddings": 2048}), tmp_path / "model")
    (tmp_path / "game.py").write_text(GAME)
    options = "--model folder:model --environment game.py --reward game.py --no-try --no-trust-code"
    run(older, "-m", "p2prl", "--home", "home", "recipe", "new", "game", *options.split())
    (old_release, *old), (new_release, *new) = (json.loads(run(environ, "-c", HOST)) for environ in (older, ours))
    assert old_release == "0.4.0" != new_release and old == new
