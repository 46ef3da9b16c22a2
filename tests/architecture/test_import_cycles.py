"""No module of p2prl needs itself, however the import is hidden: those inside functions count too."""

import ast
from collections.abc import Container
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

import pytest

from p2prl.environments.registry import SOURCES

PACKAGE = Path(__file__).parents[2] / "p2prl"


def import_graph(package: Path) -> dict[str, set[str]]:
    """Return for each module of a package which of its modules it imports, apart from those for type checkers."""
    files = {".".join(path.relative_to(package.parent).with_suffix("").parts): path for path in package.rglob("*.py")}
    modules = {name.removesuffix(".__init__"): path for name, path in files.items()}
    graph = {name: imports(ast.parse(path.read_text()), modules) for name, path in modules.items()}
    return {name: found & modules.keys() - {name} for name, found in graph.items()}


def imports(tree: ast.AST, modules: Container[str]) -> set[str]:
    found: set[str] = set()
    for node in ast.iter_child_nodes(tree):
        if isinstance(node, ast.If) and isinstance(node.test, ast.Name) and node.test.id == "TYPE_CHECKING":
            continue
        if isinstance(node, ast.Import):
            found |= {alias.name for alias in node.names}
        if isinstance(node, ast.ImportFrom) and node.module:
            names = {f"{node.module}.{alias.name}" for alias in node.names}
            found |= {name if name in modules else node.module for name in names}
        found |= imports(node, modules)
    return found


def test_no_module_imports_itself_through_others() -> None:
    graph = import_graph(PACKAGE)
    graph["p2prl.environments.registry"] |= set(SOURCES.values())  # imported by name
    assert graph["p2prl.environments.inspection"] and len(graph) > 100
    try:
        TopologicalSorter(graph).prepare()
    except CycleError as error:
        pytest.fail(f"these modules import each other: {' <- '.join(error.args[1])}")


def test_a_cycle_through_an_import_inside_a_function_is_found(tmp_path: Path) -> None:
    package = tmp_path / "circle"
    package.mkdir()
    (package / "__init__.py").touch()
    (package / "above.py").write_text("from circle import below\n")
    (package / "below.py").write_text("def late():\n    from circle.above import below\n")
    with pytest.raises(CycleError):
        TopologicalSorter(import_graph(package)).prepare()
    (package / "below.py").write_text("if TYPE_CHECKING:\n    from circle.above import below\n")
    TopologicalSorter(import_graph(package)).prepare()
