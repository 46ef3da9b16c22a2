"""A grid of requests for recipes, and the swarm ids that they give.

    python -m tests.releases.swarm_ids    stores today's ids

Friends who run the same command must get the same id, and a default must not change by accident. All inputs are written byte
by byte, since an id covers their hashes.
"""

import contextlib
import json
import os
import runpy
import shlex
import tempfile
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import torch
from click.testing import CliRunner
from huggingface_hub import constants
from safetensors.torch import save_file

from benchmarks.recipes import plain_recipe
from p2prl import recipe as recipes
from p2prl.cli.main import group
from p2prl.core.runs import remember_run
from p2prl.errors import ConfigError
from p2prl.models.shape import MODELS
from p2prl.operations.defaults import gpus, training_choice
from p2prl.operations.reporter import Reporter
from p2prl.runtime import fork_server
from p2prl.runtime.identity import Identity
from p2prl.runtime.paths import Home
from tests import hub_server

FILE = Path(__file__).parents[1] / "vectors" / "swarm-ids.json"
HUB = f"--model hf:{hub_server.NAME}"
LOCAL = "--model folder:model"
DATA = "--data rows.jsonl"
REWARD = f"{DATA} --reward rewards.py"
FOUNDER = "12D3KooWD3eckifWpRn9wQpMG9R9hX3sD158z7EqHWmweQAJU5SA"
NEW = {
    "addition": "",
    "addition-adamw": "--set learner.optimiser=adamw --set learner.groups_per_step=64",
    "addition-lora": "--from addition-lora",
    "addition-data": DATA,
    "public": f"{HUB} --set learner.founder={FOUNDER}",
    "hub": HUB,
    "gym": f"{HUB} --env reasoning_gym:letter_counting",
    "starter": f"--from smollm2-chain-sum {HUB}",
    "shipped": f"--from smollm2-sums {HUB}",
    "folder": f"{LOCAL} --env addition",
    "small": f"--model folder:small {DATA}",
    "data": f"{HUB} {DATA} --test test.jsonl --system 'Be brief.' --shots 2",
    "csv": f"{LOCAL} --data rows.csv --param grader=number --param 'template=Add {{question}}'",
    "epochs": f"{HUB} {DATA} --epochs 2",
    "reward": f"{LOCAL} {REWARD}:accuracy_reward,has_tags --reward-weights 1,0.2",
    "tools": f"{HUB} {REWARD} --tools tools.py",
    "game": f"{LOCAL} --environment-factory game.py:Game",
    "agent": f"{HUB} {DATA} --agent agent.py:solve",
    "full": f"{HUB} {DATA} --set learner.training=full",
    "lora": f"{HUB} {DATA} --set learner.training=lora --set learner.lora.rank=16",
    "targets": f"""{HUB} --set learner.training=lora --set 'learner.lora.targets=["all-linear", "lm_head"]'""",
    "rate": f"{HUB} {DATA} --set learner.learning_rate=6e-4",
    "lora-rate": f"{LOCAL} {DATA} --set learner.training=lora --set learner.learning_rate=6e-4 --set learner.last_version=50",
    "limit": f"{HUB} --set learner.learning_rate=1e-5 --set learner.max_step_kl=0.02",
    "batch": f"{HUB} {DATA} --set learner.groups_per_step=32 --set sampling.max_new_tokens=8",
    "committee": f"{HUB} --set learner.committee=4 --set learner.optimiser=schedule_free",
    "grpo": f"{HUB} --set objective.name=grpo",
    "clip": f"{HUB} --set objective.clip=0.1",
    "table": f"{HUB} --set 'learner={{groups_per_step=4}}'",
    "cards": f"{HUB} {DATA} --cards '2x RTX 2080, cpu'",
    "trl": f"{HUB} {REWARD} --trl-config trl.json",
    "trl-lora": f"{LOCAL} {DATA} --trl-config trl-lora.json",
}
ORIGIN = f"{HUB} {REWARD}"
COPIES = {
    "copy-rate": "--set learner.learning_rate=6e-4",
    "copy-batch": "--set learner.groups_per_step=16 --set sampling.max_new_tokens=512",
    "copy-kind": "--set learner.training=full",
    "copy-model": "--model folder:small",
    "copy-data": "--data rows.csv --epochs 3",
}
SUCCESSORS = {
    "next-rate": "--set learner.learning_rate=6e-4",
    "next-batch": "--set learner.groups_per_step=16 --set sampling.max_new_tokens=512",
    "next-data": "--data more.jsonl --epochs 2",
}
SCRIPTS = {
    "script": "rewards=[accuracy_reward, costs], test=ROWS[:5], epochs=1.5",
    "script-grader": "params={'grader': 'number'}, settings={'learner': {'learning_rate': 1e-5}}",
    "script-tools": "rewards=accuracy_reward, tools=[add], settings={'environment.max_turns': 3}",
    "script-agent": "agent=solve",
    "script-trl": "rewards=[format_reward, accuracy_reward], trl_config=TRL, peft_config={'r': 8}",
    "script-trl-added": "rewards=[accuracy_reward, format_reward, has_tags], trl_config=NAMED",
    "script-trl-renamed": "rewards=[accuracy_reward, has_tags], trl_config=TRL",
}
CARDS = {"size-cpu": "cpu", "size-old": "RTX 2080 Ti", "size-8": "8GB", "size-24": "2x RTX 4090"}
REQUESTS = (*NEW, *COPIES, *SUCCESSORS, *SCRIPTS, *CARDS)

NAMED = {"learning_rate": 1e-5, "max_steps": 10, "max_completion_length": 4, "reward_funcs": ["accuracy", "format"]}
TRL = NAMED | {"reward_weights": [1.0, 0.2], "loss_type": "dapo", "epsilon_high": 0.28, "lr_scheduler_type": "linear"}
TRL_LORA = {"use_peft": True, "lora_r": 8, "num_train_epochs": 2, "warmup_ratio": 0.1, "loss_type": "cispo"}
REWARDS = "\n\n".join(
    f"def {name}(completions, **columns):\n    return [float('{digit}' in str(each)) for each in completions]\n"
    for digit, name in enumerate(("accuracy_reward", "format_reward", "has_tags"))
)
TOOL = '''def add(first: int, second: int) -> int:
    """Add two numbers.

    Args:
        first: one number.
        second: the other.
    """
    return first + second
'''
AGENT = "async def solve(model, **row):\n    return 0.0\n"
GAME = (
    "class Game:\n    def reset(self, **row):\n        return '1+1='\n\n    def get_reward(self):\n        return 0.0\n"
)
SCRIPT = f"""import json
from collections import Counter

import p2prl

TRL = {TRL}
NAMED = {NAMED}
ROWS = [json.loads(line) for line in open("rows.jsonl")]
COSTS = Counter("aab")

{REWARDS}
{TOOL}
{AGENT}
def costs(completions, **columns):
    return [-len(text) * COSTS["a"] for text in completions]

def make(name, **options):
    p2prl.make_recipe(name, model="./model", train=ROWS, trust_code=False, home="home", **options)
"""


@contextlib.contextmanager
def workplace(folder: Path) -> Iterator[None]:
    """Work in a folder that has all inputs and a home, beside a stand-in for the Hub."""
    with contextlib.chdir(folder), hub_server.serving(folder / "model") as hub:
        _write_inputs()
        Home.locate("home").create()
        Identity.create(Home.locate("home").identity)
        cache = str(folder / "hf")
        urls = {
            "ENDPOINT": hub.url,
            "HUGGINGFACE_CO_URL_TEMPLATE": hub.url + "/{repo_id}/resolve/{revision}/{filename}",
        }
        with (
            mock.patch.dict(os.environ, HF_ENDPOINT=hub.url, HF_HUB_CACHE=cache, HF_HUB_OFFLINE="0"),
            mock.patch.multiple(constants, HF_HUB_CACHE=cache, HF_HUB_OFFLINE=False, **urls),
            # These take seconds, and change no recipe.
            mock.patch("p2prl.api.recipes.call", lambda operation, *arguments: operation(*arguments, Reporter())),
            mock.patch("p2prl.operations.new_recipe.first_look", return_value=None),
            mock.patch("p2prl.operations.new_recipe.check_changed_objective"),
            mock.patch("p2prl.operations.successor._check_runs_here"),
        ):
            os.environ.pop(fork_server.SOCKET, None)  # That server's children don't know the stand-in.
            yield


def swarm_id(name: str) -> str:
    """Return the beginning of the id that a request gives."""
    options = "--no-try --no-trust-code"
    if name in CARDS:
        return _choices_for(CARDS[name])
    if name in SCRIPTS:
        Path("script.py").write_text(f"{SCRIPT}\nmake({name!r}, {SCRIPTS[name]})\n")
        runpy.run_path("script.py", run_name="__main__")
    elif name in NEW:
        _run(f"recipe new {name} {NEW[name]} {options}")
    elif name in COPIES:
        _run(f"recipe new origin-{name} {ORIGIN} {options}")
        _run(f"recipe new {name} --from origin-{name}.toml {COPIES[name]} {options}")
    else:
        _run(f"recipe new {name} {ORIGIN} --set attempt={2 + [*SUCCESSORS].index(name)} {options}")
        remember_run(Home.locate("home"), *recipes.find(f"{name}.toml"))
        _run(f"recipe continue {name}.toml {SUCCESSORS[name]} --no-trust-code --yes")
    return recipes.load(Path(f"{name}.toml")).swarm_id.hex()[:16]


def _run(command: str) -> None:
    result = CliRunner().invoke(group, ["--home", "home", *shlex.split(command)], catch_exceptions=False)
    assert result.exit_code == 0, result.output


def _choices_for(cards: str) -> str:
    """Return an id for what is chosen on these cards for models that are too large to write, by their shapes alone."""
    starter = plain_recipe("smollm2-chain-sum")[0]
    recipe = starter.model_copy(update={"learner": starter.learner.model_copy(update={"compute": "auto"})})
    listed = gpus.parse_gpus(cards)
    chosen = []
    for shape in MODELS.values():
        chosen.append(training_choice.choose_training(recipe, shape, listed[0].hardware, {}).values)
        chosen.append(training_choice.prefer_adapter(recipe, shape, {}))
        with contextlib.suppress(ConfigError):
            chosen.append(gpus.fit(recipe, shape, listed)[:2])
    return recipes.blake3(json.dumps(chosen, sort_keys=True).encode()).hexdigest()[:16]


def _write_inputs() -> None:
    sums = [(f"{number}+7=", number + 7) for number in range(3, 143)]
    rows = [json.dumps({"prompt": prompt, "answer": str(answer)}) + "\n" for prompt, answer in sums]
    texts = {
        "rows.jsonl": "".join(rows[:100]),
        "more.jsonl": "".join(rows[:130]),
        "test.jsonl": "".join(rows[130:]),
        "rows.csv": "question,answer\n" + "".join(f"{prompt} ,{answer}\n" for prompt, answer in sums[:40]),
        "rewards.py": REWARDS,
        "tools.py": TOOL,
        "agent.py": AGENT,
        "game.py": GAME,
        "trl.json": json.dumps(TRL | {"reward_funcs": ["tags", "accuracy", "format"], "reward_weights": [3, 2, 1]}),
        "trl-lora.json": json.dumps(TRL_LORA),
    }
    for name, text in texts.items():
        Path(name).write_text(text)
    _write_model(Path("small"), width=64)
    _write_model(Path("model"), width=2**15)  # Only a model of over two million weights gets an adapter.


def _write_model(folder: Path, width: int) -> None:
    """Write a Llama of one layer, whose tokenizer has a token for each character."""
    special = ["<pad>", "<eos>", "<unk>", "<turn>"]
    words = [*special, "\n", *map(chr, range(32, 127))]
    vocabulary = {word: number for number, word in enumerate(words)}
    flags = {"single_word": False, "lstrip": False, "rstrip": False, "normalized": False, "special": True}
    files = {
        "config.json": {
            "model_type": "llama", "architectures": ["LlamaForCausalLM"], "vocab_size": len(words), "hidden_size": 32,
            "intermediate_size": width, "num_hidden_layers": 1, "num_attention_heads": 1, "num_key_value_heads": 1,
            "max_position_embeddings": 4096, "tie_word_embeddings": False, "pad_token_id": 0, "eos_token_id": 1,
        },
        "tokenizer.json": {
            "version": "1.0",
            "added_tokens": [{"id": number, "content": word, **flags} for number, word in enumerate(special)],
            "decoder": {"type": "Fuse"},
            "model": {"type": "BPE", "unk_token": "<unk>", "merges": [], "vocab": vocabulary},
        },
        "tokenizer_config.json": {
            "tokenizer_class": "PreTrainedTokenizerFast", "eos_token": "<eos>", "pad_token": "<pad>",
            "chat_template": "{% for each in messages %}{{ each.role }}: {{ each.content }}<turn>{% endfor %}"
            "{% if add_generation_prompt %}assistant: {% endif %}",
        },
    }  # fmt: skip
    folder.mkdir()
    for name, content in files.items():
        (folder / name).write_text(json.dumps(content))
    layer = {f"self_attn.{name}_proj": (32, 32) for name in "qkvo"}
    layer |= {"mlp.gate_proj": (width, 32), "mlp.up_proj": (width, 32), "mlp.down_proj": (32, width)}
    layer |= {"input_layernorm": (32,), "post_attention_layernorm": (32,)}
    shapes = {f"model.layers.0.{name}": shape for name, shape in layer.items()}
    shapes |= {"model.embed_tokens": (len(words), 32), "lm_head": (len(words), 32), "model.norm": (32,)}
    _save({f"{name}.weight": shape for name, shape in shapes.items()}, str(folder / "model.safetensors"))


def _save(shapes: dict[str, tuple[int, ...]], path: str) -> None:
    """Save weights that are multiples of 1/64, so that every machine computes the same with them."""
    counted = {name: torch.arange(torch.Size(shape).numel()).reshape(shape) for name, shape in shapes.items()}
    save_file({name: ((values % 13 - 6) / 64).bfloat16() for name, values in counted.items()}, path, {"format": "pt"})


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as place, workplace(Path(place)):
        FILE.write_text(json.dumps({request: swarm_id(request) for request in REQUESTS}, indent=1) + "\n")
