"""Small homes that the releases wrote with real nodes, each beside what its own release said of it.

    python -m tests.releases.frozen_homes NAME PYTHON    freezes an entry of `HOMES`; PYTHON has that release installed

The wheels of 0.1.0 to 0.8.0 are in `tests/releases` of commit a9e2ca1e, and need transformers 5.19.0 and peft 0.21.2.
"""

import contextlib
import json
import os
import shlex
import shutil
import subprocess
import sys
import tarfile
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from blake3 import blake3
from PIL import Image
from safetensors import deserialize

from p2prl.api.client import Daemon
from p2prl.errors import P2prlError
from p2prl.runtime.paths import Home
from tests.e2e.conftest import Running

FOLDER = Path(__file__).parent / "homes"
SMALL = "--set learner.groups_per_step=4 --set learner.max_in_flight=4 --set eval.every=2 --set eval.prompts=6"
NEW = f"recipe new task --model folder:model --no-try {SMALL} --set sampling.group_size=4"
FULL = "--set learner.training=full --set learner.learning_rate=1e-3"
LORA = "--set learner.training=lora --set learner.learning_rate=3e-3"
DIGIT = "--set sampling.max_new_tokens=1"
CODE = "--env train.jsonl --reward rewards.py --set sampling.max_new_tokens=4"
IMAGES = "--model folder:seeing --env pictures.jsonl --reward rewards.py --set sampling.max_new_tokens=4"
PUBLIC = "swarm create task.toml --name open --days 3650"
CONTINUE = "recipe continue --set learner.learning_rate=2e-3"
HOMES = {
    "0.1.0": [f"recipe new task --from addition-lora {SMALL}", "run task.toml"],
    "0.2.0": [
        f"{NEW} {FULL} {DIGIT} --env dataset:train.jsonl",
        PUBLIC,
        "run open",
    ],
    "0.3.0": [f"{NEW} {FULL} {CODE}", "run task.toml --trust-code", CONTINUE, "run"],
    "0.4.0": [f"{NEW} {FULL} {CODE} --tools tools.py", "run task.toml --trust-code"],
    "0.5.0": [f"{NEW} {LORA} {CODE} --tools tools.py", "run task.toml --trust-code"],
    "0.6.0": [f"{NEW} {LORA} {DIGIT} --env train.jsonl", "run task.toml", CONTINUE, "run"],
    "0.7.0": [f"{NEW} {LORA} {DIGIT} --env train.jsonl", "run task.toml"],
    "0.8.0": [
        f"{NEW} {FULL} {CODE}",
        f"{PUBLIC} --no-ipfs",
        "run open --trust-code",
    ],
    "0.9.0": [f"{NEW} {LORA} {CODE} --demonstrations solved.jsonl", "run task.toml --trust-code", CONTINUE, "run"],
    "0.9.0-addition": ["run addition"],
    "0.10.0": [f"{NEW} {LORA} {IMAGES}", "run task.toml --trust-code", CONTINUE, "run"],
}
NUM_VERSIONS = 3  # that each `run` trains at least
READINGS = {
    "recipe": "recipe id home/state/last-recipe.toml",
    "node": "id",
    "versions": "weights list",
    "answers": "answers --count 4",
    "credit": "credit",
    "report": "report",
}
SETTINGS = {"SWARM__HOST": "127.0.0.1", "SWARM__PORT": "0", "WEB__PORT": "0", "LIMITS__THREADS": "1"}
NOT_KEPT = ("state/logs", "cache/compiled", "cache/environments", "cache/rewards")
NOTES_OF_PATHS = ("state/data-sources/*", "state/requests/*.written", "cache/models/.*.path")
MAX_CHECKPOINT_BYTES = 2**20  # A learner goes on without its optimiser's state.
REWARDS = '''def high_digits(completions, **columns):
    """Count the digits above 4."""
    return [sum(map(str(each).count, "56789")) / 4 for each in completions]
'''
TOOLS = '''def double(number: int) -> int:
    """Double a number.

    Args:
        number: Any number.
    """
    return 2 * number
'''


def write_inputs() -> None:
    from tests.releases.shell import write_model, write_seeing_model

    write_model(Path("model"), hidden_size=32, intermediate_size=32, num_hidden_layers=1, head_dim=16)
    rows = [{"prompt": f"Last of {number}?", "answer": str(number % 10)} for number in range(80)]
    write_rows("train.jsonl", rows)
    write_rows("solved.jsonl", [row | {"completion": row["answer"]} for row in rows[:8]])
    write_seeing_model(Path("seeing"), hidden_size=32, intermediate_size=32, num_hidden_layers=1, head_dim=16)
    Path("pictures").mkdir()
    for number in range(40):
        Image.new("RGB", (32, 16), (6 * number, 0, 0)).save(f"pictures/{number}.png")
    shown = [{"prompt": "Red?", "image": f"pictures/{number}.png", "author": f"no. {number}"} for number in range(40)]
    write_rows("pictures.jsonl", [row | {"answer": str(number % 10)} for number, row in enumerate(shown)])
    Path("rewards.py").write_text(REWARDS)
    Path("tools.py").write_text(TOOLS)


def write_rows(name: str, rows: list[dict]) -> None:
    Path(name).write_text("".join(json.dumps(row) + "\n" for row in rows))


def hash_weights(export: Path) -> str:
    """Hash an export's tensors with their names, shapes and types, whatever the order in its files."""
    tensors = dict(each for file in export.glob("*.safetensors") for each in deserialize(file.read_bytes()))
    assert tensors
    described = [
        (name, each["dtype"], each["shape"], blake3(each["data"]).hexdigest()) for name, each in tensors.items()
    ]
    return blake3(json.dumps(sorted(described)).encode()).hexdigest()


def pack(name: str, *paths: str) -> None:
    """Store paths of the current folder, without the logs of `home` and without that folder's own path."""

    def anonymous(member: tarfile.TarInfo) -> tarfile.TarInfo:
        member.uname = member.gname = ""
        member.uid = member.gid = 0
        return member

    for folder in NOT_KEPT:
        shutil.rmtree(Path("home", folder), ignore_errors=True)
    for note in (path for pattern in NOTES_OF_PATHS for path in Path("home").glob(pattern)):
        note.write_text(note.read_text().replace(f"{Path.cwd()}/", ""))
    with tarfile.open(FOLDER / f"{name}.tar.xz", "w:xz") as archive:
        for path in paths:
            archive.add(path, filter=anonymous)


def unpack(name: str, folder: Path) -> None:
    with tarfile.open(FOLDER / f"{name}.tar.xz") as archive:
        archive.extraction_filter = lambda member, _: member  # The archives are our own.
        archive.extractall(folder)


def freeze(name: str, python: str) -> None:
    p2prl = [python, "-m", "p2prl", "--home", "home"]
    node = Running(Path("home"), Path("node.log"))

    def call(command: str) -> str:
        return subprocess.check_output([*p2prl, *shlex.split(command)], stdin=subprocess.DEVNULL, text=True)

    def has(command: str) -> bool:
        return f"\n  {command.split()[0]} " in usage

    def read() -> dict:
        return {key: json.loads(call(f"{command} --json")) for key, command in READINGS.items() if has(command)}

    usage = call("--help")
    write_inputs()
    if name == "0.2.0":  # It converts no data, and reads the file where the user has put it.
        Path("home/config/datasets").mkdir(parents=True)
        Path("home/config/datasets/train.jsonl").write_text(
            Path("train.jsonl").read_text().replace("prompt", "question")
        )
    said = {}
    for command in HOMES[name]:
        if not command.startswith("run"):
            call(command)
            continue
        goal = NUM_VERSIONS + (node.step_at_rest() if node.process else 0)
        node.launch([*p2prl, *shlex.split(command)])
        try:
            node.wait(lambda goal=goal: node.step() >= goal, "versions", 400)
            if has("pause"):  # Early releases answer only while they run.
                call("pause 1h")
                time.sleep(3)
            said = read() | {"curve": read_curve(node)}
        finally:
            node.end()
        Path("home/state/limits.json").unlink(missing_ok=True)  # It holds the pause.
    call("export export")
    said |= {"versions": json.loads(call("weights list --json")), "weights": hash_weights(Path("export"))}
    text = json.dumps(said).replace(str(Path.cwd()), ".")
    (FOLDER / f"{name}.json").write_text(text + "\n")
    if any(file.stat().st_size > MAX_CHECKPOINT_BYTES for file in Path("home/state/checkpoints").rglob("*")):
        shutil.rmtree("home/state/checkpoints")
    pack(name, "home", *(["model"] if name == "0.2.0" else []))  # Its recipe names the user's folder.


def read_curve(node: Running) -> object:
    daemon = Daemon.find(Home.locate(node.home))
    try:
        return json.loads(daemon.get("/api/v1/curve"))
    except P2prlError:  # 0.1.0 has another route.
        return json.loads(daemon.get("/api/v1/steps"))


@contextlib.contextmanager
def workplace() -> Iterator[None]:
    os.environ |= {f"P2PRL_{key}": value for key, value in SETTINGS.items()}
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        yield


if __name__ == "__main__":
    with workplace():
        freeze(*sys.argv[1:])
