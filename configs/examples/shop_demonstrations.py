"""Print a few episodes that show a small model how to call the tool of shop.py.

They are worded unlike the task's questions, and their numbers are made up.
"""

import json
import random

from shop import COLOURS, NAMES

QUERIES = (
    ("Look up the price: {}.", "SELECT price FROM products WHERE {}"),
    ("Look up the inventory: {}.", "SELECT stock FROM products WHERE {}"),
    ("Count the dearer ones: {}.", "SELECT COUNT(*) FROM products WHERE price > (SELECT price FROM products WHERE {})"),
)
NUM_DEMONSTRATIONS = 15


def demonstration(number):
    source = random.Random(number)
    name = source.choice(NAMES)
    colour = source.choice(COLOURS)
    request, statement = QUERIES[number % len(QUERIES)]
    sql = statement.format(f"name = '{name}' AND colour = '{colour}'")
    result = source.randint(0, 400)
    call = {"type": "function", "function": {"name": "query", "arguments": {"sql": sql}}}
    return {
        "prompt": [{"role": "user", "content": request.format(f"{colour} {name}")}],
        "completion": [
            {"role": "assistant", "content": "", "tool_calls": [call]},
            {"role": "tool", "name": "query", "content": str([(result,)])},
            {"role": "assistant", "content": f"It is {result}."},
        ],
    }


for number in range(NUM_DEMONSTRATIONS):
    print(json.dumps(demonstration(number)))
