"""Advice can't be poisoned: the tree never tells anybody to install `p2prl` from PyPI, where the name is free."""

import ast
import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
FOLDERS = ("p2prl", "bin", "configs", "docs", "tests", ".ci", ".github")
TEXTS = {".py", ".md", ".toml", ".txt", ".js", ".html", ".yml", ".json", ""}
FROM_PYPI = re.compile(r"pip3? +(?:install|download)[^\n]*?[ '\"]p2prl\b(?![/.-])|\bp2prl\[[a-z]")
BARE_IN_COMMAND = re.compile(
    r"(?:(?:p2prl|command\}) (?:run|plan|export|(?:recipe|swarm|swarms) [a-z]+)|(?<!\w)--(?:recipe|join|from|home)) "
    r"\{([\w.\[\]]*(?:\.name|_name|path|folder|address))\}"
)
FOR_NEWCOMERS = {"swarm_page.py", "swarm_page.html", "invite.js"}  # These have their readers make a checkout first.
PRINTERS = {"render.py", "options.py", "logs.py", "main.py"}


def test_nothing_says_to_install_p2prl_from_pypi() -> None:
    files = [ROOT / "README.md", ROOT / "pyproject.toml"]
    files += [path for folder in FOLDERS for path in (ROOT / folder).rglob("*") if path.suffix in TEXTS]
    texts = {path: path.read_text("utf-8") for path in files if path.is_file() and path != Path(__file__)}
    assert len(texts) > 300
    assert [str(path) for path, text in texts.items() if FROM_PYPI.search(text)] == []


def test_the_search_finds_what_it_should() -> None:
    for text in ("pip install p2prl", "pip install 'p2prl[vllm]'", "pip install -U p2prl==1", "needs p2prl[data]"):
        assert FROM_PYPI.search(text), text
    for text in ("pip install .", "pip install p2prl-0.1.0-py3-none-any.whl", "pip install ./p2prl"):
        assert not FROM_PYPI.search(text), text


def test_no_message_names_the_script_of_a_checkout() -> None:
    """An installed package has no such file. `program.as_typed` puts it in where the user typed it."""
    files = [path for path in (ROOT / "p2prl").rglob("*") if path.suffix in TEXTS and path.is_file()]
    files = [path for path in files if path.name not in FOR_NEWCOMERS]
    assert [path.name for path in files if "bin/p2prl" in path.read_text("utf-8")] == ["program.py"]


def test_commands_print_through_render_echo() -> None:
    """`echo` escapes control characters, which a peer or a recipe may have sent."""
    found = {path.name for path in (ROOT / "p2prl" / "cli").rglob("*.py") if "click.echo(" in path.read_text()}
    assert found <= PRINTERS, "use p2prl.cli.render.echo"


def unquoted_in_commands(source: str) -> list[str]:
    """Return the names and paths that f-strings put bare after a command or an option."""
    found = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.JoinedStr):
            parts = (
                f"{{{ast.unparse(part.value)}}}" if isinstance(part, ast.FormattedValue) else ast.literal_eval(part)
                for part in node.values
            )
            found += BARE_IN_COMMAND.findall("".join(parts))
    return found


def test_names_and_paths_in_commands_are_quoted() -> None:
    """A recipe's name comes from a stranger, and a path may have spaces."""
    assert unquoted_in_commands('f"{home.command} plan {recipe.name}"') == ["recipe.name"]
    assert unquoted_in_commands('f"p2prl run {shlex.quote(recipe.name)}"') == []
    found = {str(path): unquoted_in_commands(path.read_text("utf-8")) for path in (ROOT / "p2prl").rglob("*.py")}
    assert {name: bare for name, bare in found.items() if bare} == {}
