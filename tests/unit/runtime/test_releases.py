"""Which side must update, and which newer release peers run."""

import pytest

from p2prl.records import WIRE_SCHEMAS
from p2prl.runtime import releases
from p2prl.runtime.releases import Outdated, newer, outdated


@pytest.mark.parametrize(
    ("theirs", "who"),
    [((4,), None), ((3, 4, 5), None), ((5, 6), Outdated.THIS), ((2, 3), Outdated.PEER), ((), Outdated.PEER)],
)
def test_releases_work_together_when_they_share_a_wire_schema(theirs: tuple[int, ...], who: Outdated | None) -> None:
    assert WIRE_SCHEMAS == (4,)
    assert outdated(theirs) is who


def test_the_newer_release_that_most_peers_run_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(releases, "__version__", "0.9.0")
    honest = ["p2prl 0.8.0", "p2prl 0.9.0", "p2prl 0.10.0", "p2prl 0.10.0"]
    assert newer(honest) == newer([*honest, "p2prl 99.0.0"]) == ("0.10.0", 2)
    assert newer(["p2prl 0.10.0", "p2prl 0.11.0"]) == ("0.11.0", 1)
    assert newer(honest[:2]) == newer([]) == ("", 0)


@pytest.mark.parametrize(
    "text",
    [
        "",
        "p2prl",
        "p2prl 1.0",
        "p2prl 1.0.0\n",
        "p2prl 1.0.0; rm -r ~",
        "p2prl \N{ARABIC-INDIC DIGIT ONE}.0.0",
        "p2prl 99999.0.0",
    ],
)
def test_text_that_is_no_release_is_ignored(text: str) -> None:
    assert newer([text]) == ("", 0)


def test_releases_are_ordered_by_number() -> None:
    assert releases.later_of("0.10.0", "0.3.0") == "0.10.0"
    assert releases.later_of("", "0.3.0") == "0.3.0"
