"""Generated episodes get the same tokens, messages and rewards from TRL's `GRPOTrainer` and from p2prl."""

import ast
import json
import random
import runpy

import pytest

from p2prl.environments.messages import ScoringItem
from tests.tools import call, tool_client
from tests.trl_episodes import scripted_trainer, through_p2prl, write_family

pytestmark = [
    pytest.mark.slow,
    pytest.mark.needs("trl"),
    pytest.mark.filterwarnings("ignore"),
]
NUM_GROUPS = 12
SIZE = 4
MAX_TURNS = 4
MAX_TOKENS = 8000  # more than any episode without a flood
CODE = '''
import asyncio, collections

Pair = collections.namedtuple("Pair", "left right")
VALUES = {
    "text": "naïve\\n", "empty": "", "none": None, "number": 2.5, "truth": True, "object": {"b": [1], "a": None},
    "tuple": (1, "x"), "named": Pair(1, 2), "bytes": b"\\xff", "flood": "x" * 9000,
    "rows": [("08:15", 3), ("08:40", 4)], "no rows": [], "objects": [{"b": 1, "a": 2}],
    "blocks": [{"type": "text", "text": "said"}],
}

def fetch(kind: str):
    """Return a value.

    Args:
        kind: Its kind.
    """
    return VALUES[kind]

async def echo(text: str) -> dict:
    """Repeat a text.

    Args:
        text: The text.
    """
    await asyncio.sleep(0)
    if not text:
        raise TimeoutError("nothing to say")
    return {"said": text}

class Counter:
    def reset(self, start, **row):
        self.count = start
        self.done = False
        return " Count to 3."

    def add(self, step: int) -> int:
        """Count on.

        Args:
            step: How far.
        """
        if step < 0:
            raise ValueError("no way back")
        self.count += step
        self.done = self.count >= 3
        return self.count

    def get_reward(self):
        return self.count

def seen(prompts, completions, completion_ids, gold, **columns):
    chats = [[{**each, "content": repr(each["content"])} for each in chat] for chat in completions]
    with open("seen", "a") as file:
        print(repr((prompts, chats, str(gold))), file=file)
    return list(map(len, completions))

def rows(completions, **columns):
    return [sum(len(each["content"]) for each in chat if isinstance(each["content"], list)) or None for chat in completions]

async def finished(environments, **columns):
    return [float(each.done) for each in environments]
'''
PLAIN = ("text", "empty", "none", "number", "truth", "object", "tuple", "named", "bytes", "flood", "absent")
LISTS = ("rows", "no rows", "objects")


def bare_json(name, **arguments):
    return json.dumps({"name": name, "parameters": arguments})


def xml(name, **arguments):
    parameters = "".join(f"<parameter={key}>\n{value}\n</parameter>\n" for key, value in arguments.items())
    return f"<tool_call>\n<function={name}>\n{parameters}</function>\n</tool_call>"


def random_turn(source, write, kinds):
    def one_call():
        name, arguments = source.choice(
            [
                *[("fetch", {"kind": source.choice(kinds)})] * 4,
                *[("add", {"step": source.randint(-1, 2)})] * 2,
                ("echo", {"text": source.choice(("", 'é "quoted"', "7"))}),
                source.choice([("absent", {"step": 1}), ("reset", {"start": 9}), ("add", {"by": 1}), ("add", {})]),
            ]
        )
        return write(name, **arguments)

    if source.random() < 0.2:
        return source.choice(("It is 3.", " Done.\n\nReally. ", "", one_call().replace("}", "", 1)))
    if write is bare_json:  # this family makes one call a turn
        return one_call()
    return source.choice(("", "Let me see.\n")) + "\n".join(one_call() for _ in range(source.choice((1, 1, 2, 3))))


@pytest.mark.parametrize(
    ("family", "end", "write", "thought", "kinds"),
    [
        ("qwen2_5", "<|im_end|>", call, "", PLAIN + LISTS),
        ("qwen3", "<|im_end|>", call, "<think>\nHm.\n</think>\n\n", PLAIN),
        ("qwen3_5_think", "<|im_end|>", xml, "Hm.\n</think>\n\n", (*PLAIN, "blocks")),
        ("llama3_1", "<|eot_id|>", bare_json, "", PLAIN),
    ],
    ids=["qwen2.5", "qwen3", "qwen3.5", "llama3.1"],
)
async def test_tokens_messages_and_rewards_equal_trls(tmp_path, monkeypatch, family, end, write, thought, kinds):
    """Lists go only through the templates that show them as p2prl does; docs/tools.md names that difference."""
    monkeypatch.chdir(tmp_path)
    tokenizer = write_family(tmp_path, family, end)
    (tmp_path / "counter.py").write_text(CODE)
    code = runpy.run_path("counter.py")
    through_trl = scripted_trainer(
        tmp_path,
        tokenizer,
        SIZE,
        MAX_TURNS,
        MAX_TOKENS,
        reward_funcs=[code["seen"], code["rows"], code["finished"]],
        tools=[code["fetch"], code["echo"]],
        environment_factory=code["Counter"],
    )
    source = random.Random(family)
    rows = [{"start": number % 3, "gold": {"z": number, "a": [1]}} for number in range(NUM_GROUPS)]
    recipe = {"environment": {"max_turns": MAX_TURNS, "max_given_tokens": MAX_TOKENS}, "sampling": {"group_size": SIZE}}
    options = dict.fromkeys(("reward", "tools", "environment_factory"), "counter.py")
    async with tool_client(tmp_path, {"concurrency": 1}, rows, recipe, **options) as client:
        for index, row in enumerate(rows):
            scripts = [[thought + random_turn(source, write, kinds) for _ in range(MAX_TURNS)] for _ in range(SIZE)]
            ours, rounds = await through_p2prl(client, index, scripts)
            theirs = through_trl(row | {"prompt": [{"role": "user", "content": "Go."}]}, rounds)
            assert tokenizer.batch_decode(ours.completion_ids) == tokenizer.batch_decode(theirs.completion_ids)
            assert last_seen(next((tmp_path / "home").rglob("seen"))) == last_seen(tmp_path / "seen")
            assert ours == theirs


COMPARING = """
def ranking(completions, **columns):
    lengths = [len(each[-1]["content"]) for each in completions]
    return [sum(other > own for other in lengths) / len(lengths) for own in lengths]

async def voting(completions, **columns):
    return [completions.count(each) / len(completions) for each in completions]

def scheduled(completion_ids, trainer_state, **columns):
    share = trainer_state.global_step / trainer_state.max_steps
    return [share * len(ids) + trainer_state.epoch for ids in completion_ids]
"""


@pytest.mark.parametrize("tools", [None, "compare.py:fetch"])
async def test_a_pool_gets_the_rankings_votes_and_schedules_of_trls_groups(tmp_path, monkeypatch, tools):
    monkeypatch.chdir(tmp_path)
    tokenizer = write_family(tmp_path, "qwen2_5", "<|im_end|>")
    (tmp_path / "compare.py").write_text(CODE + COMPARING)
    code = runpy.run_path("compare.py")
    names = ("ranking", "voting", "scheduled")
    functions = {"reward_funcs": [code[name] for name in names], "tools": tools and [code["fetch"]]}
    through_trl = scripted_trainer(tmp_path, tokenizer, SIZE, MAX_TURNS, MAX_TOKENS, **functions)
    recipe = {"sampling": {"group_size": SIZE}, "learner": {"groups_per_step": 2, "last_version": 8}}
    recipe["environment"] = {"max_turns": MAX_TURNS if tools else 1}
    options = {"reward": f"compare.py:{','.join(names)}", "tools": tools}
    row = {"prompt": [{"role": "user", "content": "Go."}]}
    source = random.Random(0)
    async with tool_client(tmp_path, None, [{}] * 8, recipe, **options) as client:
        for step, num_groups in ((0, 1), (3, 2), (6, 4)):
            pool = [client.turn("a" * source.randint(1, 4)).token_ids for _ in range(num_groups * SIZE)]
            ours = await client.run_reward_code(ScoringItem(0, (), tuple(pool), step=step))
            for start in range(0, len(pool), SIZE):
                group = list(map(list, pool[start : start + SIZE]))
                theirs = through_trl(row, [group], global_step=step, max_steps=8, epoch=step / 4)
                assert list(map(list, ours.values[start : start + SIZE])) == theirs.rewards


def last_seen(path):
    return ast.literal_eval(path.read_text().splitlines()[-1])
