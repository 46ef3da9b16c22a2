"""When a learner abstains on a longer chain with gaps."""

import pytest

from p2prl.runtime import codec
from p2prl.versions.chain.witness import Chain, abstains
from p2prl.versions.store import is_milestone
from p2prl.versions.sync import attestation

NUM_UNSETTLED = 8
SHARED = {step: 10.0 * step for step in range(1, 15)}
NIGHT = {step: 140.0 + 10 * (step - 14) for step in range(15, 91)}


def chain(name: bytes, published_at: dict[int, float]) -> Chain:
    times = SHARED | published_at
    return Chain({step: bytes([step]) + (name if step in published_at else b"") for step in times}, times)


def with_gaps(whole: Chain) -> Chain:
    steps = [step for step in whole.ids if is_milestone(step) or step > 70]
    return Chain({step: whole.ids[step] for step in steps}, {step: whole.published_at[step] for step in steps})


def trained(first: int, last: int, at: float) -> dict[int, float]:
    return {step: at + 10 * (step - first) for step in range(first, last + 1)}


@pytest.mark.parametrize(
    ("own", "now", "follows_author", "expected"),
    [
        pytest.param({}, 1000, False, True, id="it has just returned"),
        pytest.param(trained(15, 22, 1000), 1080, False, True, id="it has trained past a milestone since its return"),
        pytest.param(trained(15, 50, 1000), 1360, False, False, id="a time within an old pause undoes nothing settled"),
        pytest.param({}, 200, True, True, id="a much faster learner leads after a short absence"),
        pytest.param({}, 200, False, False, id="it was hardly away"),
        pytest.param(trained(15, 20, 150), 210, False, False, id="it trained meanwhile"),
        pytest.param(trained(15, 20, 150), 1000, False, False, id="it trained meanwhile, and rests now"),
        pytest.param(trained(15, 20, 150) | trained(21, 22, 990), 1000, False, False, id="it has rested since"),
        pytest.param(trained(15, 30, 150), 1000, True, False, id="its leader contradicts its settled history"),
        pytest.param(trained(15, 95, 1000), 2000, False, False, id="its own chain is longer"),
    ],
)
def test_a_learner_abstains_only_on_what_it_has_missed(own, now, follows_author, expected):
    night = with_gaps(chain(b"night", NIGHT))
    assert abstains(chain(b"own", own), night, now, NUM_UNSETTLED, follows_author=follows_author) == expected


def test_a_returning_learner_abstains_for_a_release_that_sends_no_times():
    night = Chain(with_gaps(chain(b"night", NIGHT)).ids, published_at={})
    assert abstains(chain(b"own", {}), night, 1000, NUM_UNSETTLED, follows_author=False)


def test_the_longest_question_fits_into_one_call():
    num_versions = attestation.MAX_NEWEST + attestation.MILESTONES_PER_CALL
    request = attestation.ChainRequest(
        newest=(bytes(32),) * attestation.MAX_NEWEST,
        milestones=(bytes(32),) * attestation.MILESTONES_PER_CALL,
        steps=(2**31,) * num_versions,
        published_at=(1.8e9,) * num_versions,
        author="x" * 64,
    )
    assert len(codec.encode(request)) < 56 * 2**10
