"""The commands and scripts in the last release's README and manual, which tests/e2e/test_released_programs.py runs.

    python -m tests.releases.programs RELEASE [COMMIT]    freezes them in place of the earlier ones

`commands` are the lines of code blocks, `mentions` the commands within sentences, and `files` the blocks of Python and TOML.
"""

import re
import subprocess
import sys
import tomllib
from pathlib import Path

import tomlkit

FOLDER = Path(__file__).parent
BLOCK = re.compile(r"^ *```(\w*)\n(.*?)^ *```", re.MULTILINE | re.DOTALL)
COMMAND = re.compile(r"(\.venv/)?bin/\w|(p2prl|python3?|pipx?|uv|git|docker|curl|echo|rm|ollama) ")
MENTION = re.compile(r"`(?:bin/)?(p2prl [^`\[]+)`")  # with a bracket, it is a synopsis
SUFFIXES = {"python": "py", "toml": "toml"}


def frozen(kind: str) -> list:
    """Return the `commands` or `mentions`, or the names and texts of the `files`."""
    (path,) = FOLDER.glob("programs-*.toml")
    table = tomllib.loads(path.read_text())[kind]
    return list(table.items() if kind == "files" else table)


def freeze(release: str, commit: str = "HEAD") -> None:
    commands = []
    mentions = []
    files = {}
    for page in re.findall(r".+\.md", _git("ls-tree", "-r", "--name-only", commit, "README.md", "docs")):
        text = _git("show", f"{commit}:{page}")
        mentions += ["bin/" + mention for mention in MENTION.findall(text)]
        for number, (language, block) in enumerate(BLOCK.findall(text), 1):
            if language in SUFFIXES:
                files[block] = f"{Path(page).stem}-{number}.{SUFFIXES[language]}"
            else:
                lines = re.sub(r"\\\n| +# .*", "", block).replace("&&", "\n").splitlines()
                commands += filter(COMMAND.match, map(str.strip, lines))
    document = {}
    for kind, lines in (("commands", commands), ("mentions", mentions)):
        document[kind] = tomlkit.item(list(dict.fromkeys(" ".join(line.split()) for line in lines))).multiline(True)
    document["files"] = {name: tomlkit.string(text, literal=True, multiline=True) for text, name in files.items()}
    for earlier in FOLDER.glob("programs-*.toml"):
        earlier.unlink()
    (FOLDER / f"programs-{release}.toml").write_text(tomlkit.dumps(document))


def _git(*words: str) -> str:
    return subprocess.check_output(["git", *words], cwd=FOLDER.parents[1], text=True)


if __name__ == "__main__":
    freeze(*sys.argv[1:])
