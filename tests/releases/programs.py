"""The commands and scripts in each release's README and manual, which tests/e2e/test_released_programs.py runs.

    python -m tests.releases.programs RELEASE [COMMIT]    freezes those that no earlier release showed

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
    """Return all releases' `commands` or `mentions`, or the names and texts of their `files`."""
    tables = [tomllib.loads(path.read_text())[kind] for path in sorted(FOLDER.glob("programs-*.toml"))]
    return [entry for table in tables for entry in (table.items() if kind == "files" else table)]


def freeze(release: str, commit: str = "HEAD") -> None:
    target = FOLDER / f"programs-{release}.toml"
    target.unlink(missing_ok=True)
    commands = []
    mentions = []
    files = {}
    for page in re.findall(r".+\.md", _git("ls-tree", "-r", "--name-only", commit, "README.md", "docs")):
        text = _git("show", f"{commit}:{page}")
        mentions += ["bin/" + mention for mention in MENTION.findall(text)]
        for number, (language, block) in enumerate(BLOCK.findall(text), 1):
            if language in SUFFIXES:
                files[block] = f"{release}/{Path(page).stem}-{number}.{SUFFIXES[language]}"
            else:
                lines = re.sub(r"\\\n| +# .*", "", block).replace("&&", "\n").splitlines()
                commands += filter(COMMAND.match, map(str.strip, lines))
    document = {}
    known = {text for _, text in frozen("files")}
    for kind, lines in (("commands", commands), ("mentions", mentions)):
        known.update(frozen(kind))
        new = [line for line in dict.fromkeys(" ".join(line.split()) for line in lines) if line not in known]
        document[kind] = tomlkit.item(new).multiline(True)
        known.update(new)
    document["files"] = {
        name: tomlkit.string(text, literal=True, multiline=True) for text, name in files.items() if text not in known
    }
    target.write_text(tomlkit.dumps(document))


def _git(*words: str) -> str:
    return subprocess.check_output(["git", *words], cwd=FOLDER.parents[1], text=True)


if __name__ == "__main__":
    freeze(*sys.argv[1:])
