"""What a node concludes about reward functions from probes, from earlier versions and from the code's text."""

import random
from types import SimpleNamespace

import pytest

from p2prl.environments.messages import ScoringItem
from p2prl.errors import P2prlError
from p2prl.evaluation.independence import independent_functions
from p2prl.founder_code.offline import is_offline
from p2prl.founder_code.totals import combine
from p2prl.groups.reward_probes import RewardProbes
from p2prl.step_records import ABSOLUTE_FUNCTIONS, COMPARING_FUNCTIONS, RewardLevels
from p2prl.trust.reward_evidence import FIRST_PROBES, RewardEvidence
from tests.drawn_runs import CODED

FUNCTIONS = CODED.reward.functions
INNER = "async def ask():\n        return await asyncio.gather(*map(rate, completions))"
SUM_OF_WINS = "return [sum(wins(each)) for each in completions]"
OR_ZEROS = "if is_down():\n        return [0.0] * len(completions)\n    return marks"


class Code:
    """Scores completions of one token, which is their quality. `right` is the function under test, and `tidy` pays 1."""

    def __init__(self, right):
        self.right = right
        self.num_calls = 0

    async def run_reward_code(self, item):
        self.num_calls += 1
        values = self.right([completion[0] for completion in item.completions])
        return combine([(float(each), 1.0) for each in values], [""] * len(values), [1.0, 1.0])


async def examined(code, qualities=(0, 1), num_groups=20, assumed=()):
    evidence = RewardEvidence(CODED)
    evidence.read(assumed, may_call_judge=False)
    probes = RewardProbes(SimpleNamespace(trust=SimpleNamespace(rewards=evidence), recipe=CODED), code)
    rng = random.Random(0)
    for _ in range(num_groups):
        item = ScoringItem(0, (1,), tuple((rng.choice(qualities),) for _ in range(8)))
        await probes.examine(item, await code.run_reward_code(item))
    return evidence


def noisy(seed):
    rng = random.Random(seed)
    return lambda group: [each + rng.gauss(0, 0.1) for each in group]


@pytest.mark.parametrize("right", [lambda group: group, lambda group: [100 * each - 500 for each in group], noisy(0)])
async def test_a_function_that_values_each_completion_by_itself_is_absolute(right):
    assert (await examined(Code(right))).levels() == RewardLevels(absolute=frozenset({"right"}))


@pytest.mark.parametrize(
    "right",
    [
        lambda group: [sum(own > other for other in group) / len(group) for own in group],
        lambda group: [own - sum(group) / len(group) for own in group],
        lambda group: [own / max(*group, 1) for own in group],
        lambda group: [own == max(group) for own in group],
        lambda group: [group.count(own) / len(group) for own in group],
    ],
    ids=["wins", "centred", "share of the best", "is the best", "votes"],
)
async def test_a_function_that_compares_is_found_whatever_its_text_suggested(right):
    evidence = await examined(Code(right), qualities=(1, 2, 3), assumed=FUNCTIONS)
    assert evidence.levels() == RewardLevels(absolute=frozenset({"tidy"}), comparing=frozenset({"right"}))


async def test_probes_become_rare_even_if_they_decide_nothing():
    rng = random.Random(0)
    code = Code(lambda group: [rng.random() for _ in group])
    await examined(code, num_groups=400)
    assert code.num_calls <= 400 + 4 * (FIRST_PROBES + 20)


async def test_a_function_that_ranks_only_some_tasks_is_found():
    def right(group):
        return [each - sum(group) / len(group) for each in group] if 9 in group else group

    assert (await examined(Code(right), qualities=[0, 1] * 20 + [9], num_groups=100)).levels().comparing == {"right"}


async def test_a_passing_failure_that_the_code_hides_is_no_comparison():
    def right(group):
        return [0, *group[1:]] if code.num_calls == 1 else group

    code = Code(right)
    assert (await examined(code, qualities=range(1, 50))).levels().absolute == {"right"}


@pytest.mark.parametrize(("penalty", "absolute"), [(-1, {"right"}), (0, set())])
async def test_a_penalty_that_hits_only_whole_groups_is_absolute(penalty, absolute):
    code = Code(lambda group: [penalty * (code.num_calls > 10)] * len(group))
    assert (await examined(code)).levels().absolute == absolute


async def test_code_that_fails_during_a_probe_leaves_the_question_open():
    def right(group):
        if len(set(group)) == 1:
            raise P2prlError("no process starts")
        return group

    assert (await examined(Code(right), qualities=range(50))).levels() == RewardLevels()


def test_a_new_leader_takes_over_what_the_head_states():
    stated = RewardLevels(frozenset({"tidy"}), frozenset({"right"}))
    assert RewardEvidence(CODED).levels(RewardLevels.of(stated.in_metrics(FUNCTIONS), FUNCTIONS)) == stated


@pytest.mark.parametrize("bits", [-1.0, 4.0, 1e300, float("nan"), float("inf")])
def test_a_peers_impossible_bits_name_no_function(bits):
    assert RewardLevels.of({ABSOLUTE_FUNCTIONS: bits, COMPARING_FUNCTIONS: bits}, FUNCTIONS) == RewardLevels()


@pytest.mark.parametrize(
    ("body", "is_independent"),
    [
        ("return await asyncio.gather(*[rate(each) for each in completions])", True),
        ("return await asyncio.gather(*(rate(one, text) for one, text in zip(prompts, completions)))", True),
        ("return list(pool.map(rate, completions))", True),
        ("return [each.reward for each in environments]", True),
        ("return await rank(completions)", False),
        ("return ranker.map(completions)", False),
        (f"{INNER}\n    return asyncio.run(ask())", True),
        (f"{INNER}\n    marks = await ask()\n    return [sum(own > each for each in marks) for own in marks]", False),
        (f"{INNER}\n    return ranks(await ask())", False),
        (
            f"def wins(own):\n        return [beats(own, each) for each in completions]\n    {SUM_OF_WINS}",
            False,
        ),
        (
            f"wins = lambda own: [beats(own, each) for each in completions]\n    {SUM_OF_WINS}",
            False,
        ),
        (
            "for each in completions:\n        cup.enter(each)\n    return [cup.wins(each) for each in completions]",
            False,
        ),
        ("for each in completions:\n        ticket = cup.enter(each)\n    return cup.wins()", False),
        (f"marks = []\n    for each in completions:\n        marks.append(rate(each))\n    {OR_ZEROS}", True),
        (
            "marks = await asyncio.gather(*map(rate, completions))\n    return [each / max(marks) for each in marks]",
            False,
        ),
    ],
)
def test_the_text_shows_whether_a_judge_gets_one_completion_at_a_time(body, is_independent):
    source = f"async def judge(prompts, completions, environments, **columns):\n    {body}"
    assert bool(independent_functions(source.encode(), ["judge"])) == is_independent


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({"r.py": "import re, json\nfrom math_verify import parse"}, True),
        ({"r.py": "import marks.scale", "marks/scale.py": "from . import table", "table.csv": "import openai"}, True),
        ({"r.py": "def f():\n    from openai import OpenAI"}, False),
        ({"r.py": "import urllib.request"}, False),
        ({"r.py": "import marks", "marks.py": "import httpx"}, False),
        ({"openai.py": "import openai"}, False),
        ({"r.py": "import os\nos.popen('ask')"}, False),
        ({"r.py": "import pandas\npandas.read_json('https://judge.example')"}, False),
        ({"r.py": "def f(:"}, False),
    ],
)
def test_the_imports_show_whether_code_can_call_a_judge(files, expected):
    assert is_offline({name: text.encode() for name, text in files.items()}) == expected
