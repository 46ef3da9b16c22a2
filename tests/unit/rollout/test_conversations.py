"""A task of two turns, drawn by a real engine and judged by a real environment process."""

import socket
import struct
from collections.abc import AsyncIterator, Sequence

import msgspec
import pytest
import pytest_asyncio
import structlog

from p2prl import recipe
from p2prl.config import NodeConfig
from p2prl.environments.client import EnvironmentClient
from p2prl.environments.conversation import split_turns, turn_lengths
from p2prl.environments.messages import ScoringItem, TurnItem
from p2prl.groups import admission
from p2prl.groups.prompt_assignment import prompt_index
from p2prl.models.builtin import WEIGHTS
from p2prl.models.chat.char_tokenizer import END_ID, CharTokenizer
from p2prl.pipes import BlockingPipe
from p2prl.records import Completion, Group, Trajectory, Version
from p2prl.rollout import messages
from p2prl.rollout.engine_client import EngineClient
from p2prl.rollout.engine_process import Server, make_engine, prepare_plan
from p2prl.rollout.group_sampler import Origin, PromptChoice, SampledBatch, Sampler, make_group, next_batch
from p2prl.runtime.paths import Home
from tests import factories
from tests.plugins import install

pytestmark = pytest.mark.asyncio(loop_scope="module")

MAKER = factories.identity(0).peer_id
SUMS = """
import os
class Sums:
    '''Two sums; the second is asked for once the first was answered. Falls silent after a 9, dies of a 77.'''
    def prompt(self, index):
        return f"{10 + index % 40}+{10 + index % 7}="
    def respond(self, index, answers):
        if answers[0] == "77":
            os._exit(3)
        if answers[0].startswith("9"):
            raise LookupError("no second sum")
        return None if len(answers) == 2 else f"{20 + index % 40}+{10 + index % 5}="
    def reward(self, index, answers):
        right = [str(20 + index % 40 + index % 7)[::-1], str(30 + index % 40 + index % 5)[::-1]]
        return sum(a == b for a, b in zip(answers, right)) / 2, f"{len(answers)} answers"
    def answer(self, index):
        return [str(20 + index % 40 + index % 7)[::-1], str(30 + index % 40 + index % 5)[::-1]]
"""
TEXT = """
name = "sums"
revision = 5
[model]
source = "builtin:addition"
hash = "{hash}"
[environment]
name = "sums:sums"
version = "sums==1.0"
max_turns = {max_turns}
max_given_tokens = 12
[sampling]
group_size = 4
max_new_tokens = 5
"""


def ids(text: str) -> tuple[int, ...]:
    return tuple(CharTokenizer().encode_prompt(text))


def sums(max_turns: int = 4) -> recipe.Recipe:
    known, _ = recipe.find("addition")
    return recipe.parse(TEXT.format(hash=known.model.hash, max_turns=max_turns), "sums")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def environment(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[EnvironmentClient]:
    """One process for all tests; a test that ends it leaves the next one to start it again."""
    folder = tmp_path_factory.mktemp("sums")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(install(folder / "site", "sums", {"sums": SUMS}, sums="sums:Sums")))
        made = EnvironmentClient(sums(), Home.locate(folder / "home"))
        await made.start()
        yield made
        await made.stop()


class EngineHere:
    """The engine process's real engine and server, without the process."""

    alive = True

    def __init__(self) -> None:
        self._ends = socket.socketpair()

    async def start(self, setup: messages.Setup, *, timeout_s: float) -> messages.Ready:
        assert setup.max_new_tokens == 4 * 5 + 12, "memory is for all turns"
        found = prepare_plan(setup)
        assert found is not None
        engine = make_engine(setup, found[0])
        self._server = Server(engine, BlockingPipe(self._ends[0], messages.Request))
        return messages.Ready(engine.name, engine.vocab_size, context=engine.context)

    async def request(self, make, *, timeout_s: float) -> messages.Reply:
        return self._server.handle(make(0))

    async def stop(self, patience_s: float | None = None) -> None:
        for end in self._ends:
            end.close()


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def drawn(
    tmp_path_factory: pytest.TempPathFactory, environment: EnvironmentClient
) -> tuple[EngineClient, SampledBatch]:
    """Six groups of two sums, by the built-in policy."""
    client = EngineClient(
        EngineHere(), Home.locate(tmp_path_factory.mktemp("home")), NodeConfig(), sums(), 1, structlog.get_logger()
    )  # pyright: ignore[reportArgumentType]
    assert environment.ready is not None
    await client.start(environment.ready.stop_ids, environment.ready.pad_id)
    await client.load(WEIGHTS, factories.BASE)

    def choose(under: Version, counters: Sequence[int]) -> Sequence[PromptChoice]:
        return next_batch(MAKER, under, counters, None)

    (batch,) = [batch async for batch in Sampler(client, environment, sums()).sample(range(6), choose, 4, seed=1)]
    await client.stop()
    return client, batch


async def test_answers_in_turns_are_admitted_by_every_receiver_and_no_other(
    drawn: tuple[EngineClient, SampledBatch], environment: EnvironmentClient
) -> None:
    engine, batch = drawn
    ready = environment.ready
    assert ready is not None and batch.wall_s > 0
    origin = Origin(
        MAKER, "sums:sums", ready.environment_version, ready.tokenizer_hash, sums().sampling.record(), engine.ready.name
    )
    made = [
        make_group(origin, group.choice, group.prompt, group.completions, group.versions, result, factories.NOW)
        for group, result in batch.groups
    ]
    completions = [trajectory.completion for group in made for trajectory in group.trajectories]
    turns = [len(split_turns(each.token_ids, turn_lengths(each.segments)).drawn) for each in completions]
    assert len(made) == 6 and 2 in turns, turns
    known = factories.knowledge(
        age_of=lambda version: 0, lottery=lambda worker, under, counter: prompt_index(worker, under, counter, None)
    )
    rules = admission.rules_of(sums(), ready.tokenizer_hash, ready.stop_ids, ready.num_prompts, engine.ready.vocab_size)
    assert {admission.examine(group, bytes(32), MAKER, rules, known) for group in made} == {""}
    results = await environment.score_groups(made)
    assert [result for _, result in batch.groups] == list(results)
    verdicts = [admission.conclude(group, bytes(32), each) for group, each in zip(made, results, strict=True)]
    assert [verdict.reason for verdict in verdicts] == [""] * 6
    for each in completions:
        parts = split_turns(each.token_ids, turn_lengths(each.segments))
        assert all(turn[-1] == END_ID for turn in parts.drawn[:-1])
        values = struct.unpack(f"<{len(each.token_ids)}f", each.logprobs)
        flags = [part.drawn for part in each.segments for _ in range(part.num_tokens)]
        assert not any(value for value, drawn in zip(values, flags, strict=True) if not drawn)

    whole = next(
        (group, place)
        for group in made
        for place, each in enumerate(group.trajectories)
        if len(each.completion.segments) == 3
    )
    for forged in (other_words(*whole), cut_short(*whole)):
        assert admission.examine(forged, bytes(32), MAKER, rules, known) == ""
        (result,) = await environment.score_groups([forged])
        verdict = admission.conclude(forged, bytes(32), result)
        assert verdict.reason == "wrong_turns" and f"completion {whole[1]}" in verdict.message


def with_completion(group: Group, place: int, made: Completion) -> Group:
    trajectories = list(group.trajectories)
    trajectories[place] = Trajectory(made, trajectories[place].reward, trajectories[place].detail)
    return msgspec.structs.replace(group, trajectories=tuple(trajectories))


def other_words(group: Group, place: int) -> Group:
    """Pretend that the environment said something easier."""
    old = group.trajectories[place].completion
    begin = old.segments[0].num_tokens
    token_ids = (*old.token_ids[:begin], *ids("0"), *old.token_ids[begin + 1 :])
    return with_completion(group, place, msgspec.structs.replace(old, token_ids=token_ids))


def cut_short(group: Group, place: int) -> Group:
    """Pretend that the answer was over after the first turn."""
    old = group.trajectories[place].completion
    first = old.segments[0]
    cut = Completion(old.token_ids[: first.num_tokens], old.logprobs[: 4 * first.num_tokens], (first,), "stop")
    return with_completion(group, place, cut)


async def test_what_the_environment_says_is_what_is_given(environment: EnvironmentClient) -> None:
    said = await environment.turns(
        [
            TurnItem(3, (*ids("61"), END_ID), (3,)),
            TurnItem(3, (*ids("9"), END_ID), (2,)),  # it raises: over, worth 0 with the reason
            TurnItem(3, (*ids("61"), END_ID, *ids("23+13="), *ids("62"), END_ID), (3, 6, 3)),
        ]
    )
    assert said == (ids("23+13="), (), ())


async def test_an_answer_that_ends_the_environment_is_over_and_the_others_go_on(environment: EnvironmentClient) -> None:
    told: list[str] = []
    environment.on_death(told.append)
    said = await environment.turns([TurnItem(3, (*ids("77"), END_ID), (3,)), TurnItem(3, (*ids("61"), END_ID), (3,))])
    assert said == ((), ids("23+13=")) and "exit code 3" in told[0]


async def test_judging_finds_the_answer_whose_turns_end_the_environment(environment: EnvironmentClient) -> None:
    deadly, right = (*ids("77"), END_ID), (*ids("62"), END_ID, *ids("23+13="), *ids("63"), END_ID)
    other = (*right[:3], *ids("23+14="), *right[9:])
    runs = ((3,), (3, 6, 3), (3, 6, 3))
    item = ScoringItem(3, ids("13+13="), (deadly, right, other), ("stop",) * 3, runs)
    (judged,) = await environment.score_items((item,))
    assert judged.rewards == (0.0,) * 3 and judged.bad_turns == 2
    assert judged.details[0].startswith("completion 2: what it was given after turn 1")
    (judged,) = await environment.score_items(
        (ScoringItem(3, ids("13+13="), (deadly, right), ("stop",) * 2, runs[:2]),)
    )
    assert judged.rewards == (0.0, 1.0) and not judged.refused
    assert "ended the environment process" in judged.details[0] and judged.details[1] == "2 answers"


@pytest.mark.slow
async def test_what_deadly_answers_were_given_and_what_comes_after_them_is_not_admitted(
    environment: EnvironmentClient,
) -> None:
    deadly, lie = (*ids("77"), END_ID), (*ids("62"), END_ID, *ids("11+11="), *ids("22"), END_ID)
    lie_of_deadly = (*deadly, *lie[3:])
    for answers, bad in (((lie_of_deadly, deadly), 0), ((deadly, deadly, lie), 2), ((deadly, deadly, deadly), -1)):
        runs = tuple((3, 6, 3) if len(answer) > 3 else (3,) for answer in answers)
        item = ScoringItem(3, ids("13+13="), answers, ("stop",) * len(answers), runs)
        (judged,) = await environment.score_items((item,))
        assert judged.bad_turns == bad and set(judged.rewards) == {0.0}
        assert bad < 0 or judged.details[0].startswith(f"completion {bad}: the environment's turns can't be compared")
