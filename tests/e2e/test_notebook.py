"""The example notebook runs in a real kernel, with a tiny model."""

import os
import subprocess
import sys
from pathlib import Path

import nbformat
import pytest
from nbclient import NotebookClient

import p2prl
from p2prl.runtime import fork_server
from tests import families, pythons
from tests.e2e.test_python_api import EXAMPLE, LOCAL

TINY = 'MODEL = "./tiny"; NUM_STEPS = 2; SETTINGS |= {"eval.prompts": 8, "eval.every": 2}'
# Colab had these releases in August 2026, according to github.com/googlecolab/backend-info.
COLAB = """
accelerate==1.14.0 click==8.4.2 datasets==4.0.0 grpcio==1.83.0 huggingface_hub==1.27.0 ipykernel==6.17.1
ipython==7.34.0 matplotlib==3.10.0 numpy==2.1.3 pandas==2.2.3 peft==0.20.0 protobuf==5.29.6 psutil==5.9.5
pyarrow==18.1.0 pydantic==2.13.4 rich==13.9.4 scipy==1.16.3 setuptools==75.2.0 torch==2.11.0 torchao==0.10.0
torchvision==0.26.0 tqdm==4.67.3 transformers==5.15.0
"""


def check_notebook(tmp_path, monkeypatch, kernel):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("IPYTHONDIR", str(tmp_path / "ipython"))
    for key, value in LOCAL.items():
        monkeypatch.setenv(f"P2PRL_{key.upper().replace('.', '__')}", str(value))
    families.write(families.FAMILIES["llama"], tmp_path / "tiny")
    notebook = nbformat.read(EXAMPLE.with_name("two_runs.ipynb"), as_version=4)
    notebook.cells[2].source += f"\n{TINY}"
    cells = NotebookClient(notebook, kernel_name=kernel).execute().cells
    outputs = [output for cell in cells for output in cell.get("outputs", ())]

    assert any("image/png" in output.get("data", {}) for output in outputs)
    runs = p2prl.runs("experiments")
    assert [(run.name, run.last_step) for run in runs] == [("bold", 2), ("careful", 2)]
    assert list(runs[0].settings) == ["learner.learning_rate"]
    better = max(runs, key=lambda run: run.best_score)
    assert (tmp_path / f"{better.name}-model" / "config.json").is_file()


@pytest.mark.slow
def test_the_notebook_trains_two_runs_plots_them_and_exports_the_better(tmp_path, monkeypatch):
    check_notebook(tmp_path, monkeypatch, "python3")


@pytest.mark.long
@pytest.mark.needs("python3.13")
@pytest.mark.timeout(3600)
def test_the_notebook_installs_p2prl_among_colabs_packages(tmp_path, monkeypatch):
    venv = tmp_path / "colab"
    python = venv / "bin/python"
    for name in ("PYTHONPATH", fork_server.SOCKET):  # Both would lead back to the packages of this environment.
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    monkeypatch.setenv("JUPYTER_PATH", str(venv / "share/jupyter"))
    monkeypatch.setenv("PATH", str(python.parent), prepend=os.pathsep)
    subprocess.run([pythons.find("3.13"), "-m", "venv", venv], check=True)
    subprocess.run([sys.executable, "-m", "uv", "pip", "install", "-q", "--python", python, *COLAB.split()], check=True)
    subprocess.run([python, "-m", "ipykernel", "install", "--sys-prefix", "--name", "colab"], check=True)
    (tmp_path / "p2prl").symlink_to(Path(p2prl.__file__).parents[1])
    check_notebook(tmp_path, monkeypatch, "colab")
    assert list(venv.glob("lib/*/site-packages/p2prl"))
    assert list(venv.glob("lib/*/site-packages/transformers-5.15.*"))
