"""README and docs name only commands, options and files that exist."""

import json
import re
import shlex
import tomllib
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from benchmarks.cli import bench
from p2prl import config
from p2prl.cli.main import group
from p2prl.errors import ConfigError
from p2prl.recipe.presets import HUB_OBJECTIVE
from p2prl.runtime.installer import EXTRAS
from tests.architecture import reference
from tests.architecture.surface import LIST

ROOT = Path(__file__).parents[2]
PAGES = [
    ROOT / "README.md",
    ROOT / "CONTRIBUTING.md",
    *sorted((ROOT / "benchmarks").rglob("*.md")),
    *sorted((ROOT / "docs").glob("*.md")),
]
COMMANDS = {"bin/p2prl": group, "bin/bench": bench}


def name_of(page: Path) -> str:
    return page.relative_to(ROOT).as_posix()


def commands(text: str) -> Iterator[list[str]]:
    """The words of each command of `bin/` in code blocks and between backquotes."""
    blocks = re.findall(r"^```\w*\n(.*?)^```", text, re.MULTILINE | re.DOTALL)
    inline = re.findall(r"`([^`]+)`", re.sub(r"^```\w*\n.*?^```", "", text, flags=re.MULTILINE | re.DOTALL))
    for line in [*"".join(blocks).splitlines(), *inline]:
        for part in line.split("&&"):
            if part.strip().startswith("bin/"):
                yield shlex.split(part, comments=True)


def check(words: list[str]) -> None:
    """Raises when there is no such command, subcommand, option or value; runs nothing."""
    program, *rest = words
    assert (ROOT / program).is_file(), program
    if program == "bin/p2prl" and rest[:1] == ["--install"]:
        assert set(",".join(rest[1:]).split(",")) <= {*EXTRAS, "", "EXTRA"}, rest
    elif program in COMMANDS:
        parse(COMMANDS[program], program, rest, None)


def parse(command: click.Command, name: str, words: list[str], parent: click.Context | None) -> None:
    try:
        ctx = command.make_context(name, list(words), parent=parent)
    except click.MissingParameter, click.exceptions.NoArgsIsHelpError, click.exceptions.Exit:
        return  # a command that is only named, or --help
    if isinstance(command, click.Group) and (left := [*ctx._protected_args, *ctx.args]):
        _, chosen, rest = command.resolve_command(ctx, left)
        assert chosen is not None
        parse(chosen, left[0], rest, ctx)


def check_settings(text: str) -> None:
    text = re.sub(r"bin/p2prl recipe .*", "", text)  # its --set takes keys of recipes
    config.load(ROOT / "no-config.toml", {}, re.findall(r"--set ([a-z]+\.[^\s`]+)", text))


@pytest.mark.parametrize("page", PAGES, ids=name_of)
def test_every_command_exists(page: Path) -> None:
    for words in commands(page.read_text()):
        if page.name == "extending.md" and words[0] == "bin/p2prl":
            continue  # they need the page's package: tests/unit/test_extending.py runs them
        try:
            check(words)
        except click.ClickException as error:
            pytest.fail(f"{shlex.join(words)}: {error.format_message()}")


@pytest.mark.parametrize("page", PAGES, ids=name_of)
def test_every_setting_exists(page: Path) -> None:
    check_settings(page.read_text())


def test_the_manual_names_every_route() -> None:
    rows = re.findall(r"^\| (?:GET|POST)[^|]*", (ROOT / "docs" / "http-api.md").read_text(), re.MULTILINE)
    named = {f"/api/v1/{name}" for name in re.findall(r"`([\w-]+)`", "".join(rows))}
    assert named == {route for route in json.loads(LIST.read_text())["routes"] if route.startswith("/api/")}


def test_the_pages_name_commands_of_each_program() -> None:
    found = [words[0] for page in PAGES for words in commands(page.read_text())]
    assert found.count("bin/p2prl") > 30 and found.count("bin/bench") >= 5


@pytest.mark.parametrize("page", PAGES, ids=name_of)
def test_every_link_leads_to_a_file(page: Path) -> None:
    links = re.findall(r"\]\((?!https?://)([^)#]+)", page.read_text())
    assert [link for link in links if not (page.parent / link).exists()] == []


@pytest.mark.parametrize("page", [*PAGES, ROOT / "CHANGELOG.md"], ids=name_of)
def test_every_anchor_leads_to_a_heading(page: Path) -> None:
    for name, anchor in re.findall(r"\]\((?!https?://)([^)#]*)#([^)]+)", page.read_text()):
        headings = re.findall(r"^#+ (.+)", (page.parent / (name or page.name)).read_text(), re.MULTILINE)
        assert anchor in [re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-") for heading in headings]


def test_code_and_recipes_cite_pages_that_exist() -> None:
    files = [*ROOT.glob("p2prl/**/*.py"), *ROOT.glob("configs/**/*.toml")]
    cited = {name for path in files for name in re.findall(r"\bdocs/([\w-]+\.md)", path.read_text())}
    assert cited and cited <= {page.name for page in PAGES}


def test_the_reference_is_current() -> None:
    assert reference.PAGE.read_text() == reference.render(), "run python -m tests.architecture.reference"
    assert reference.TRL_PAGE.read_text() == reference.render_trl_page()


def test_the_manual_shows_the_default_objective() -> None:
    block = (ROOT / "docs" / "learning.md").read_text().split("```")[1].removeprefix("toml")
    assert tomllib.loads(block)["objective"] == HUB_OBJECTIVE


@pytest.mark.parametrize(
    "text",
    [
        "`bin/p2prl demp`",
        "`bin/p2prl demo --kill-leader 5`",
        "`bin/p2prl env lits`",
        "`bin/p2prl run addition --role learn`",
        "`bin/p2prl --install vlm`",
        "`bin/bench nodes`",
        "`bin/tests`",
        "```\ngit clone X && bin/bench step --round 3  # some\n```",
    ],
)
def test_a_misspelt_command_is_found(text: str) -> None:
    (words,) = commands(text)
    with pytest.raises((click.ClickException, AssertionError)):
        check(words)


def test_a_misspelt_setting_is_found() -> None:
    with pytest.raises(ConfigError, match="ports"):
        check_settings("limit it with `--set swarm.up=2MB/s` and `--set swarm.ports=1`")
