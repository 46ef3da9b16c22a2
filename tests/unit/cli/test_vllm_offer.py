"""A first run offers vLLM where it would be used, and installs it only on a yes."""

import pytest

from p2prl.cli.node import vllm_offer
from p2prl.config import NodeConfig
from p2prl.recipe import find
from p2prl.runtime.paths import Home
from tests.pretended_cards import RTX_3060, Card, pretend_cards
from tests.unit.trainer.test_memory_plan import SMOLLM2


@pytest.mark.parametrize(
    ("cards", "is_first", "typed", "is_named", "actions"),
    [
        ([RTX_3060], True, "y\n", True, ["vllm", "restart"]),
        ([RTX_3060], True, "\n", True, []),
        ([RTX_3060], True, None, True, []),
        ([RTX_3060], False, "y\n", False, []),
        ([Card("too small for vLLM", (8, 6), 25 * 10**8)], True, "y\n", False, []),
        ([], True, "y\n", False, []),
    ],
)
def test_the_offer(tmp_path, monkeypatch, capsys, cards, is_first, typed, is_named, actions):
    done = []
    home = Home.locate(tmp_path)
    home.create()
    if not is_first:
        home.last_recipe.touch()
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
