import subprocess
import sys
from pathlib import Path

import pytest

from p2prl.environments import registry
from p2prl.environments.registry import entries, load_environment
from p2prl.errors import ConfigError
from p2prl.runtime.text import nearest


def test_addition_by_name() -> None:
    environment = load_environment("addition", {"digits": 3})
    assert environment.name == "addition"
    assert environment.version.startswith("p2prl==")
    assert len(environment.prompt(5)) == 8


@pytest.mark.parametrize(
    ("name", "params", "message"),
    [
        ("additon", {}, "no environment 'additon'; did you mean 'addition'"),
        ("", {}, "no environment ''"),
        ("reasoning_gym", {}, "did you mean 'reasoning_gym:NAME'"),
        ("reasoning_gym:", {}, "did you mean 'reasoning_gym:NAME'"),
        ("addition", {"digit": 2}, "no parameter 'digit'; did you mean 'digits'"),
        ("addition", {"version": "x"}, "no parameter 'version'"),
        ("addition", {"digits": 2.0}, "digits = 2.0 is not a whole number from 1 to 8"),
    ],
)
def test_unknown_names_get_the_nearest_known_one(name: str, params: dict, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        load_environment(name, params)


def test_every_data_set_of_reasoning_gym_is_listed() -> None:
    names = [entry.name for entry in entries()]
    assert sum(name.startswith("reasoning_gym:") for name in names) == 106
    assert names[0] == "builtin:addition"
    assert len(set(names)) == len(names)


def test_a_new_source_is_a_module_and_a_line(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "p2prl_new_source.py").write_text(
        "from p2prl.environments.sources.addition import Addition\n"
        "def entries(folders): return [('sums', 'new==1', 'about')]\n"
        "def parameters(name, params): return {'size': 2}\n"
        "def load(name, params, folders): return Addition(f'new=={name}', digits=params['size'])\n"
    )
    monkeypatch.syspath_prepend(str(tmp_path))
    monkeypatch.setitem(registry.SOURCES, "new", "p2prl_new_source")
    assert registry.Entry("new:sums", "new==1", "about") in entries()
    assert registry.parameters("new:sums", {}) == ("size = 2",)
    assert load_environment("sums", {"size": 3}).version == "new==sums"


def test_something_is_always_nearest() -> None:
    assert nearest("zzz", ["one", "two"]) in ("one", "two")


def test_a_process_for_addition_loads_nothing_heavy() -> None:
    code = """
import sys
from p2prl.environments import inspection, process, registry
registry.load_environment("addition", {})
raise SystemExit(bool({"torch", "transformers", "reasoning_gym", "pydantic"} & sys.modules.keys()))
"""
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0
