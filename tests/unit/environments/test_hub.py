"""The files and splits of data sets on the Hub, from lists of their files."""

import pytest

from p2prl.data.hub import choose_config, choose_splits, resolve_splits
from p2prl.errors import ConfigError


@pytest.mark.slow  # importing `datasets` takes seconds
@pytest.mark.parametrize(
    ("config", "train", "others"),
    [
        ({"data_dir": "data/en"}, "data/en/train.csv", "data/de/train.csv"),
        ({"data_files": "data/**/*.parquet"}, "data/a.parquet data/b/c.parquet", "d.parquet"),
        ({"data_files": "*.jsonl"}, "new.jsonl", "raw/old.jsonl"),
        ({}, "train.jsonl", "test.jsonl extra/stats.json config.json"),
        ({}, "train/data.arrow", "train/state.json"),
        ({}, "a.csv b.csv", "stats.json README.md"),
        ({"data_dir": "en", "data_files": [{"split": "train", "path": "./a.csv"}]}, "en/a.csv", "a.csv"),
    ],
)
def test_the_training_files_are_those_of_the_datasets_library(config, train, others):
    files = f"{train} {others}".split()
    chosen = choose_config("a/b", "", [config] if config else [], files)
    assert resolve_splits("a/b", chosen, files)["train"] == train.split()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("config", "message"),
    [({}, "@refs/convert/parquet"), ({"data_files": "../*.csv"}, "outside"), ({"data_files": "memory://a"}, "outside")],
)
def test_a_loading_script_and_files_elsewhere_are_refused(config, message):
    with pytest.raises(ConfigError, match=message):
        resolve_splits("a/b", config, ["b.py", "README.md"])


@pytest.mark.parametrize(
    ("splits", "wanted", "is_test", "roles"),
    [
        ("auxiliary_train train validation test", "", False, {"train": "train", "test": "test"}),
        ("train_sft train_gen test_sft test_gen", "train_sft", False, {"train_sft": "train", "test_sft": "test"}),
        ("math code chat", "math+code", False, {"math": "train", "code": "train"}),
        ("test", "test", False, {"test": "train"}),
        ("train validation", "", True, {"validation": "test"}),
    ],
)
def test_splits_are_chosen_by_their_names(splits, wanted, is_test, roles):
    assert choose_splits("hf:a/b:c", splits.split(), wanted, is_test) == roles


@pytest.mark.parametrize("splits", ["train_sft train_gen", "math code", "test"])
def test_an_unclear_split_must_be_named(splits):
    with pytest.raises(ConfigError, match=f"hf:a/b:c:{splits.split()[0]}"):
        choose_splits("hf:a/b:c", splits.split(), "", False)
