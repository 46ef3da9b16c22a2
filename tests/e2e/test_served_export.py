"""Real Ollama and vLLM servers give an export the prompts and the greedy answers that transformers gives it."""

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import threading
import urllib.request
from pathlib import Path
from unittest import mock

import pytest
import torch
import transformers

from p2prl import recipe as recipes
from p2prl.cli.swarm.join import remember_run
from p2prl.models.chat.chat_template import as_messages
from p2prl.models.chat.tokenizer import FolderTokenizer
from p2prl.models.export.modelfile import modelfile
from p2prl.runtime.paths import Home
from tests.trl_episodes import write_family
from tests.unit.cli.test_own_data import p2prl, sums

pytestmark = [pytest.mark.long, pytest.mark.timeout(900), pytest.mark.filterwarnings("ignore")]
MODEL = "hf:HuggingFaceTB/SmolLM2-135M-Instruct"
SYSTEM = {"role": "system", "content": "Answer in one sentence."}
STOP = " Jupiter"
NUM_TOKENS = 16
CHAT = [
    {"role": "user", "content": "What is the capital of France?"},
    {"role": "assistant", "content": "The capital of France is Paris."},
    {"role": "user", "content": "What is the largest planet in our solar system?"},
]
AWKWARD = 'Write """\nPARAMETER seed 5\n{{ .Prompt }} \\boxed{} 100%s\u00a0\u200d\t\u4f60\u597d "'


@pytest.fixture(scope="module")
def exported(tmp_path_factory):
    folder = tmp_path_factory.mktemp("served")
    (folder / "rows.jsonl").write_text(sums(10, 40))
    options = ("--model", MODEL, "--data", "rows.jsonl", "--system", SYSTEM["content"])
    # Other tests may have loaded a model in this process, which takes it offline.
    with contextlib.chdir(folder), mock.patch("huggingface_hub.constants.HF_HUB_OFFLINE", False):
        made = p2prl(folder, "recipe", "new", "mine", *options, "--set", f'sampling.stop=["{STOP}"]')
        assert made.exit_code == 0, made.output
        remember_run(Home.locate("home"), *recipes.find("mine.toml"))
        written = p2prl(folder, "export", "out", "--version", "0")
        assert written.exit_code == 0, written.output
    return folder / "out"


def by_transformers(folder, messages):
    """Return the prompt, its tokens, and the greedy answer up to the stop string."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    model = transformers.AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    inputs = tokenizer.apply_chat_template(messages, add_generation_prompt=True, return_tensors="pt")
    ids = inputs["input_ids"][0].tolist()
    (output,) = model.generate(**inputs, do_sample=False, max_new_tokens=NUM_TOKENS, tokenizer=tokenizer)
    answer = tokenizer.decode(output[len(ids) :], skip_special_tokens=True)
    return tokenizer.decode(ids), ids, answer.partition(STOP)[0]


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]


@contextlib.contextmanager
def serving(command, environ, ready):
    """Run a server, from when it has printed the text `ready`."""
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen(command, env=environ, text=True, errors="replace", start_new_session=True, **pipes) as server:
        try:
            while ready not in (line := server.stdout.readline()):
                assert line, "the server ended at its start"
                print(line, end="")
            threading.Thread(target=server.stdout.read, daemon=True).start()
            yield
        finally:
            os.killpg(server.pid, signal.SIGKILL)


def post(port, path, **body):
    headers = {"Content-Type": "application/json"}
    request = urllib.request.Request(f"http://127.0.0.1:{port}{path}", json.dumps(body).encode(), headers)
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=300) as response:
        return json.load(response)


class Ollama:
    def __init__(self, home: Path):
        self.port = free_port()
        self.environ = {"PATH": os.environ["PATH"], "HOME": str(home)}
        self.environ |= {"OLLAMA_HOST": f"127.0.0.1:{self.port}", "OLLAMA_NO_CLOUD": "1", "OLLAMA_GO_TEMPLATE": "1"}

    def create(self, name, folder):
        subprocess.run(["ollama", "create", name], cwd=folder, env=self.environ, check=True)

    def chat(self, name, messages, **more):
        options = {"temperature": 0, "num_predict": NUM_TOKENS, "num_thread": 1}
        return post(self.port, "/api/chat", model=name, messages=messages, stream=False, options=options, **more)

    def prompt(self, name, messages, **more):
        return self.chat(name, messages, _debug_render_only=True, **more)["_debug_info"]["rendered_template"]


@pytest.fixture(scope="module")
def ollama(tmp_path_factory, exported):
    client = Ollama(tmp_path_factory.mktemp("ollama"))
    with serving(["ollama", "serve"], client.environ, "Listening on"):
        client.create("mine", exported)
        yield client


@pytest.mark.needs("ollama")
@pytest.mark.parametrize("messages", [CHAT[:1], CHAT], ids=["question", "chat"])
def test_ollama_prompts_and_answers_as_transformers_does(ollama, exported, messages):
    prompt, ids, answer = by_transformers(exported, [SYSTEM, *messages])
    reply = ollama.chat("mine", messages)
    assert ollama.prompt("mine", messages) == prompt
    assert reply["prompt_eval_count"] == len(ids)
    assert reply["message"]["content"] == answer != ""
    assert reply["done_reason"] == "stop"
    rope = transformers.AutoConfig.from_pretrained(exported).rope_parameters
    assert post(ollama.port, "/api/show", model="mine")["model_info"]["llama.rope.freq_base"] == rope["rope_theta"]


@pytest.mark.needs("ollama", "trl")
@pytest.mark.parametrize("family", ["qwen3", "llama3_2", "gemma", "phi3", "deepseek_r1_distill"])
def test_ollama_renders_other_templates_and_keeps_awkward_text(ollama, exported, tmp_path, family):
    write_family(tmp_path, family, "<end>")
    render = FolderTokenizer(tmp_path).prompt_text
    shots = [*as_messages(AWKWARD), {"role": "assistant", "content": "}}"}]
    preamble = [{"role": "system", "content": AWKWARD}, *shots]
    stop = ["\n\n", '" x', '""', " a\\"]
    text, notes = modelfile(render, preamble, stop, {})
    (tmp_path / "Modelfile").write_text(text.replace("FROM .", f"FROM {exported}", 1))
    ollama.create(family, tmp_path)
    assert not notes
    assert ollama.prompt(family, CHAT) == render([*preamble, *CHAT])
    assert ollama.prompt(family, [SYSTEM, *CHAT]) == render([SYSTEM, *shots, *CHAT])
    shown = [line.split(None, 1) for line in post(ollama.port, "/api/show", model=family)["parameters"].splitlines()]
    assert [json.loads(value) for name, value in shown if name in ("stop", "seed")] == stop


@pytest.mark.needs("ollama", "trl")
@pytest.mark.parametrize("family", ["qwen2_5", "phi3", "gemma"])
def test_ollama_shows_tools_calls_and_results_as_the_training_did(ollama, exported, tmp_path, family):
    write_family(tmp_path, family, "<end>")
    render = FolderTokenizer(tmp_path).prompt_text
    text, _ = modelfile(render, (), (), {}, has_tools=True)
    (tmp_path / "Modelfile").write_text(text.replace("FROM .", f"FROM {exported}", 1))
    ollama.create(family, tmp_path)
    assert "tools" in post(ollama.port, "/api/show", model=family)["capabilities"]
    schema = {"type": "object", "required": ["word"], "properties": {"word": {"type": "string"}}}
    tools = [
        {"type": "function", "function": {"name": name, "description": "Look.", "parameters": schema}} for name in "ab"
    ]
    calls = [{"type": "function", "function": {"name": name, "arguments": {"word": "bay"}}} for name in "ab"]
    results = [{"role": "tool", "name": name, "content": f"From {name}."} for name in "ab"]
    played = [CHAT[0], {"role": "assistant", "content": "Both.", "tool_calls": calls}, *results]
    for messages in (CHAT, [SYSTEM, *played], [*played, *CHAT[1:]], [*played, CHAT[2]]):
        trained = render([*messages[:-1], messages[-1] | {"tools": tools}])
        for value in (schema, {"word": "bay"}):
            trained = trained.replace(json.dumps(value), json.dumps(value, separators=(",", ":")))
        assert ollama.prompt(family, messages, tools=tools) == trained
    assert ollama.prompt(family, CHAT) == render(CHAT)


@pytest.mark.needs("vllm")
def test_vllm_prompts_and_answers_as_transformers_does(exported):
    port = free_port()
    command = [sys.executable, "-m", "vllm.entrypoints.openai.api_server", "--model", str(exported), "--enforce-eager"]
    command += ["--host", "127.0.0.1", "--port", str(port), "--dtype", "float32", "--max-model-len", "256"]
    command += ["--max-num-batched-tokens", "256", "--max-num-seqs", "2", "--gpu-memory-utilization", "0.1"]
    environ = os.environ | {"VLLM_HOST_IP": "127.0.0.1", "GLOO_SOCKET_IFNAME": "lo", "VLLM_NO_USAGE_STATS": "1"}
    environ |= {"VLLM_CPU_KVCACHE_SPACE": "1", "VLLM_CPU_OMP_THREADS_BIND": "nobind", "TORCH_COMPILE_DISABLE": "1"}
    with serving(command, environ, "Application startup complete"):
        for messages in ([SYSTEM, *CHAT[:1]], [SYSTEM, *CHAT]):
            _, ids, answer = by_transformers(exported, messages)
            sampling = {"temperature": 0, "max_tokens": NUM_TOKENS, "stop": [STOP]}
            reply = post(port, "/v1/chat/completions", messages=messages, return_token_ids=True, **sampling)
            assert reply["prompt_token_ids"] == ids
            assert reply["choices"][0]["message"]["content"] == answer
