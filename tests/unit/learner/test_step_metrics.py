"""A step's metrics describe the policy, and not what selection preferred."""

from p2prl.learner.step_metrics import rollout_metrics
from p2prl.records import Completion, Segment, Trajectory
from p2prl.step_records import StepInput
from tests import factories


def group_of_length(num_tokens):
    completion = Completion((3,) * num_tokens, bytes(4 * num_tokens), (Segment(0, num_tokens),), "stop")
    return factories.group(trajectories=(Trajectory(completion, 0.0), Trajectory(completion, 1.0)))


def test_the_length_is_that_of_the_random_batch_when_screening_has_replaced_a_plain_group():
    step = StepInput((group_of_length(9),), (bytes(32),), ((0,),), factories.version(5), term=1, on_policy_ess=1.0)
    metrics = rollout_metrics(step, [group_of_length(2)], was_screened=True)
    assert metrics["completion_length"] == 2
