"""Layout rules that the layer contract does not cover: docstrings, and one home for hivemind and multiaddr."""

import re
from pathlib import Path

PACKAGE = Path(__file__).parents[2] / "p2prl"
MODULES = sorted(PACKAGE.rglob("*.py"))


def test_every_module_says_what_it_is_for() -> None:
    assert [module for module in MODULES if not module.read_text().lstrip("r").startswith('"""')] == []


def test_only_the_libp2p_package_imports_hivemind() -> None:
    """And the benchmark's reference, which is hivemind without anything of ours."""
    outside = [module.name for module in MODULES if "libp2p" not in module.parts and _imports(module, "hivemind")]
    assert outside == []


def test_only_addresses_imports_multiaddr() -> None:
    assert [module.name for module in MODULES if _imports(module, "multiaddr")] == ["addresses.py"]


def test_no_module_needs_the_virtual_time_loop_of_the_tests() -> None:
    assert [module for module in MODULES if _imports(module, "tests")] == []


def test_only_the_command_line_imports_click() -> None:
    assert [module for module in MODULES if "cli" not in module.parts and _imports(module, "click")] == []


def test_nothing_is_named_like_a_bin() -> None:
    assert not {"utils", "common", "helpers", "manager", "base", "misc"} & {module.stem for module in MODULES}


def test_only_its_owner_writes_a_kind_of_state() -> None:
    assignment = re.compile(
        r"^\s*[\w.]*?\b_?(peers|leadership|groups|versions|trust|lineage)\.\w+ [-+|]?= .*", re.MULTILINE
    )
    assert [found[0].strip() for module in MODULES for found in assignment.finditer(module.read_text())] == []


def _imports(module: Path, package: str) -> bool:
    return bool(re.search(rf"^\s*(import|from) {package}\b", module.read_text(), re.MULTILINE))
