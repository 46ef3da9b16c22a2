"""Models, data and exports work with the oldest Hugging Face libraries that pyproject.toml allows."""

import subprocess
import sys
import sysconfig
import tomllib
import venv
from pathlib import Path

import pytest
from packaging.requirements import Requirement

ROOT = Path(__file__).parents[2]
LIBRARIES = ("transformers", "huggingface_hub", "peft", "datasets")
TESTS = (
    "tests/unit/models",
    "tests/unit/test_model_families.py",
    "tests/unit/environments/test_hub.py",
    "tests/unit/node/test_hub_download.py",
)
LEFT_OUT = (
    # The table holds the activations that the newest transformers saves.
    "test_counts.py::test_the_tables_shapes_are_current",
    # The oldest huggingface_hub keeps no listing of a model's files, and does not repeat the request for one.
    "test_hub.py::test_a_cached_model_is_prepared_offline[hf]",
    "test_hub.py::test_a_cache_that_lacks_a_hashed_file_is_refused_offline[True]",
    "test_hub.py::test_every_request_outlasts_a_rate_limit",
)


def lowest_environment(folder):
    """Return a Python that has those releases, and all other packages from this environment."""
    declared = map(Requirement, tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"])
    bounds = ((each.name, bound) for each in declared if each.name in LIBRARIES for bound in each.specifier)
    pins = [f"{name}=={bound.version}" for name, bound in bounds if bound.operator == ">="]
    assert len(pins) == len(LIBRARIES)
    venv.create(folder, symlinks=True)
    packages = Path(sysconfig.get_path("purelib"))
    (folder / packages.relative_to(sys.prefix) / "outer.pth").write_text(f"{ROOT}\n{packages}\n")
    python = folder / "bin" / "python"
    subprocess.run([python, "-m", "pip", "install", "-q", "--no-compile", "--no-warn-conflicts", *pins], check=True)
    return python


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_the_tests_pass_with_the_lowest_releases(tmp_path):
    command = [lowest_environment(tmp_path / "venv"), "-m", "pytest", "-q", "-m", "", "--basetemp", tmp_path / "tests"]
    command += [f"--deselect=tests/unit/models/{test}" for test in LEFT_OUT]
    subprocess.run([*command, *TESTS], cwd=ROOT, check=True)
