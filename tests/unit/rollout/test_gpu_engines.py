"""Which engines a machine with several GPUs has. How they work together: see `test_engines`."""

from pathlib import Path

from p2prl.config import NodeConfig, RolloutSection
from p2prl.rollout.engine_client import GpuEngines, engine_child, engine_children
from p2prl.runtime.accelerator import VISIBLE
from p2prl.runtime.children import Child
from tests.pretended_cards import RTX_4090, pretend_cards


def test_their_plans_are_told_once_and_what_memory_ran_out_always() -> None:
    children = [engine_child(1, None) for _ in range(2)]
    engines, heard = GpuEngines(children), []
    engines.on_notice = heard.append
    for notice in ("first", "second"):
        for number, child in enumerate(children):
            child.on_notice((notice, number))
    assert heard == [("first", 0), ("second", 0), ("second", 1)]


def names(children: list[Child]) -> list[str]:
    return [child._environ.get(VISIBLE, "all") for child in children]


def test_each_gpu_has_an_engine_or_each_few_where_one_is_too_small(tmp_path: Path, monkeypatch) -> None:
    pretend_cards(monkeypatch, *[RTX_4090] * 4)
    every = NodeConfig(rollout=RolloutSection(gpus="all"))
    assert names(engine_children(NodeConfig(), None)) == ["all"]
    assert names(engine_children(every, None)) == ["0", "1", "2", "3"]
    assert names(engine_children(every, None, gpus_each=2)) == ["0,1", "2,3"]
    pretend_cards(monkeypatch, RTX_4090, RTX_4090, visible="1,3")
    assert names(engine_children(every, None)) == ["1", "3"]
