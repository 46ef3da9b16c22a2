"""`recipe new` with a founder's data: a data set on the Hub, few-shot turns, long prompts, and the examples."""

import json
import os
import runpy
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
import tomlkit
from click.testing import CliRunner

from p2prl import recipe
from p2prl.cli.main import group
from p2prl.errors import ConfigError
from p2prl.operations.document import set_values
from p2prl.operations.inputs.reward_file import RewardFile

EXAMPLES = Path(__file__).parents[3] / "configs" / "examples"
COMMIT = "c0ffee" + "0" * 34


def sums(first, last):
    return "".join(json.dumps({"question": f"{n}+1=", "answer": str(n + 1)}) + "\n" for n in range(first, last))


def p2prl(folder, *words):
    return CliRunner(env={"P2PRL_HOME": "", "NO_COLOR": "1"}).invoke(group, ["--home", str(folder / "home"), *words])


@pytest.fixture
def hub():
    """A stand-in for the Hub with one data set in two configurations."""
    files = {"main/train-0.jsonl": sums(10, 40), "main/test-0.jsonl": sums(40, 45), "other/train-0.jsonl": sums(1, 3)}
    siblings = [{"rfilename": name, "size": len(text)} for name, text in files.items()]
    pages = {f"/datasets/people/sums/resolve/{COMMIT}/{name}": text for name, text in files.items()}
    pages["/api/datasets/people/sums"] = json.dumps({"id": "people/sums", "sha": COMMIT, "siblings": siblings})

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            page = pages.get(self.path.partition("?")[0], "")
            self.send_response(200 if page else 404)
            self.send_header("ETag", f'"{abs(hash(page)):x}"')
            self.send_header("X-Repo-Commit", COMMIT)
            self.send_header("Content-Length", str(len(page)))
            self.end_headers()
            self.wfile.write(page.encode() if self.command == "GET" else b"")

        do_HEAD = do_GET

        def log_message(self, *args):
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.mark.slow
def test_a_data_set_comes_from_the_hub_with_its_splits(tmp_path, hub):
    environ = {name: value for name, value in os.environ.items() if not name.startswith("HF_")}
    environ |= {"HF_ENDPOINT": hub, "HF_HOME": str(tmp_path / "hf"), "NO_PROXY": "127.0.0.1", "no_proxy": "127.0.0.1"}
    command = [sys.executable, "-m", "p2prl", "--home", str(tmp_path), "recipe", "new", "x", "--env", "hf:people/sums"]
    done = subprocess.run(command, cwd=tmp_path, env=environ, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert "30 rows to train on, 5 to test on; the grader is number" in done.stderr
    command[5:] = ["env", "show", "hf:people/sums:other:train"]
    done = subprocess.run(command, cwd=tmp_path, env=environ, capture_output=True, text=True, check=False)
    assert "other/train-0.jsonl" in done.stderr and "2+1=" in done.stdout, done.stderr


def test_shots_and_the_system_prompt_go_into_the_recipe(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("rows.jsonl").write_text(sums(10, 40))
    result = p2prl(tmp_path, "recipe", "new", "x", "--env", "rows.jsonl", "--shots", "2", "--system", 'true "x"\n')
    assert result.exit_code == 0, result.output
    environment = recipe.load(tmp_path / "x.toml").environment
    assert environment.system == 'true "x"\n'
    assert [int(each.user[:2]) + 1 for each in environment.examples] == [
        int(each.assistant) for each in environment.examples
    ]
    assert len(environment.examples) == 2


def test_env_check_fails_where_the_reference_is_longer_than_a_completion(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    rows = [
        {"question": f"{n}+1=", "answer": f"First we take {n}, then we add one to it, and get {n + 1}"}
        for n in range(40)
    ]
    Path("rows.jsonl").write_text("\n".join(map(json.dumps, rows)))
    assert p2prl(tmp_path, "recipe", "new", "x", "--env", "rows.jsonl").exit_code == 0
    result = p2prl(tmp_path, "env", "check", "x.toml")
    assert result.exit_code == 1 and "max_new_tokens" in result.output


@pytest.mark.parametrize(
    ("choice", "message"),
    [
        ("gsm8k.py:corect", "no function 'corect'"),
        ("gsm8k.py:correct=x", "not a number"),
        ("none.py", "no reward file"),
    ],
)
def test_a_wrong_choice_of_functions_is_named(choice, message):
    with pytest.raises(ConfigError, match=message):
        RewardFile(f"{EXAMPLES}/{choice}")


def test_the_examples_reward_what_they_say():
    gsm8k = runpy.run_path(str(EXAMPLES / "gsm8k.py"))
    texts = ["So 1,200.\n#### 1,200", "It is 12."]
    assert gsm8k["correct"](texts, ["600*2\n#### 1200"] * 2) == gsm8k["final_line"](texts) == [1.0, 0.0]
    instructions = runpy.run_path(str(EXAMPLES / "instructions.py"))
    texts = ["bees make honey from the flowers in our garden", "ok", "Bees make honey from the flowers in our garden"]
    assert instructions["follows"](texts, ["lowercase"] * 3, ["bees"] * 3) == [1.0, 0.0, 0.0]
    reviews = RewardFile(str(EXAMPLES / "reviews.py"))
    assert reviews.outline.models == ("distilbert/distilbert-base-uncased-finetuned-sst-2-english",)


def test_a_new_key_does_not_part_the_next_section_from_its_comment():
    document = tomlkit.parse("[objective]\nclip = 1\n\n# On the rate.\n[learner]\nlearning_rate = 1\n")
    set_values(document, {"objective.kl_base": 0.5, "objective.clip": 2})
    assert "clip = 2\nkl_base = 0.5\n\n# On the rate.\n[learner]" in tomlkit.dumps(document)
