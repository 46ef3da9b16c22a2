"""Only `p2prl/recipe/revisions.py` knows what the number of a recipe's revision means."""

import ast
import re
from pathlib import Path

import pytest

from p2prl.recipe.revisions import DEFAULTS, REVISION, RULES

PACKAGE = Path(__file__).parents[2] / "p2prl"
# Graders and tools have revisions of their own, which a recipe names in `params` and in [tools].
OWN_NUMBERS = ("environments/graders/", "environments/sources/", "models/chat/tool_format.py", "recipe/needs.py")
OWN_KEYS = re.compile(r"params|tools|rules\.revision|member\(")


def comparisons(source: str) -> list[str]:
    """Return the comparisons of a recipe's revision with a number."""
    found = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Compare):
            sides = [ast.unparse(side) for side in (node.left, *node.comparators)]
            has_number = any(
                re.fullmatch(r"[\d\s,(){}\[\]]*\d[,)}\]]*|range\(.*|[\w.]*REVISION", side) for side in sides
            )
            if has_number and any("revision" in side and not OWN_KEYS.search(side) for side in sides):
                found.append(ast.unparse(node))
    return found


def test_no_module_compares_a_recipes_revision_with_a_number() -> None:
    sources = {str(path.relative_to(PACKAGE)): path.read_text() for path in PACKAGE.rglob("*.py")}
    sources = {name: text for name, text in sources.items() if "revision" in text and not name.startswith(OWN_NUMBERS)}
    sources["recipe/sections.py"] = re.sub(r"(?s)class ToolsSection.*?(?=\nclass )", "", sources["recipe/sections.py"])
    assert [f"{name}: {each}" for name, text in sources.items() for each in comparisons(text)] == []
    assert "recipe.revision" not in (PACKAGE / "recipe/needs.py").read_text()


@pytest.mark.parametrize(
    "line",
    ["recipe.revision >= 4", "1 < revision", "settings.get('revision') in (1, 2)", "run.revision == recipes.REVISION"],
)
def test_such_a_comparison_is_found(line: str) -> None:
    assert comparisons(line) == [line]


def test_each_revision_has_a_row_in_both_tables() -> None:
    assert [*RULES] == [*DEFAULTS] == [*range(1, REVISION + 1)]
