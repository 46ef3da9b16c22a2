"""Log lines hold no control characters, look alike for all loggers, and repeats about peers are folded."""

import io
import json
import logging
import os
from contextlib import closing
from pathlib import Path

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2prl.telemetry import logs
from p2prl.telemetry.events import EventBuffer
from p2prl.telemetry.logs import FOLD_S, Folds, LogLine, Logs, line_of, text_of
from tests.factories import identity


def test_a_line_reads_event_first_then_values() -> None:
    out = io.StringIO()
    with closing(Logs(stream=out)):
        logs.get("rollout").info("group done", task="addition", reward=0.625, note="two words")
    stamp, text = out.getvalue().split(" ", 1)
    assert len(stamp) == 12 and text == "info  rollout   group done  task=addition reward=0.625 note='two words'\n"


@pytest.mark.slow
@given(st.text(), st.text())
def test_no_control_character_gets_through(event: str, value: str) -> None:
    record = logging.LogRecord("hivemind", logging.INFO, "", 0, {"event": event, "value": value}, None, None)
    assert text_of(line_of(record)).isprintable()
    plain = logging.LogRecord("hivemind.p2p", logging.INFO, "", 0, "%s", (event,), None)
    assert text_of(line_of(plain)).isprintable()


def test_a_library_whose_format_does_not_fit_is_still_logged() -> None:
    record = logging.LogRecord("hivemind", logging.WARNING, "", 0, "%d peers", ("many",), None)
    assert line_of(record).event == "%d peers"


def test_libraries_are_levelled_down_and_in_the_same_format() -> None:
    out = io.StringIO()
    with closing(Logs(stream=out)):
        logging.getLogger("hivemind.dht").info("chatter")
        logging.getLogger("hivemind.dht").warning("bad %s", "news")
        logging.getLogger("something").info("more chatter")
    assert [line.split(" ", 1)[1] for line in out.getvalue().splitlines()] == ["warn  hivemind.dht bad news"]


def test_the_file_is_one_json_object_a_line_with_the_traceback(tmp_path: Path) -> None:
    file, out = tmp_path / "logs/p2prl.jsonl", io.StringIO()
    with closing(Logs(stream=out, file=file)):
        try:
            raise ValueError("boom\x1b[31m")
        except ValueError:
            logs.get("train").exception("step failed", step=3)
    (entry,) = [json.loads(line) for line in file.read_text().splitlines()]
    assert (entry["level"], entry["loop"], entry["event"], entry["step"]) == ("error", "train", "step failed", 3)
    assert "Traceback" in entry["exc"] and "\x1b" not in entry["exc"]
    assert out.getvalue().count("\n") == 1 and "exc=ValueError: boom" in out.getvalue()


def test_the_journal_gets_a_priority_instead_of_the_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with (tmp_path / "journal").open("w") as out:
        found = os.fstat(out.fileno())
        monkeypatch.setenv("JOURNAL_STREAM", f"{found.st_dev}:{found.st_ino}")
        with closing(Logs(stream=out)):
            logs.get("web").warning("slow")
    assert (tmp_path / "journal").read_text() == "<4>warn  web       slow\n"


async def test_the_ring_and_the_tail_get_the_lines() -> None:
    ring = EventBuffer()
    with closing(Logs(stream=io.StringIO(), ring=ring)) as made:
        logs.get("web").info("one")
        logs.get("train").error("two")
        assert [line.event for line in made.tail()] == ["one", "two"]
        assert [line.event for line in made.tail("warning")] == ["two"]
        assert [line.event for line in made.tail(component="web", since_s=60)] == ["one"]
        assert [line.event for line in made.tail(limit=1)] == ["two"]
    ring.close()
    assert [msgspec.json.decode(event.data, type=LogLine).event async for event in ring.subscribe(0)] == ["one", "two"]


def test_the_level_holds_for_our_loops_and_logging_is_restored_at_the_end() -> None:
    before = logging.getLogger().handlers[:]
    out = io.StringIO()
    with closing(Logs("debug", stream=out)):
        logs.get("train").debug("shown")
    logs.get("train").error("hidden")
    assert "shown" in out.getvalue() and "hidden" not in out.getvalue()
    assert logging.getLogger().handlers == before


def line(event: str, number: int) -> LogLine:
    return LogLine(component="receive", level="warning", event=event, values={"peer": "x", "n": number})


@given(st.lists(st.tuples(st.sampled_from("ab"), st.floats(0, 40)), max_size=60))
def test_folding_loses_no_count(arrivals: list[tuple[str, float]]) -> None:
    folds = Folds()
    now, shown = 0.0, []
    for number, (event, pause_s) in enumerate(arrivals):
        now += pause_s
        shown += folds.add(line(event, number), now)
    told = folds.expire(now + 2 * FOLD_S)
    repeats = [str(each.values["repeated"]) for each in shown + told if "repeated" in each.values]
    first = [each for each in shown if "repeated" not in each.values]
    assert len(first) + sum(int(text[1:].split()[0]) for text in repeats) == len(arrivals)


def test_a_thousand_complaints_about_a_peer_are_two_lines() -> None:
    out = io.StringIO()
    with closing(Logs(stream=out)):
        for number in range(1000):
            logs.get("receive").warning("refused", peer=f"peer {number}")
    assert len(out.getvalue().splitlines()) == 2 and "x999 in" in out.getvalue()


def test_a_closed_terminal_does_not_stop_the_node() -> None:
    out = io.StringIO()
    with closing(Logs(stream=out)) as made:
        out.close()
        logs.get("web").info("still here")
        assert made.tail()[-1].event == "still here"


def test_a_terminal_gets_sentences_with_names_and_the_file_keeps_its_fields(tmp_path):
    class Terminal(io.StringIO):
        def isatty(self):
            return True

    peer = identity(1).peer_id
    with closing(Logs(stream=(screen := Terminal()), file=tmp_path / "log")) as opened:
        opened.name_of = {peer: "amber-fox\x1b[2J"}.__getitem__
        logs.get("peers").warning("a peer is slow", peer=peer, code="slow", fix="wait")
    assert f"warning: a peer is slow (peer amber-fox\\x1b[2J-{peer[-8:]}). What to do: wait" in screen.getvalue()
    assert peer in (tmp_path / "log").read_text() and '"code"' in (tmp_path / "log").read_text()
