"""The learner names an engine whose fresh rollouts disagree with its policy."""

from p2prl.learner.engine_check import MAX_ENGINES, MIN_TOKENS, EngineCheck
from p2prl.step_records import StepInput
from tests import factories

NUM_GROUPS = MIN_TOKENS // 6 + 1  # of two completions with three tokens


def add(check, engine, kl, age=0):
    groups = (factories.group(engine=engine),) * NUM_GROUPS
    step = StepInput(groups, (), ((age,),) * NUM_GROUPS, factories.version(5), 1, 1.0)
    check.add(step, ((-3 * kl, -3 * kl),) * NUM_GROUPS)


def test_only_fresh_rollouts_beyond_rounding_count_until_the_engine_agrees_again():
    check = EngineCheck()
    add(check, "transformers bfloat16", 0.002)
    add(check, "transformers nf4", 0.26)
    add(check, "stale float32", 0.26, age=1)
    add(check, "vllm float32", 0.26)
    assert {engine: round(kl, 2) for engine, kl in check.disagreeing.items()} == {"vllm float32": 0.26}
    add(check, "vllm float32", 0.0)
    assert not check.disagreeing


def test_made_up_names_take_bounded_memory():
    check = EngineCheck()
    for number in range(2 * MAX_ENGINES):
        add(check, f"engine {number}", 1.0)
    assert len(check.disagreeing) == MAX_ENGINES
