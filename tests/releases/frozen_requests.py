"""Scripts and commands that ask for a recipe, with the folder and the home in which a release ran them.

    python -m tests.releases.frozen_requests RELEASE PYTHON    freezes them; PYTHON has that release installed

Several have inputs whose conversion may change, which must not cost a script its run.
"""

import json
import shlex
import subprocess
import sys
from pathlib import Path

from tests.e2e.conftest import Running
from tests.releases.frozen_homes import FOLDER, REWARDS, pack, workplace, write_inputs, write_rows

ROWS = [{"prompt": f"Last of {number}?", "answer": number % 10} for number in range(60)]
DATA = {
    "mails": [row | {"contact": f"user{number}@example.org"} for number, row in enumerate(ROWS)],
    "one-text": [*ROWS, {"prompt": "Last of none?", "answer": "unknown"}],
    "labelled": [row | {"completion": "7", "label": number % 3 > 0} for number, row in enumerate(ROWS[:12])],
    "nested": [
        {"prompt": row["prompt"], "reward_model": {"style": "rule", "ground_truth": row["answer"]}} for row in ROWS
    ],
    "lists": [row | {"completion": json.dumps([row["answer"], "seven"])} for row in ROWS[:12]],
}
WORD = """def no_word(completions, **columns):
    return [float("contact" != each) for each in completions]  # This string is also a column's name.
"""
SCRIPT = """import json

import p2prl


def rows(name):
    with open(f"{{name}}.jsonl") as file:
        return [json.loads(line) for line in file]


{rewards}

p2prl.make_recipe({name!r}, home="home", {arguments})
"""
SCRIPTS = {
    "function": 'model="./model", train=rows("train"), rewards=[high_digits], epochs=2',
    "builtin": 'model="builtin:addition", train=[{"prompt": f"{n}+7=", "answer": str(n + 7)} for n in range(60)]',
    "trl": 'model="./model", train="train.jsonl", rewards=[high_digits], trl_config={"learning_rate": 1e-5}',
    "mails": 'model="./model", train=rows("mails")',
    "mails-code": 'model="./model", train=rows("mails"), rewards=[high_digits]',
    "one-text": 'model="./model", train=rows("one-text")',
    "labelled": 'model="./model", train=rows("train"), demonstrations=rows("labelled")',
    "lists": 'model="./model", train=rows("train"), demonstrations=rows("lists")',
    "file": 'model="./model", train="train.jsonl", rewards="./r.py", tools="tools.py"',
    "nested": 'model="./model", train=rows("nested")',
    "fold.0": 'model="./model", train=rows("train")[10:], test=rows("train")[:10]',
    "fold.1": 'model="./model", train=rows("train")[:-10], test=rows("train")[-10:]',
    "windows": 'model="./model", train="windows.csv", params={"encoding": "cp1252"}',
    "pictures": 'model="./seeing", train=rows("pictures"), rewards=[high_digits]',
}
COMMANDS = {
    "new-plain": "--set learner.last_version=5",
    "new-lora": "--from addition-lora",
    "new-maths": "--from school-maths --model folder:model",
    "new-chain": "--from smollm2-chain-sum --model folder:model",
    "new-mails": "--model folder:model --data mails.jsonl",
    "new-one-text": "--model folder:model --data one-text.jsonl",
    "new-labelled": "--model folder:model --data train.jsonl --demonstrations labelled.jsonl",
    "new-lists": "--model folder:model --data train.jsonl --demonstrations lists.jsonl",
    "new-file": "--model folder:model --data train.jsonl --reward ./r.py",
    "new-pictures": "--model folder:seeing --data pictures.jsonl",
    "new-word": "--model folder:model --data mails.jsonl --reward word.py",
}


def recipe_file(case: str) -> Path:
    """Cases that differ only after a dot ask for recipes of one name."""
    return Path(case).with_suffix(".toml")


def freeze(release: str, python: str) -> None:
    write_inputs()
    Path("rewards.py").rename("r.py")
    for name, rows in DATA.items():
        write_rows(f"{name}.jsonl", rows)
    lines = (f"{row['prompt']},{row['answer']},René\n" for row in ROWS)
    Path("windows.csv").write_text("prompt,answer,author\n" + "".join(lines), encoding="cp1252")
    Path("word.py").write_text(WORD)
    for case, arguments in SCRIPTS.items():
        text = SCRIPT.format(name=recipe_file(case).stem, rewards=REWARDS, arguments=arguments)
        Path(f"{case}.script.py").write_text(text)
    programs = {name: f"{name}.script.py" for name in SCRIPTS}
    programs |= {name: f"-m p2prl --home home recipe new {name} {each} --no-try" for name, each in COMMANDS.items()}
    node = Running(Path("home"), Path("node.log"))
    frozen = {}
    for name, program in programs.items():
        subprocess.run([python, *shlex.split(program)], stdin=subprocess.DEVNULL, check=True)
        node.start("--role", "relay", recipe=str(recipe_file(name)), launcher=(python, "-m", "p2prl"))
        try:
            node.wait(lambda: node.status().get("swarm", {}).get("addresses"), "addresses")
            frozen[name] = {"program": program, "swarm": node.status()["swarm"]["id"]}
        finally:
            node.end()
        recipe_file(name).unlink()  # The home alone must know the run.
    Path("node.log").unlink()
    (FOLDER / f"requests-{release}.json").write_text(json.dumps(frozen, indent=1) + "\n")
    pack(f"requests-{release}", *map(str, sorted(Path().iterdir())))


if __name__ == "__main__":
    with workplace():
        freeze(*sys.argv[1:])
