"""The client with a real environment process, which some answers end."""

import asyncio
import os
import signal
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from types import SimpleNamespace

import msgspec
import psutil
import pytest
import pytest_asyncio

from p2prl import recipe
from p2prl.environments.client import EnvironmentClient
from p2prl.environments.messages import ScoringItem, ScoringResult
from p2prl.models.chat.char_tokenizer import CharTokenizer
from p2prl.models.load import load_tokenizer
from p2prl.runtime.children import ChildDied
from p2prl.runtime.paths import Home
from tests import families
from tests.plugins import install

pytestmark = pytest.mark.asyncio(loop_scope="module")
DEADLY = """
import os
class Deadly:
    def prompt(self, index):
        if index == 13:
            os._exit(3)
        return f"{index}="
    def reward(self, index, answer):
        if answer == "9":
            os._exit(3)
        return float(answer == "1")
"""
TEXT = """
name = "deadly"
revision = 5
[model]
source = "builtin:addition"
hash = "{hash}"
[environment]
name = "deadly:deadly"
version = "deadly==1.0"
""".format(hash="0" * 64)


def ids(text: str) -> tuple[int, ...]:
    return tuple(CharTokenizer().encode_prompt(text))


@pytest.fixture(scope="module")
def recipe_home(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Home]:
    site = install(tmp_path_factory.mktemp("site"), "deadly", {"deadly": DEADLY}, deadly="deadly:Deadly")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(site))
        yield Home.locate(tmp_path_factory.mktemp("home"))


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared(recipe_home: Home) -> AsyncIterator[EnvironmentClient]:
    made = EnvironmentClient(recipe.parse(TEXT, "x"), recipe_home)
    yield made
    await made.stop()


@pytest_asyncio.fixture(loop_scope="module")
async def client(shared: EnvironmentClient) -> EnvironmentClient:
    """Share one process among the tests; start it again only if a test has ended it."""
    if shared._stopped or not shared._child.alive:
        await shared.start()
    shared.on_death(lambda why: None)
    return shared


async def test_only_the_answer_that_ends_the_process_is_worth_nothing(client: EnvironmentClient) -> None:
    items = (
        ScoringItem(4, ids("4="), (ids("1"), ids("9"), ids("2"), ids("1"))),
        ScoringItem(5, ids("5="), (ids("1"), ids("2"))),
    )
    told: list[str] = []
    client.on_death(told.append)
    deadly, other = await client.score_items(items)
    assert told and "exit code 3" in told[0]
    assert deadly.prompt_ok and deadly.rewards == (1.0, 0.0, 0.0, 1.0)
    assert "ended the environment process" in deadly.details[1]
    assert other.rewards == (1.0, 0.0)


async def test_after_two_the_rest_of_the_group_is_not_judged(client: EnvironmentClient) -> None:
    (judged,) = await client.score_items((ScoringItem(4, ids("4="), (ids("9"), ids("9"), ids("9"), ids("1"))),))
    assert judged.rewards == (0.0,) * 4
    assert "not graded: 2 completions" in judged.details[3]


async def test_a_deadly_answer_to_a_wrong_prompt_costs_nothing(client: EnvironmentClient) -> None:
    (judged,) = await client.score_items((ScoringItem(4, ids("5="), (ids("9"),)),))
    assert not judged.prompt_ok


async def test_a_prompt_that_ends_the_process_is_an_error_and_the_next_request_works(client: EnvironmentClient) -> None:
    with pytest.raises(ChildDied):
        await client.prompts([13])
    with pytest.raises(ChildDied):
        await client.score_items((ScoringItem(13, ids("1"), (ids("1"),)),))
    assert [prompt.text for prompt in await client.prompts(range(20, 40))] == [f"{index}=" for index in range(20, 40)]


async def test_a_deadly_answer_fails_no_other_request(client: EnvironmentClient) -> None:
    """Otherwise a peer could stop the rollout loop, which waits for prompts."""
    judging = asyncio.create_task(client.score_items((ScoringItem(4, ids("4="), (ids("9"), ids("1"))),)))
    made = 0
    while not judging.done():
        asked = await asyncio.gather(*(client.prompts([20 + number]) for number in range(3)))
        assert [each[0].text for each in asked] == ["20=", "21=", "22="]
        assert await client.texts([ids("1")]) == ("1",)
        honest = (await client.score_items((ScoringItem(5, ids("5="), (ids("1"), ids("2"))),)))[0]
        assert honest.rewards == (1.0, 0.0), "no other answer is taken for deadly"
        made += 1
    assert made and [each.rewards for each in judging.result()] == [(0.0, 1.0)]


async def test_prompts_are_asked_for_again_where_the_kernel_ends_the_process(
    client: EnvironmentClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    told: list[str] = []
    client.on_death(told.append)
    request, pid = client._child.request, client._child.pid

    async def killed(make, *, timeout_s: float):
        if client._child.pid == pid:
            assert pid is not None
            os.kill(pid, signal.SIGKILL)
        return await request(make, timeout_s=timeout_s)

    monkeypatch.setattr(client._child, "request", killed)
    before = client._child.num_starts
    assert [prompt.text for prompt in await client.prompts([4, 5])] == ["4=", "5="]
    assert len(told) == 1 and client._child.num_starts == before + 1


async def test_requests_that_wait_during_a_stop_start_no_process(client: EnvironmentClient) -> None:
    before = client._child.num_starts
    waiting = [asyncio.create_task(client.prompts([number])) for number in range(4)]
    await asyncio.sleep(0)
    await client.stop()
    done = await asyncio.gather(*waiting, return_exceptions=True)
    assert all(isinstance(each, ChildDied) for each in done[1:])
    assert not client._child.alive and client._child.num_starts == before


async def test_a_module_in_the_current_folder_is_not_run_by_its_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise `verifiers:json` in a recipe would run ./json.py on every node that joins."""
    for name in ("deadly", "msgspec", "p2prl"):
        (tmp_path / f"{name}.py").write_text("raise SystemExit(9)")
    monkeypatch.chdir(tmp_path)
    site = install(tmp_path / "site", "deadly", {"deadly": DEADLY}, deadly="deadly:Deadly")
    monkeypatch.setenv("PYTHONPATH", str(site))
    made = EnvironmentClient(recipe.parse(TEXT, "x"), Home.locate(tmp_path / "home"))
    assert (await made.start()).environment_version == "deadly==1.0"
    await made.stop()


async def test_answers_that_take_too_long_alone_are_not_judged(
    client: EnvironmentClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2prl.environments.client.group_timeout_s", lambda count: -1.0 if count == 3 else 30.0)
    item = ScoringItem(4, ids("4="), (ids("9"), ids("1"), ids("1")))
    monkeypatch.setattr(client, "_patience_s", 60.0)
    (judged,) = await client.score_items((item,))
    assert judged.too_slow and judged.refused and all("took longer than" in detail for detail in judged.details)


async def test_the_time_of_a_judgement_does_not_count_the_wait_for_other_requests(client: EnvironmentClient) -> None:
    """Otherwise a group would be too slow because others were judged first."""
    clock = asyncio.get_running_loop().time
    began = clock()
    async with client._lock:
        asking = asyncio.create_task(client._score_timed(ScoringItem(4, ids("4="), (ids("1"),))))
        await asyncio.sleep(0.1)
        waited_s = clock() - began
    judged, seconds = await asking
    assert judged.rewards == (1.0,) and seconds <= clock() - began - waited_s


async def test_nothing_is_asked_again_of_a_stopped_child(
    client: EnvironmentClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    await client.stop()
    starts = client._child.num_starts
    client._stopped = True
    item = ScoringItem(4, ids("4="), (ids("9"),))
    monkeypatch.setattr(client._child, "request", _died)  # in the middle of a stop
    with pytest.raises(ChildDied):
        await client.score_items((item,))
    assert client._child.num_starts == starts


async def _died(*args: object, **options: object) -> None:
    raise ChildDied("stopped")


async def test_requests_that_find_the_process_dead_start_it_once(client: EnvironmentClient) -> None:
    """The rollout loop and admission both ask; a second start would end the other's process."""
    await client._child.stop()
    before = client._child.num_starts
    item = ScoringItem(4, ids("4="), (ids("1"),))
    first, second, (judged,) = await asyncio.gather(
        client.prompts([4]), client.prompts([5]), client.score_items((item,))
    )
    assert (first[0].index, second[0].index, judged.rewards) == (4, 5, (1.0,))
    assert client._child.num_starts == before + 1


async def test_a_prompt_is_made_between_two_groups_that_are_judged(
    client: EnvironmentClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A leader judges dozens of groups at once; the rollout loop must not wait for all of them."""
    asked: list[bool] = []
    request = client._child.request

    async def noted(make, *, timeout_s: float):
        asked.append(bool(make(0).groups))
        return await request(make, timeout_s=timeout_s)

    monkeypatch.setattr(client._child, "request", noted)
    item = ScoringItem(4, ids("4="), (ids("1"),))
    judged, prompts = await asyncio.gather(client.score_items((item,) * 4), client.prompts([4]))
    assert [each.rewards for each in judged] == [(1.0,)] * 4 and prompts[0].index == 4
    assert asked == [True, False, True, True, True]


async def test_a_refused_answer_keeps_its_place_when_it_is_judged_alone(
    client: EnvironmentClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    ask = client._score_timed

    async def unsure(item: ScoringItem) -> tuple[ScoringResult, float]:
        found, seconds = await ask(item)
        if item.completions == (ids("2"),):
            found = msgspec.structs.replace(found, bad_turns=0, details=("completion 0: other words",))
        return found, seconds

    monkeypatch.setattr(client, "_score_timed", unsure)
    (judged,) = await client.score_items((ScoringItem(4, ids("4="), (ids("9"), ids("1"), ids("2"))),))
    assert judged.refused and judged.bad_turns == 2 and judged.rewards == (0.0,) * 3
    assert set(judged.details) == {"completion 2: other words"}


@pytest.mark.slow
async def test_a_hub_models_tokenizer_works_without_loading_torch(tmp_path):
    source = f"folder:{families.write(families.FAMILIES['qwen3_5'], tmp_path / 'model')}"
    home = Home.locate(tmp_path / "home")
    tokenizer = load_tokenizer(source, home.models)
    text = TEXT.replace("builtin:addition", source).partition("[environment]")[0] + '[environment]\nname = "addition"'
    client = EnvironmentClient(recipe.parse(text, "x"), home)
    try:
        assert (await client.start()).tokenizer_hash == tokenizer.hash
        (prompt,) = await client.prompts([0])
        assert list(prompt.token_ids) == tokenizer.encode_prompt(prompt.text)
        assert not any("libtorch" in each.path for each in psutil.Process(client._child.pid).memory_maps())
    finally:
        await client.stop()


@pytest.mark.slow
async def test_an_outdated_recipes_groups_are_decoded_without_its_data_and_never_graded(tmp_path):
    source = f"folder:{families.write(families.FAMILIES['qwen3_5'], tmp_path / 'model')}"
    home = Home.locate(tmp_path / "home")
    start = TEXT.replace("builtin:addition", source).partition("[environment]")[0]
    text = f'{start}[environment]\nname = "dataset:lost.jsonl"\nsystem = "Be brief."'
    chat = [{"role": "system", "content": "Be brief."}, {"role": "user", "content": "6*7?"}]
    group = SimpleNamespace(prompt_ids=tuple(load_tokenizer(source, home.models).encode_prompt(chat)))
    client = EnvironmentClient(recipe.parse(text, "x"), home)
    try:
        assert await client.prompt_text(group) == "6*7?"
        (result,) = await client.score_items((ScoringItem(0, group.prompt_ids, ((5,),)),))
        assert not result.prompt_ok and "recipe continue" in result.details[0]
    finally:
        await client.stop()
