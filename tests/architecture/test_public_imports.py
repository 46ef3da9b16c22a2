"""The names that plugins and scripts may import, each from its place."""

import importlib
import json
import subprocess
import sys

import pytest

PUBLIC = {
    "p2prl": "ConfigError Difference Evaluation Export NoDaemon Node P2prlError Status Successor __version__ attach "
    "make_recipe start",
    "p2prl.cli.main": "main",
    "p2prl.config": "NodeConfig load parse_rate parse_size",
    "p2prl.engines": "EngineKind Needs",
    "p2prl.environments.protocol": "Answered Conversing Environment HELD_OUT_FROM Replaying Source",
    "p2prl.errors": "ConfigError P2prlError",
    "p2prl.groups.prompt_assignment": "Numbers numbers_of prompt_index sampling_key",
    "p2prl.models.inverse_cdf": "interval sample uniform",
    "p2prl.models.load": "ModelFiles load_module prepare",
    "p2prl.models.state": "state_hash",
    "p2prl.objectives": "BUILT_IN Batch EssState OBJECTIVES Objective ess_ratio find_objective lr_multiplier objective",
    "p2prl.objectives.a3po": "a3po decoupled_ppo",
    "p2prl.objectives.batch": "Batch MAX_LOGPROB_SUM log_ratio token_ratio",
    "p2prl.objectives.ess": "EssState ess_ratio lr_multiplier",
    "p2prl.objectives.gepo": "gepo gepo_vcpo leaves_band log_weight",
    "p2prl.objectives.kl": "sampler_kl",
    "p2prl.objectives.objective": "Loss completion_mean completion_share objective require_one_of require_positive "
    "token_mean within_completion",
    "p2prl.objectives.ppo": "dapo dr_grpo grpo",
    "p2prl.objectives.registry": "BUILT_IN OBJECTIVES find_objective",
    "p2prl.objectives.sequence": "gspo mis reinforce tis vespo",
    "p2prl.objectives.trust_region": "cispo dppo m2po minpro r2vpo",
    "p2prl.objectives.vcpo": "min_variance_advantage vcpo",
    "p2prl.pipes": "BlockingPipe PipeClosed",
    "p2prl.planning.engine": "Machine Model Plan Wish after_kill decide",
    "p2prl.recipe": "EnvironmentSection EvalSection LearnerSection LoraSection MAX_RECIPE_BYTES MIXTURE MixMember "
    "ModelSection ObjectiveSection Recipe SCHEMA SamplingSection available data_folders explain find "
    "load parse shipped title_of with_schema",
    "p2prl.records": "Completion DeltaBase Group Sampling Segment StepInput StepReport Version WIRE_SCHEMAS",
    "p2prl.rollout.engine": "Drawn Engine Stamps check_request make_completion nothing_between",
    "p2prl.rollout.messages": "Asleep Beat Failed Generate Generated Load Loaded Outdated Planned Ready Reply Request "
    "Setup Sleep Stop",
    "p2prl.rollout.module_weights": "ModuleWeights",
}


@pytest.mark.parametrize("module", PUBLIC)
def test_released_names_can_be_imported(module):
    found = importlib.import_module(module)
    assert [name for name in PUBLIC[module].split() if not hasattr(found, name)] == []


def test_an_engine_can_read_every_released_field_of_its_setup():
    from p2prl.rollout.messages import Setup

    fields = "source models_cache stop_ids pad_id threads engine lora device dtype group_size max_new_tokens stop"
    fields += " sleeps max_batch_tokens max_bytes splits dictated precisions"
    assert set(fields.split()) <= set(Setup.__struct_fields__)


def test_bench_forwards_to_the_checkout():
    done = subprocess.run(
        [sys.executable, "-m", "p2prl", "bench", "--help"], capture_output=True, text=True, check=True
    )
    assert "replay" in done.stdout


def test_the_package_runs_as_a_module():
    done = subprocess.run([sys.executable, "-m", "p2prl", "version", "--json"], capture_output=True, check=True)
    assert json.loads(done.stdout)["p2prl"] == importlib.import_module("p2prl").__version__
