"""Every request of a grid gives its recorded swarm id."""

import json
from unittest import mock

import pytest

from p2prl.node.startup import base_model
from tests.releases.swarm_ids import FILE, REQUESTS, swarm_id, workplace

pytestmark = pytest.mark.slow
HINT = "a default has changed. If that is meant, tell the changelog and run: python -m tests.releases.swarm_ids"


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
def test_a_request_gives_its_id(name):
    assert swarm_id(name) == json.loads(FILE.read_text())[name], HINT
