"""Agents of real clients give the tokens, masks and rewards of an equivalent environment."""

import subprocess
import sys
from pathlib import Path

import pytest

from p2prl.founder_code.episodes import EpisodesLost
from p2prl.operations.checks.agent_check import AgentRefused
from tests.tools import call, tool_client
from tests.trl_episodes import write_family
from tests.unit.environments import test_agent_habits

pytestmark = [pytest.mark.slow, pytest.mark.needs("trl"), pytest.mark.needs("verifiers")]  # the latter brings openai
CLIENTS = Path(__file__).parents[2] / "agents" / "clients.py"
TYPED = CLIENTS.with_name("typed.py")
FRAMEWORKS = (
    "openai-agents==0.30.0",
    "pydantic-ai-slim[openai]==2.85.0",
    "langgraph==1.3.6",
    "dspy==3.5.1",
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
    if not (folder / "dspy").is_dir():
        subprocess.run([sys.executable, "-m", "pip", "install", "-q", "--target", folder, *FRAMEWORKS], check=True)
    monkeypatch.setenv("PYTHONPATH", str(folder))


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("agent", ["openai_agents", "pydantic_agent", "langgraph_by_url"])
async def test_a_framework_equals_an_environment(tmp_path, frameworks, agent):
    await compare(tmp_path, agent, "qwen3")


async def play_typed(folder, agent, *scripts, **row):
    return await test_agent_habits.play(folder, agent, *scripts, row=row, file=TYPED)


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("is_prompted", "key", "turn"),
    [
        (False, "supports_forced_tool_choice", call("final_result", city="Lima")),
        (True, "supports_json_object_output", '{"city": "Lima"}'),
    ],
)
async def test_typed_output_of_pydantic_ai_works_as_advised(tmp_path, frameworks, is_prompted, key, turn):
    with pytest.raises(AgentRefused, match=key):
        await play_typed(tmp_path, "pydantic_agent", is_prompted=is_prompted, profile={})
    profile = {key: False}
    with pytest.raises(AgentRefused, match="supports_inline_system_prompts"):
        await play_typed(tmp_path, "pydantic_agent", is_prompted=is_prompted, profile=profile)
    profile["supports_inline_system_prompts"] = False
    scripts = [turn], [turn.replace("Lima", "Cusco")], ["Hm.", turn]
    _, rewards = await play_typed(tmp_path, "pydantic_agent", *scripts, is_prompted=is_prompted, profile=profile)
    assert rewards == (1, 0, 1)


@pytest.mark.long
@pytest.mark.timeout(900)
async def test_dspy_works_as_advised(tmp_path, frameworks):
    with pytest.raises(AgentRefused, match='model_type="chat"'):
        await play_typed(tmp_path, "dspy_agent", lm={}, adapter={})
    lm = {"model_type": "chat"}
    with pytest.raises(AgentRefused, match="use_json_adapter_fallback=False"):
        await play_typed(tmp_path, "dspy_agent", lm=lm, adapter={})
    adapter = {"use_json_adapter_fallback": False}
    with pytest.raises(EpisodesLost, match="cache=False"):  # The last try has left its turns on the disk.
        await play_typed(tmp_path, "dspy_agent", lm=lm, adapter=adapter)
    scripts = ([f"[[ ## answer ## ]]\n{city}"] for city in ("Lima", "Cusco"))
    _, rewards = await play_typed(tmp_path, "dspy_agent", *scripts, lm=lm | {"cache": False}, adapter=adapter)
    assert rewards == (1, 0)
