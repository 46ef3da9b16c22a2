"""The static page of a swarm: complete in one file, and safe with a stranger's words in it."""

import io
import re
import shlex
from html.parser import HTMLParser
from typing import Any

import pytest
from PIL import Image

from p2prl.telemetry.status import Change
from p2prl.web.swarm_chart import MAX_POINTS, Chart, ticks
from p2prl.web.swarm_page import COPY_SCRIPT, Swarm, make_page
from tests.factories import NOW

HOSTILE = "<img src=x onerror=alert(1)>\x1b[2J\u202e"


class Reader(HTMLParser):
    def __init__(self, page: str) -> None:
        super().__init__()
        self.tags: list[str] = []
        self.links: list[str] = []
        self.text = ""
        self.feed(page)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.append(tag)
        self.links += [value or "" for name, value in attrs if name in ("src", "href")]

    def handle_data(self, data: str) -> None:
        self.text += data


def swarm(**over: Any) -> Swarm:
    words: dict[str, Any] = {"name": "sums", "task": "Adds.", "founder": "ada", "invite": "p2prl://x", "card": "c"}
    return Swarm(**(words | over))


def test_words_of_strangers_stay_text_and_nothing_is_loaded() -> None:
    members = [(HOSTILE, HOSTILE, "7")]
    found = Reader(make_page(swarm(task=HOSTILE, founder=HOSTILE, facts={"Model": HOSTILE}, members=members), NOW))
    assert "img" not in found.tags and found.tags.count("script") == 1 and COPY_SCRIPT in found.text
    assert found.links == ["data:,", "#join"]
    assert found.text.count("<img src=x onerror=alert(1)>\\x1b[2J\\u202e") == 5


def test_the_curve_has_few_points_and_keeps_its_ends() -> None:
    page = make_page(swarm(steps=[(step, step / 5000) for step in range(1, 5001)], held_out=[(0, -0.5)]), NOW)
    points = re.findall(r'class="steps" points="([^"]*)"', page)[0].split()
    assert len(set(points)) <= MAX_POINTS and points[-1].startswith("100.0,")
    assert "most recently -0.500" in page and ">-0.5</span>" in page
    assert "There is no version yet" in make_page(swarm(), NOW)


@pytest.mark.parametrize(("low", "high"), [(0, 0), (1, 1), (0.7, 0.93), (-250, 3), (0.004, 0.00401), (5, 5 + 1e-12)])
def test_ticks_enclose_the_values_and_differ(low, high):
    found = ticks(low, high)
    assert found[0] <= low + 1e-12 and high - 1e-12 <= found[-1]
    assert 3 <= len({f"{tick:.7g}" for tick in found}) == len(found) <= 7


def test_a_visitor_can_paste_the_commands():
    url = "https://example.org/a';b&c"
    text = Reader(make_page(swarm(url=url, full_name="sums@ada", source="https://example.org/p.git"), NOW)).text
    assert "git clone https://example.org/p.git p2prl" in text and "bin/p2prl run sums@ada" in text
    assert shlex.split(re.findall("swarms add (.*)", text)[0]) == [url]
    assert "sandbox" not in text and "sandbox" in make_page(swarm(runs_completions=True), NOW)


@pytest.mark.parametrize("end", ["", "/", "/index.html", "/?from=chat#join"])
def test_the_preview_image_lies_beside_the_page(end):
    page = make_page(swarm(url=f"https://example.org/sums{end}", steps=[(1, 0.5)]), NOW)
    assert 'property="og:image" content="https://example.org/sums/preview.png"' in page


def test_the_preview_shows_the_curve():
    image = Image.open(io.BytesIO(Chart([(0, 0.0), (10, 1.0)], []).png()))
    assert image.size == (1200, 630)
    assert image.getpixel((60, 570)) == image.getpixel((600, 315)) != image.getpixel((100, 100))


def test_a_changed_recipe_is_marked():
    page = make_page(swarm(steps=[(1, 0.1), (8, 0.9)], first_last=(0.5, 0.9), changes=[Change(step=4)]), NOW)
    assert 'class="mark" x1="50.0"' in page and "at step 4 and in recent steps" in page


def test_the_axis_includes_the_headline():
    assert ">0.7</span>" in make_page(swarm(steps=[(9, 0.76), (99, 0.99)], first_last=(0.713, 0.99)), NOW)
