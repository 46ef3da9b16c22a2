"""A stand-in for the Hugging Face Hub: answers the calls that huggingface_hub makes, on loopback.

    with serving(make(folder)) as hub:  # then HF_ENDPOINT=hub.url

In: a folder with a model. Out: its address, what was asked and what was uploaded. `cut_at` breaks off answers; `state` makes
it gated.
"""

import base64
import hashlib
import json
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import torch
from tokenizers import Tokenizer, pre_tokenizers
from tokenizers.models import WordLevel
from transformers import PreTrainedTokenizerFast, Qwen3Config, Qwen3ForCausalLM

NAME, COMMIT = "people/tiny-qwen", "c0ffee" + "0" * 34
DIGITS = ["pad", "end", "unk", *"0123456789", "+", "=", " "]


def make(path: Path, *, tied: bool = True, hidden: int = 32, **changed: object) -> Path:
    """Write a small Qwen3 with random weights, whose tokenizer knows sums."""
    words = Tokenizer(WordLevel({word: number for number, word in enumerate(DIGITS)}, unk_token="unk"))
    words.pre_tokenizer = pre_tokenizers.Split("", "isolated")  # pyright: ignore[reportAttributeAccessIssue]
    PreTrainedTokenizerFast(
        tokenizer_object=words, eos_token="end", pad_token="pad", unk_token="unk", clean_up_tokenization_spaces=False
    ).save_pretrained(path)
    config = Qwen3Config(
        vocab_size=len(DIGITS), hidden_size=hidden, intermediate_size=2 * hidden, num_hidden_layers=2,
        num_attention_heads=4, num_key_value_heads=2, head_dim=hidden // 4, max_position_embeddings=256,
        tie_word_embeddings=tied, eos_token_id=1, pad_token_id=0, bos_token_id=None, initializer_range=0.2,
    )  # fmt: skip
    torch.manual_seed(0)
    Qwen3ForCausalLM(config).to(torch.bfloat16).save_pretrained(path)
    if changed:
        file = path / "config.json"
        file.write_text(json.dumps(json.loads(file.read_text()) | changed))
    return path


@dataclass
class Hub:
    """`cut_at`: where answers of weights break off, one after the other. `asked`: method, path and range."""

    folder: Path
    url: str = ""
    state: str = ""  # an X-Error-Code, like GatedRepo
    refusal: Callable[[str, str], tuple[int, str] | None] = lambda method, path: None  # a status and its message
    cut_at: list[int] = field(default_factory=list)
    asked: list[tuple[str, str, str]] = field(default_factory=list)
    before_weights: Callable[[], object] = lambda: None  # may block, as a slow hub does
    made: list[dict] = field(default_factory=list)  # requests for new models
    uploaded: dict[str, bytes] = field(default_factory=dict)  # by path below the hub

    def downloads(self, name: str) -> list[str]:
        return [span for method, path, span in self.asked if method == "GET" and path.endswith(f"/{name}")]


def _handler(hub: Hub) -> type[BaseHTTPRequestHandler]:
    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_HEAD(self) -> None:
            self._answer()

        def do_GET(self) -> None:
            self._answer()

        def do_POST(self) -> None:
            """Make a model; say how its files shall come: within the commit, as small ones do; take them."""
            body = self.rfile.read(int(self.headers["Content-Length"]))
            name, _, action = self.path.removeprefix("/api/models/").rpartition("/main")[0].rpartition("/")
            if hub.state or not self.headers.get("Authorization"):
                return self._refuse(403 if hub.state else 401, hub.state)
            if self.path == "/api/repos/create":
                hub.made.append(json.loads(body))
                url = f"{hub.url}/{hub.made[-1]['organization']}/{hub.made[-1]['name']}"
                return self._send(json.dumps({"url": url}).encode(), "")
            if self.path == "/api/validate-yaml":
                return self._send(json.dumps({"errors": [], "warnings": []}).encode(), "")
            if action == "preupload":
                files = [
                    {"path": each["path"], "uploadMode": "regular", "shouldIgnore": False}
                    for each in json.loads(body)["files"]
                ]
                return self._send(json.dumps({"files": files}).encode(), "")
            for line in map(json.loads, body.splitlines()):
                if line["key"] == "file":
                    hub.uploaded[f"{name}/{line['value']['path']}"] = base64.b64decode(line["value"]["content"])
            self._send(json.dumps({"commitUrl": f"{hub.url}/{name}/commit/{COMMIT}", "commitOid": COMMIT}).encode(), "")

        def _answer(self) -> None:
            path, span = self.path.partition("?")[0], self.headers.get("Range", "")
            hub.asked.append((self.command, path, span))
            resolve = f"/{NAME}/resolve/{COMMIT}/"
            made = {f"/api/models/{each['organization']}/{each['name']}": each for each in reversed(hub.made)}
            if path in made and not hub.state:
                about = {"id": path.removeprefix("/api/models/"), "private": made[path].get("visibility") == "private"}
                self._send(json.dumps(about).encode(), "")
            elif not path.startswith((resolve, f"/api/models/{NAME}")):
                self._refuse(404, "RepoNotFound")
            elif refusal := hub.refusal(self.command, path):
                self._refuse(refusal[0], "", refusal[1])
            elif hub.state:
                self._refuse(403, hub.state)
            elif path in (f"/api/models/{NAME}", f"/api/models/{NAME}/revision/main"):
                self._send(json.dumps({"id": NAME, "sha": COMMIT}).encode(), "")
            elif path == f"/api/models/{NAME}/tree/{COMMIT}":
                tree = [
                    {"type": "file", "path": each.name, "size": each.stat().st_size, "oid": ""}
                    for each in hub.folder.iterdir()
                ]
                self._send(json.dumps(tree).encode(), "")
            elif path.startswith(resolve) and (hub.folder / path.removeprefix(resolve)).is_file():
                self._send((hub.folder / path.removeprefix(resolve)).read_bytes(), span)
            else:
                self._refuse(404, "RevisionNotFound" if path.startswith("/api/") else "EntryNotFound")

        def _refuse(self, status: int, code: str, message: str = "") -> None:
            self.send_response(status)
            if message:
                self.send_header("X-Error-Message", message)
            self.send_header("X-Error-Code", code)
            self.send_header("Content-Length", "0")
            self.end_headers()

        def _send(self, body: bytes, span: str) -> None:
            begin = int(span.removeprefix("bytes=").partition("-")[0]) if span else 0
            self.send_response(206 if span else 200)
            self.send_header("ETag", f'"{hashlib.sha256(body).hexdigest()}"')
            self.send_header("X-Repo-Commit", COMMIT)
            self.send_header("Content-Length", str(len(body) - begin))
            if span:
                self.send_header("Content-Range", f"bytes {begin}-{len(body) - 1}/{len(body)}")
            self.end_headers()
            if self.command == "HEAD":
                return
            if self.path.endswith(".safetensors"):
                hub.before_weights()
            if hub.cut_at and self.path.endswith(".safetensors"):
                self.wfile.write(body[begin : max(begin, hub.cut_at.pop(0))])
                self.close_connection = True
            else:
                self.wfile.write(body[begin:])

        def log_message(self, format: str, *args: object) -> None: ...

    return Handler


@contextmanager
def serving(folder: Path) -> Iterator[Hub]:
    hub = Hub(folder)
    server = ThreadingHTTPServer(("127.0.0.1", 0), _handler(hub))
    hub.url = f"http://127.0.0.1:{server.server_port}"
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    try:
        yield hub
    finally:
        server.shutdown()
        server.server_close()
        thread.join()
