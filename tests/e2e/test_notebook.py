"""The example notebook runs in a real kernel, with a tiny model."""

import nbformat
import pytest
from nbclient import NotebookClient

import p2prl
from tests import families
from tests.e2e.test_python_api import EXAMPLE, LOCAL

TINY = 'MODEL = "./tiny"; NUM_STEPS = 2; SETTINGS |= {"eval.prompts": 8, "eval.every": 2}'


@pytest.mark.slow
def test_the_notebook_trains_two_runs_plots_them_and_exports_the_better(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("IPYTHONDIR", str(tmp_path / "ipython"))
    for key, value in LOCAL.items():
        monkeypatch.setenv(f"P2PRL_{key.upper().replace('.', '__')}", str(value))
    families.write(families.FAMILIES["llama"], tmp_path / "tiny")
    notebook = nbformat.read(EXAMPLE.with_name("two_runs.ipynb"), as_version=4)
    notebook.cells[2].source += f"\n{TINY}"
    cells = NotebookClient(notebook, kernel_name="python3").execute().cells
    outputs = [output for cell in cells for output in cell.get("outputs", ())]

    assert any("image/png" in output.get("data", {}) for output in outputs)
    runs = p2prl.runs("experiments")
    assert [(run.name, run.last_step) for run in runs] == [("bold", 2), ("careful", 2)]
    assert list(runs[0].settings) == ["learner.learning_rate"]
    better = max(runs, key=lambda run: run.best_score)
    assert (tmp_path / f"{better.name}-model" / "config.json").is_file()
