from hypothesis import given
from hypothesis import strategies as st

from p2prl.environments.protocol import HELD_OUT_FROM
from p2prl.groups.prompt_assignment import NUMBER_BYTES, Numbers, numbers_of, prompt_index, sampling_key
from p2prl.records import Version
from tests import factories

MAKER = factories.identity(0).peer_id


def test_it_is_pinned() -> None:
    """Peers of all releases must agree: a change here needs a new wire schema."""
    assert prompt_index(MAKER, factories.BASE, 0) == 259889063762
    assert prompt_index(MAKER, factories.BASE, 0, 1000) == 650
    assert Numbers(sampling_key(factories.SWARM, MAKER, factories.BASE, 7), 1).take(2).hex() == "564db557d8f6fc08"


@given(st.integers(0, 2**53), st.integers(0, 2**53), st.one_of(st.none(), st.integers(1, 2**50)))
def test_it_never_draws_a_held_out_prompt(step: int, counter: int, num_prompts: int | None) -> None:
    index = prompt_index(MAKER, Version(1, step, bytes(32)), counter, num_prompts)
    assert 0 <= index < min(num_prompts or HELD_OUT_FROM, HELD_OUT_FROM)


def test_it_depends_on_maker_version_and_counter() -> None:
    draws = {
        prompt_index(factories.identity(worker).peer_id, factories.version(step), counter)
        for worker in range(5)
        for step in range(5)
        for counter in range(5)
    }
    assert len(draws) == 125


def test_it_spreads_over_a_small_data_set() -> None:
    drawn = {prompt_index(MAKER, factories.BASE, counter, 10) for counter in range(200)}
    assert drawn == set(range(10))


def test_each_token_has_a_number_of_its_own_that_goes_on_over_turns() -> None:
    group = factories.group(counter=3)
    whole = numbers_of(factories.SWARM, group, 1).take(9)
    key = sampling_key(factories.SWARM, group.worker, group.versions[0], 3)
    assert Numbers(key, 1, first=4).take(5) == whole[4 * NUMBER_BYTES :]
    others = [numbers_of(factories.SWARM, group, 0), numbers_of(bytes(32), group, 1)]
    others += [numbers_of(factories.SWARM, factories.group(worker, counter=4 - worker), 1) for worker in range(2)]
    others.append(numbers_of(factories.SWARM, factories.group(counter=3, step=6), 1))
    assert len({whole, *(other.take(9) for other in others)}) == 6
