"""Episodes with scripted turns: a real reward process, and the environment process's code in this one."""

import contextlib
import json

from p2prl import recipe as recipes
from p2prl.config import RewardSection
from p2prl.environments.messages import Request
from p2prl.environments.process import handle
from p2prl.environments.scorer import Scorer, prompt_rules
from p2prl.founder_code.environment import EnvironmentWithCode
from p2prl.founder_code.episodes import SampledTurn
from p2prl.models.chat.tokenizer import FolderTokenizer
from p2prl.models.chat.tool_format import ToolFormat
from p2prl.operations.inputs.tool_files import CodeRequest, read_code
from p2prl.operations.reporter import Reporter
from p2prl.runtime.paths import Home
from tests.families import write_tokenizer


class Rows:
    name = "rows"

    def __init__(self, rows):
        self._rows = rows
        self.num_prompts = len(rows)

    def prompt(self, index):
        return "Go."

    def columns(self, index):
        return self._rows[index]


class Client(EnvironmentWithCode):
    def __init__(self, recipe, home, settings, tokenizer, rows):
        super().__init__(recipe, home, limits=settings, has_consent=True)
        self.tokenizer = tokenizer
        rules = {"rules": self._spec.rules, "prompts": prompt_rules(self._spec)}
        tool_format = ToolFormat(tokenizer)
        self._scorer = Scorer(Rows(rows), tokenizer, lambda work: work(), tool_format=tool_format, **rules)

    async def _request(self, **fields):
        return handle(self._scorer, Request(0, **fields))

    def turn(self, text):
        return SampledTurn((*self.tokenizer.encode_plain(text), self.tokenizer.stop_ids[0]))

    async def say(self, episodes, *texts):
        """Send a turn for each active episode, and return the results as people read them."""
        replies = await episodes.reply(list(map(self.turn, texts)))
        return [(await self.texts([(), reply]))[1] for reply in replies]


@contextlib.asynccontextmanager
async def tool_client(folder, settings=None, rows=({},), recipe=None, **options):
    """`options` are those of `CodeRequest`. `recipe` has keys to change, by section.

    The tokenizer is the one in `folder`, or else one that knows no tools.
    """
    home = Home.locate(folder / "home")
    home.create()
    if not (folder / "tokenizer.json").exists():
        write_tokenizer(folder)
    file, tools = read_code(CodeRequest(**options), "test", Reporter())
    values = recipes.find("addition")[0].model_dump(by_alias=True)
    values["environment"]["max_turns"] = 4
    values |= {"reward": file.section(home, folder, True, Reporter()), "tools": tools, "revision": recipes.REVISION}
    values |= {section: values[section] | keys for section, keys in (recipe or {}).items()}
    client = Client(
        recipes.Recipe.model_validate(values), home, RewardSection(**settings or {}), FolderTokenizer(folder), rows
    )
    try:
        yield client
    finally:
        await client.stop()


def call(name, **arguments):
    return f"<tool_call>{json.dumps({'name': name, 'arguments': arguments})}</tool_call>"
