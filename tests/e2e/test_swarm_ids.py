"""Every request of a grid still gives the swarm id that 0.8.0 wrote for it, in each of that release's revisions."""

import pytest

from tests.releases.swarm_ids import REQUESTS, stored_ids, swarm_id, workplace

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def _workplace(tmp_path_factory):
    with workplace(tmp_path_factory.mktemp("swarm-ids")):
        yield


@pytest.mark.usefixtures("_workplace", "prepare_in_process")
@pytest.mark.parametrize("name", REQUESTS)
def test_a_request_gives_the_ids_of_0_8(name):
    stored = stored_ids("0.8.0")[name]
    assert [swarm_id(name, revision) for revision in range(1, len(stored) + 1)] == stored
