"""Text for terminals: peers can't smuggle in control characters; sizes, times, columns."""

from datetime import UTC, datetime

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2prl.cli.main import COMMANDS
from p2prl.cli.render import fold, format_duration, peers_text, sanitise, size, status_text, table
from p2prl.runtime import program
from p2prl.runtime.program import as_typed
from p2prl.step_records import LearnerRow
from p2prl.telemetry.status import GivenStatus, HealthItem, NodeStatus, PeerRow, StateStatus, Status, TrainingStatus

WORDS = st.text(max_size=30)


@settings(max_examples=50, deadline=None)
@given(WORDS, WORDS, WORDS)
def test_no_control_character_reaches_the_terminal(name: str, role: str, message: str) -> None:
    text = peers_text([PeerRow(name=name, role=role, version=message)])
    text += status_text(
        Status(node=NodeStatus(name=name), health=(HealthItem(message=message, fix=role),)), datetime.now(UTC)
    )
    assert text.replace("\n", "").isprintable()


def test_the_status_says_what_a_version_weighs_and_who_computed_it() -> None:
    rows = {"a": LearnerRow(24, 0.75, 1440, 8, 1), "leads alone": LearnerRow(8, 0.25)}
    text = status_text(Status(training=TrainingStatus(last={"delta_bytes": 2.4e6}, learners=rows)), datetime.now(UTC))
    assert ", a change of 2.4 MB\n" in text and "a change of" not in status_text(Status(), datetime.now(UTC))
    assert text.endswith("learner   a: 75% of the groups, 1440 tokens/s, 1 of 8 partial gradients checked")


def test_columns_line_up() -> None:
    assert table(("A", "LONG"), [("wide cell", 1)], right=(1,)) == "A          LONG\nwide cell     1"


def test_long_cells_are_cut() -> None:
    assert len(sanitise("x" * 1000)) == 64


@pytest.mark.parametrize(("seconds", "text"), [
    (0.023, "23 ms"), (8, "8 s"), (723, "12m 3s"), (11520, "3h 12m"), (187200, "2d 4h"),
])  # fmt: skip
def test_spans(seconds: float, text: str) -> None:
    assert format_duration(seconds) == text


@pytest.mark.parametrize(
    ("num_bytes", "text"), [(0, "0 B"), (999, "999 B"), (1200, "1.2 kB"), (7.4e9, "7.4 GB"), (5e15, "5000.0 TB")]
)
def test_sizes(num_bytes: float, text: str) -> None:
    assert size(num_bytes) == text


def test_a_narrow_terminal_gets_fewer_columns() -> None:
    peers = [PeerRow(peer_id="a", name="amber-fox", role="full", groups=7, trust=0.8)]
    assert "RECEIVED" in peers_text(peers) and "80%" in peers_text(peers)
    narrow = peers_text(peers, 60)
    assert (
        max(map(len, narrow.splitlines())) <= 60 and "STATE" in narrow and "RUN" in narrow and "RECEIVED" not in narrow
    )


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({"path": "relay"}, "online, relayed"),
        ({"presence": "left", "seen_s": 125.0}, "left 2m 5s ago"),
        ({"presence": "silent", "seen_s": 40.0}, "no answer for 40 s"),
        ({"presence": "unknown", "seen_s": 40.0}, "heard 40 s ago"),
        ({"presence": "unknown", "seen_s": 40.0, "was_heard": False}, "not heard yet"),
        ({"accelerator_bytes": 25_386_352_640}, "24 GB GPU"),
    ],
)
def test_a_peers_row_says_whether_it_is_there(fields, text) -> None:
    assert text in peers_text([PeerRow(name="amber-fox", **fields)], 80)


def test_long_lines_break_between_words_below_their_text() -> None:
    line = "  stored here:    answers in /home/me/.local/state/p2prl, versions of the model in /home/me/.cache/p2prl"
    first, *others = fold(line, 60).splitlines()
    assert len(others) > 1 and " ".join([first, *map(str.strip, others)]) == line
    assert {len(other) - len(other.lstrip()) for other in others} == {line.index("answers")}
    assert fold(" " * 99, 60) == ""
    command = f"bin/p2prl run 'p2prl://{'a' * 90}'"
    assert fold(command, 60) == command, "it can be copied"
    advice = "Read some completions of that run with: bin/p2prl --home '/my home' answers --recipe first"
    assert fold(advice, 60) == advice


def test_messages_name_the_command_that_the_user_typed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("P2PRL_COMMAND", "bin/p2prl")
    assert as_typed("see `p2prl logs`; p2prl knows bin/p2prl run") == "see `bin/p2prl logs`; p2prl knows bin/p2prl run"
    assert sorted([*COMMANDS, "COMMAND", "--install"]) == sorted(program.COMMANDS.split("|")), "all commands are known"


def test_a_degraded_node_names_its_fault_and_not_what_it_waits_for() -> None:
    state = StateStatus(now="degraded", reasons=("engine_failed", "waiting_for_learner"), why="the learner is busy")
    health = (HealthItem(code="engine_failed", level="error"), HealthItem(code="no_peers", level="warning"))
    assert "degraded (engine failed)" in status_text(Status(state=state, health=health), datetime.now(UTC))


def test_the_status_first_says_whether_the_node_works_helps_and_what_it_costs():
    given = GivenStatus(use="used", run_groups=1200, rank=(7, 60), active_s=9000, today_bytes=3 * 10**9)
    first = status_text(Status(given=given), datetime.now(UTC)).split("\n\n")[0].splitlines()[1:]
    assert [line[:10].strip() for line in first] == ["state", "your work", "in all", "cost", "health"]
    assert "place 7 of 60" in first[2] and "3.0 GB" in first[3] and "2h 30m" in first[3]


def test_a_newcomers_progress_fits_100_columns():
    row = PeerRow(peer_id="x" * 52, name="thoughtful-salamander", role="full", checked=(3, 10), tokens_per_s=1200)
    text = peers_text([row], 100)
    assert "checks 3/10" in text and max(map(len, text.splitlines())) <= 100


@pytest.mark.parametrize(
    ("written", "shown"),
    [
        ("see p2prl report.", "see {} report 'my run.toml'."),
        ("see p2prl weights; p2prl weights gc", "see {0} weights --recipe 'my run.toml'; {0} weights gc"),
        ("p2prl chat-bot", "p2prl chat-bot"),
        ("p2prl report 12ab", "{} report 12ab"),
        ("`p2prl export DIR` or `x --recipe y`", "`{} export --recipe 'my run.toml' DIR` or `x --recipe y`"),
        ("p2prl export DIR --recipe FILE", "{} export DIR --recipe FILE"),
        ("p2prl recipe continue --best", "{} recipe continue --from 'my run.toml' --best"),
        ("p2prl recipe continue EDITED.toml", "{} recipe continue --from 'my run.toml' EDITED.toml"),
        ("p2prl recipe continue other.toml", "{} recipe continue other.toml"),
        ("p2prl eval RECIPE --version N", "{} eval 'my run.toml' --version N"),
        ("p2prl status, and bin/p2prl run 'INVITE'", "{} status, and bin/p2prl run 'INVITE'"),
    ],
)
def test_advice_names_the_program_the_home_and_the_run_once(monkeypatch, written, shown):
    monkeypatch.setenv("P2PRL_COMMAND", "/my code/bin/p2prl")
    place = (("--home", "/my p2prl data"), "my run.toml")
    expected = shown.format("'/my code/bin/p2prl' --home '/my p2prl data'")
    assert as_typed(written, *place) == as_typed(expected, *place) == expected


def test_an_accepted_helper_is_not_called_a_worker():
    assert "helper" in peers_text([PeerRow(name="ann", role="full", is_helper=True)])
