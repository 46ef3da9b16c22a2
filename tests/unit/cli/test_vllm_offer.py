"""A first run offers vLLM where it would be used, and installs it only on a yes."""

import pytest

from p2prl.cli.node import vllm_offer
from p2prl.config import NodeConfig
from p2prl.recipe import find
from p2prl.runtime.paths import Home
from tests.pretended_cards import RTX_3060, Card, pretend_cards
from tests.unit.cli.test_own_data import p2prl
from tests.unit.trainer.test_memory_plan import SMOLLM2


@pytest.mark.parametrize(
    ("cards", "typed", "is_named", "actions"),
    [
        ([RTX_3060], "y\n", True, ["vllm", "restart"]),
        ([RTX_3060], "\n", True, []),
        ([RTX_3060], None, True, []),
        ([Card("too small for vLLM", (8, 6), 25 * 10**8)], "y\n", False, []),
        ([], "y\n", False, []),
    ],
)
def test_the_offer(tmp_path, monkeypatch, capsys, cards, typed, is_named, actions):
    done = []
    home = Home.locate(tmp_path)
    home.create()
    pretend_cards(monkeypatch, *cards)
    monkeypatch.setattr("p2prl.models.shape.find_shape", lambda *_: SMOLLM2)
    monkeypatch.setattr("p2prl.engines.installed", lambda: frozenset({"transformers"}))
    monkeypatch.setattr(vllm_offer, "is_interactive", lambda: typed is not None)
    monkeypatch.setattr("subprocess.call", lambda command: done.append(command[-1]))
    monkeypatch.setattr("os.execv", lambda *_: done.append("restart"))
    (tmp_path / "keys").write_text(typed or "y\n")
    with (tmp_path / "keys").open() as keys:
        monkeypatch.setattr("sys.stdin", keys)
        vllm_offer.offer_vllm(find("smollm2-chain-sum")[0], home, NodeConfig(), may_ask=True)
    assert ("--install vllm" in capsys.readouterr().err) == is_named
    assert done == actions


def test_only_the_first_run_makes_the_offer(tmp_path, monkeypatch):
    monkeypatch.setattr(vllm_offer, "_would_use_vllm", lambda *_: True)
    monkeypatch.setattr("p2prl.cli.node.run._Runner.run", lambda *_: None)
    monkeypatch.setattr("p2prl.runtime.heap.use_one_heap", lambda: None)
    assert ["--install vllm" in p2prl(tmp_path, "run", "addition").output for _ in range(2)] == [True, False]
