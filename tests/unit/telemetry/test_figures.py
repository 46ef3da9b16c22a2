"""The table of figures: a new row reaches Prometheus, the API and the history; old names stay."""

import httpx2
from hypothesis import given, settings
from hypothesis import strategies as st

from p2prl.network.transport import Traffic
from p2prl.node.stores import Stores
from p2prl.telemetry import figures
from p2prl.telemetry.events import EventBuffer
from p2prl.telemetry.figures import Figure, Series, bytes_by_kind
from p2prl.telemetry.measures import Measures
from p2prl.telemetry.metrics import Metrics
from p2prl.telemetry.status import PolicyStatus, Status, TrainingStatus
from p2prl.web.app import AccessSettings, make_app
from tests.stores import control_of, status_of
from tests.unit.web.nodes import TOKEN

SERIES = """
age_mean clip_fraction clip_fraction_fresh down_bytes_per_s entropy ess_ratio ess_ratio_weights eval_reward grad_norm kl
log_ratio_mean loss lr_multiplier peers reward staleness_p50 staleness_p95 tokens_per_s up_bytes_per_s version
weight_top_share
""".split()
ROWS = st.lists(st.dictionaries(st.sampled_from(["a", "b"]), st.floats(-1e6, 1e6)), max_size=60)


async def test_a_new_row_is_all_that_a_new_curve_needs(stores: Stores, monkeypatch) -> None:
    added = Figure("novelty", "Novelty", "share", "How new the answers are.", "%", metric="train_novelty")
    monkeypatch.setattr(figures, "FIGURES", (*figures.FIGURES, added))
    metrics = Metrics()
    control = control_of(stores)
    status = status_of(stores, {"novelty": 0.25})
    control.record(status)
    Measures(metrics).refresh(status, Traffic({}, {}), 0, 0)
    app = make_app(lambda: status, control, EventBuffer(), metrics, AccessSettings(TOKEN, 8420))
    address, headers = "http://127.0.0.1:8420", {"Authorization": f"Bearer {TOKEN}"}
    async with httpx2.AsyncClient(transport=httpx2.ASGITransport(app=app), base_url=address, headers=headers) as http:
        (listed,) = [row for row in (await http.get("/api/v1/figures")).json() if row["name"] == "novelty"]
        assert (listed["panel"], listed["unit"], listed["pages"]) == ("Novelty", "%", ["training"])
        assert (await http.get("/api/v1/series?name=novelty")).json()["novelty"] == [0.25]
        assert "\np2prl_train_novelty 0.25\n" in (await http.get("/metrics")).text


def test_names_of_series_stay() -> None:
    names = [figure.name for figure in figures.FIGURES]
    assert set(SERIES) <= set(names) and len(names) == len(set(names))


def test_figures_of_one_plot_share_its_axis_and_pages() -> None:
    for panel in {figure.panel for figure in figures.FIGURES if figure.panel}:
        together = [figure for figure in figures.FIGURES if figure.panel == panel]
        assert len({(figure.unit, figure.pages) for figure in together}) == 1, panel
        assert len({figure.label for figure in together}) == len(together) <= 3, panel  # there are three colours


def test_values_come_from_the_status_and_from_the_last_step() -> None:
    training = TrainingStatus(step=7, reward_mean=0.5, last={"loss": 0.1, "unlisted": 1.0})
    values = figures.values(Status(policy=PolicyStatus(step=6), training=training))
    assert (values["version"], values["held_version"], values["reward"], values["loss"]) == (7.0, 6.0, 0.5, 0.1)
    assert not {"eval_reward", "kl", "unlisted"} & set(values)
    assert "held_version" not in figures.values(Status(training=training)), "no engine is not version 0"


def test_traffic_has_one_table_of_kinds_and_the_names_that_were_there_before() -> None:
    counts = {"announce": 1, "lease": 2, "group": 4, "manifests": 8, "weights": 16, "vote": 32}
    assert bytes_by_kind(figures.IN_STATUS, counts) == {"announce": 3, "group": 4, "weights": 24, "control": 32}
    assert bytes_by_kind(figures.IN_METRICS, counts) == {"control": 35, "group": 4, "manifest": 8, "blob": 16}


@settings(max_examples=50, deadline=None)
@given(ROWS, st.integers(1, 20), st.integers(4, 32))
def test_columns_are_bounded_and_equal(rows: list[dict[str, float]], points: int, max_rows: int) -> None:
    series = Series(max_rows)
    for at, row in enumerate(rows):
        series.record(float(at), row)
    columns = series.columns(("a", "b", "unknown"), 0.0, points)
    assert len(columns["t"]) <= min(points, max_rows)
    assert {len(column) for column in columns.values()} == {len(columns["t"])}
    assert columns["t"] == sorted(columns["t"])
    for name in ("a", "b"):
        known = [row[name] for row in rows if name in row]
        assert all(min(known) - 1e-6 <= value <= max(known) + 1e-6 for value in columns[name] if value is not None)
    assert set(columns["unknown"]) <= {None}


def test_columns_leave_out_nan_and_begin_at_the_asked_time() -> None:
    series = Series()
    series.record(1.0, {"a": float("nan"), "b": 1.0})
    series.record(2.0, {"a": 2.0})
    assert series.columns(("a", "b"), 0.0, 10) == {"t": [1.0, 2.0], "a": [None, 2.0], "b": [1.0, None]}
    assert series.columns(("a",), 2.0, 10) == {"t": [2.0], "a": [2.0]}
