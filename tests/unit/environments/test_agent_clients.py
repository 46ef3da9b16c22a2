"""Agents of real clients give the tokens, masks and rewards of an equivalent environment."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.tools import call, tool_client
from tests.trl_episodes import write_family

pytestmark = [pytest.mark.slow, pytest.mark.needs("trl"), pytest.mark.needs("verifiers")]  # the latter brings openai
CLIENTS = Path(__file__).parents[2] / "agents" / "clients.py"
FRAMEWORKS = (
    "openai-agents==0.30.0",
    "pydantic-ai-slim[openai]==2.85.0",
    "langgraph==1.3.6",
    "langchain-openai==1.8.11",
)
THOUGHT = "<think>\nHm.\n</think>\n\n"
ODD_CALL = '<tool_call>{ "arguments":{"step" :4},"name":"add"}</tool_call>'  # no template would write it so
SCRIPTS = (
    (call("add", step=1), "Done.", "Yes."),
    (f"{THOUGHT}Both.\n{call('add', step=2)}\n{call('add', step=3)}", f"{THOUGHT} Done. ", ODD_CALL, "Yes."),
    ("<tool_call>{broken</tool_call>", "No."),
)


async def play(folder, network=False, **options):
    settings = {"network": network, "timeout_s": 600, "tool_timeout_s": 120}
    async with tool_client(folder, settings, [{"start": 10}], **options) as client:
        episodes = await client.open_episodes(0, len(SCRIPTS), 0, 0)
        scripts = list(map(iter, SCRIPTS))
        while episodes.outcome is None:
            await client.say(episodes, *(next(scripts[number]) for number in episodes.transcript.active))
        item = episodes.transcript.item
        return client.tokenizer.decode_verbatim(item.prompt_ids), item, episodes.outcome


async def compare(folder, agent, family):
    if family:
        write_family(folder, family, "<|im_end|>")
    prompt, item, outcome = await play(folder, agent.endswith("url"), agent=f"{CLIENTS}:{agent}")
    right_prompt, right_item, right = await play(folder, environment_factory=f"{CLIENTS}:Counter")
    assert not outcome.scores.warning
    assert prompt == right_prompt
    assert item == right_item
    assert outcome.scores.totals == right.scores.totals == (11, 19, 10)
    assert (outcome.num_calls, outcome.endings) == (right.num_calls, right.endings)


@pytest.mark.parametrize(("agent", "family"), [("plain", ""), ("streaming_by_url", "qwen3")])
async def test_the_openai_client_equals_an_environment(tmp_path, agent, family):
    await compare(tmp_path, agent, family)


@pytest.fixture
def frameworks(monkeypatch):
    """They get a folder of their own, since they need other releases of `mcp` and `openai` than verifiers does."""
    folder = Path(sys.prefix) / "agent-frameworks"
    if not (folder / "langgraph").is_dir():
        subprocess.run([sys.executable, "-m", "pip", "install", "-q", "--target", folder, *FRAMEWORKS], check=True)
    monkeypatch.setenv("PYTHONPATH", str(folder))


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("agent", ["openai_agents", "pydantic_agent", "langgraph_by_url"])
async def test_a_framework_equals_an_environment(tmp_path, frameworks, agent):
    await compare(tmp_path, agent, "qwen3")
