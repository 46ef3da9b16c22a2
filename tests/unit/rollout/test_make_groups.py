import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2prl.environments.messages import ScoringResult, scoring_item, scoring_item_of
from p2prl.errors import EngineError
from p2prl.evaluation.statistics import mean_and_error
from p2prl.groups.prompt_assignment import prompt_index
from p2prl.groups.store import header_of
from p2prl.records import Completion, Prompt, Segment
from p2prl.rollout import group_sampler
from p2prl.runtime import codec
from tests import factories
from tests.factories import version

MAKER = factories.identity(0).peer_id
ORIGIN = group_sampler.Origin(MAKER, "addition", "p2prl==0.1.0", bytes(32), factories.SAMPLING, "scripted 1")
ANSWERS = (factories.completion(), factories.completion(5, 1))
JUDGED = ScoringResult(True, (1.0, 0.25), ("right", "nearly"))
SEGMENTS = st.lists(st.builds(Segment, st.integers(0, 4), st.integers(1, 9), st.booleans()), max_size=20)


def draw_and_prompt() -> tuple[group_sampler.PromptChoice, Prompt]:
    (draw,) = group_sampler.next_batch(MAKER, version(3), [7], None)
    return draw, Prompt(draw.prompt_index, "1+2=", (3, 12, 4, 14))


def test_draws_follow_the_lottery() -> None:
    draws = group_sampler.next_batch(MAKER, version(3), [4, 5, 9], 100)
    assert [draw.counter for draw in draws] == [4, 5, 9]
    assert [draw.prompt_index for draw in draws] == [prompt_index(MAKER, version(3), each, 100) for each in (4, 5, 9)]


def test_a_group_says_what_was_drawn() -> None:
    draw, prompt = draw_and_prompt()
    group = group_sampler.make_group(ORIGIN, draw, prompt, ANSWERS, (version(3),), JUDGED, 12.0)
    assert (group.worker, group.counter, group.prompt_index) == (MAKER, 7, draw.prompt_index)
    assert group.versions == (version(3),)
    assert [(t.completion, t.reward, t.detail) for t in group.trajectories] == [
        (ANSWERS[0], 1.0, "right"),
        (ANSWERS[1], 0.25, "nearly"),
    ]
    assert scoring_item_of(group) == scoring_item(prompt, ANSWERS)
    header = header_of(group, codec.content_hash(b"x"), 321)
    assert (header.version, header.num_answers, header.reward_mean) == (version(3), 2, 0.625)


@given(st.tuples(SEGMENTS, SEGMENTS))
def test_a_group_names_the_versions_that_drew_it_and_no_other(later: tuple[list[Segment], ...]) -> None:
    versions, begun = [version(step) for step in range(5)], Segment(0, 1)
    completions = [Completion((), b"", (begun, *segments), "stop") for segments in later]
    group = group_sampler.make_group(ORIGIN, *draw_and_prompt(), completions, versions, JUDGED, 12.0)
    stamped = [trajectory.completion.segments for trajectory in group.trajectories]
    assert {part.version for segments in stamped for part in segments} == set(range(len(group.versions)))
    for segments, completion in zip(stamped, completions, strict=True):
        assert [(group.versions[part.version], part.num_tokens, part.drawn) for part in segments] == [
            (versions[part.version], part.num_tokens, part.drawn) for part in completion.segments
        ]


@pytest.mark.parametrize(
    "result",
    [ScoringResult(False, (0.0, 0.0), ("", "")), ScoringResult(True, (1.0,), ("right",))],
    ids=["prompt", "number"],
)
def test_parts_that_do_not_fit_make_no_group(result: ScoringResult) -> None:
    with pytest.raises(EngineError, match="restart"):
        group_sampler.make_group(ORIGIN, *draw_and_prompt(), ANSWERS, (version(3),), result, 12.0)


def test_seeds_differ_between_makers_and_calls() -> None:
    seeds = {group_sampler.call_seed(worker, counter) for worker in (MAKER, "another") for counter in range(50)}
    assert len(seeds) == 100
    assert all(0 <= seed < 2**63 for seed in seeds)


def test_the_error_of_an_evaluation_is_that_of_its_prompts() -> None:
    mean, error = mean_and_error([1.0, 0.0, 0.5], "abc")
    assert mean == pytest.approx(0.5)
    assert error == pytest.approx(0.5 / 3**0.5)
    assert mean_and_error([0.5], "a") == (0.5, 0.0)
    assert mean_and_error([1.0] * 3, "abc") == (1.0, 0.0)


def test_repeating_the_prompts_does_not_shrink_the_error():
    once = mean_and_error([0.0, 1.0, 0.0, 1.0], "abcd")
    assert mean_and_error([0.0, 1.0, 0.0, 1.0] * 16, "abcd" * 16) == pytest.approx(once)
    assert mean_and_error([0.0, 1.0, 0.0, 1.0], "aaaa") == pytest.approx(once), "the noise of sampling remains"


@pytest.mark.parametrize(("batch_s", "at_once"), [(0.0, 2), (0.49, 2), (0.5, 1), (30.0, 1), (float("inf"), 1)])
def test_only_short_batches_are_in_work_two_at_once(batch_s: float, at_once: int) -> None:
    assert group_sampler.requests_at_once(batch_s) == at_once
