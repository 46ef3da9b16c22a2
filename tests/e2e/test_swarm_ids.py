"""Every request of a grid still gives the swarm id that 0.8.0 wrote for it, in each of that release's revisions."""

from unittest import mock

import pytest

from p2prl.node.startup import base_model
from tests.releases.swarm_ids import REQUESTS, stored_ids, swarm_id, workplace

pytestmark = pytest.mark.slow
HINT = "a released revision got another value, or one more key. Set it only where the newest row of DEFAULTS says so"


@pytest.fixture(scope="module")
def _workplace(tmp_path_factory):
    """Each model is prepared by only one child process, which takes a second to start."""
    outputs = {}
    run_module = base_model._run_module

    async def run_once(module, arguments, stderr):
        if (module, *arguments) not in outputs:
            outputs[module, *arguments] = await run_module(module, arguments, stderr)
        return outputs[module, *arguments]

    with workplace(tmp_path_factory.mktemp("swarm-ids")), mock.patch.object(base_model, "_run_module", run_once):
        yield


@pytest.mark.usefixtures("_workplace")
@pytest.mark.parametrize("name", REQUESTS)
def test_a_request_gives_the_ids_of_0_8(name):
    stored = stored_ids("0.8.0")[name]
    assert [swarm_id(name, revision) for revision in range(1, len(stored) + 1)] == stored, HINT
