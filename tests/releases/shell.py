"""A reader's shell, in which the commands of a manual run as they stand, apart from `SUBSTITUTIONS`."""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from unittest import mock

import torch
import transformers
from click.testing import CliRunner
from huggingface_hub import constants

from p2prl.cli.main import group
from p2prl.runtime.paths import Home
from tests import families, hub_server, vision
from tests.e2e.conftest import Running
from tests.releases.programs import frozen

ROOT = Path(__file__).parents[2]
FILES = dict(frozen("files"))
VERSION = 2
SUBSTITUTIONS = {
    # A tiny model on a local stand-in for the Hub, and short runs.
    r"HuggingFaceTB/Smol(LM2|VLM)-[\d.]+[MB]-Instruct|Qwen/Qwen3-[\d.]+B": hub_server.NAME,
    r"(--version |--go-on-from |wait_for_version\(|last_version\": )\d\d+": rf"\g<1>{VERSION}",
    r"--count 200": "--count 8",
    r"last_version=(16|30)\b": f"last_version={VERSION}",
    # Places on the reader's machine.
    r"\.venv/bin/python": sys.executable,
    r"/media/stick/": "",
}
SETTINGS = {"SWARM__HOST": "127.0.0.1", "SWARM__IPFS": "false", "SWARM__PORT": 0, "WEB__PORT": 0, "LIMITS__THREADS": 1}
CHAT = families.CHAT + "{% if enable_thinking is false %}Briefly: {% endif %}"
SOLVED = [{"prompt": f"The last digit of {n}?", "answer": str(n % 10), "completion": str(n % 10)} for n in range(8)]
OTHER_REWARD = "def length(completions, **columns):\n    return [len(str(each)) / 100 for each in completions]\n"


def write_model(folder, **config):
    """Write a model that answers with a few random digits, so that it is quick and sometimes right."""
    family = families.Family("", "", "llama", {"max_position_embeddings": 4096, **config})
    model = families.load(family, families.write(family, folder, CHAT))
    _prefer_digits(model, folder)
    return folder


def write_seeing_model(folder, **config):
    """Write such a model with an image tower."""
    family = replace(vision.SMOLVLM, settings={"max_position_embeddings": 4096, **config})
    _prefer_digits(families.load(family, vision.write("idefics3", folder, family)), folder)
    return folder


@torch.no_grad()
def _prefer_digits(model, folder):
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    digits = tokenizer.convert_tokens_to_ids(list("0123456789"))
    embeddings = model.get_input_embeddings().weight
    embeddings[:, 0] = 100
    embeddings[digits, 1] = 100
    model.lm_head.weight[digits, :2] = torch.tensor([2.0, 0.0])  # likely after any token
    model.lm_head.weight[tokenizer.eos_token_id, :2] = torch.tensor([1.9, 0.5])  # the likeliest after a digit
    model.bfloat16().save_pretrained(folder)


def write_inputs():
    """Write the files that the manual assumes into the current folder."""
    for name, count in {"train": 60, "test": 6, "other": 5}.items():
        rows = [
            {"prompt": f"The last digit of {name} {number}?", "answer": str(number % 10)} for number in range(count)
        ]
        Path(f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    Path("schemas").mkdir()
    texts = {
        "rewards.py": FILES["own-task-1.py"],
        "tools.py": FILES["tools-1.py"],
        "game.py": FILES["tools-4.py"],
        "agent.py": FILES["agents-1.py"],
        "receipts.csv": "text,category\n" + "".join(f"Tea {number},drink\nBun {number},food\n" for number in range(30)),
        "other.py": OTHER_REWARD,
        "solved.jsonl": "".join(json.dumps(row) + "\n" for row in SOLVED),
        "schemas/shop.sql": "CREATE TABLE products (name);",
        "shop.sqlite": "",
    }
    for name, text in texts.items():
        Path(name).write_text(text)
    Path("configs").symlink_to(ROOT / "configs")


class Shell:
    """One user's commands, written without `bin/p2prl`. `values` fills in placeholders, for all users of a test."""

    def __init__(self, name, make_node, values):
        self.home = Path(name).absolute()
        self.values = values
        self.screen = ""  # both outputs of the last command
        self._make_node = make_node

    def other(self, name):
        """Return another user's shell, who has prepared the same models already."""
        if (models := Home.locate(self.home).models).is_dir():
            shutil.copytree(models, Home.locate(name).models)
        return Shell(name, self._make_node, self.values)

    def filled(self, text):
        for pattern, replacement in SUBSTITUTIONS.items():
            text = re.sub(pattern, replacement, text)
        for placeholder, value in self.values.items():
            text = text.replace(placeholder, value)
        return text

    def __call__(self, command, typed=None, exit_codes=(0,)):
        """Run a command in this process, which has imported torch already, and return its standard output."""
        runner = CliRunner(env={"P2PRL_HOME": str(self.home)})
        with mock.patch.object(constants, "HF_HUB_OFFLINE", False):  # Loading a model sets this for its process.
            result = runner.invoke(group, shlex.split(self.filled(command)), input=typed, catch_exceptions=False)
        self.screen = result.output
        assert result.exit_code in exit_codes, f"{command}\n{self.screen}"
        return result.stdout

    def json(self, command):
        return json.loads(self(f"--json {command}"))

    def bash(self, line):
        return subprocess.check_output(self.filled(line), shell=True, text=True, env=self._environ())

    def start(self, command) -> Running:
        """Start a command that goes on running."""
        node = self._make_node(self.home.name, self.home)
        node.launch([sys.executable, "-m", "p2prl", *shlex.split(self.filled(command))], self._environ())
        return node

    def train(self, command, step=VERSION) -> Running:
        """Start a node, and wait until it has this version."""
        node = self.start(command)
        node.wait(lambda: node.step() >= step, f"version {step}")
        return node

    def _environ(self):
        return os.environ | {"P2PRL_HOME": str(self.home)}
