"""Installed GPU kernels get only the tensors that they are made for."""

import subprocess
import sys

import pytest

from tests import families

KERNEL = """
def chunk_gated_delta_rule(*tensors):
    raise RuntimeError("the kernel was called")
"""
SCRIPT = """
import pathlib, torch
from transformers.integrations import hub_kernels
vars(hub_kernels).get("_PACKAGE_SUPPORTED_DEVICES", {}).clear()  # Newer releases would keep the kernel off this CPU.
from p2prl.models import kernels
from p2prl.trainer.model.fast_path_checks import load_for_training
module, notes = load_for_training("folder:model", pathlib.Path("cache"))
print("probed", notes)
kernels.has_tensor_cores = lambda _: True
with torch.autocast("cpu"):
    module(input_ids=torch.arange(5)[None])
"""


@pytest.mark.slow
def test_probes_run_without_a_kernel_that_a_gpu_uses(tmp_path):
    families.write(families.FAMILIES["qwen3_5_text"], tmp_path / "model")
    (tmp_path / "fla/ops").mkdir(parents=True)
    (tmp_path / "fla/ops/gated_delta_rule.py").write_text(KERNEL)
    (tmp_path / "fla/__init__.py").write_text("import fla.ops.gated_delta_rule")
    result = subprocess.run([sys.executable, "-c", SCRIPT], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert "probed []" in result.stdout, result.stderr
    assert "the kernel was called" in result.stderr
