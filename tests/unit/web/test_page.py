"""The page in a real Chromium: hostile names are text, its own policy holds, a lost node is reported."""

import asyncio
import re
import shutil
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest
from playwright.async_api import Page, async_playwright, expect

from p2prl.telemetry import figures
from p2prl.telemetry.events import Ring
from p2prl.telemetry.status import RateStatus, StepRow, encode
from tests.unit.web.nodes import HOSTILE, STARTED_AT, TOKEN, Served, served

pytestmark = pytest.mark.needs("chromium")
SLOW_MS = 30_000


@pytest.fixture
async def page() -> AsyncIterator[Page]:
    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(
            executable_path=shutil.which("chromium"), args=["--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage"]
        )
        page = await browser.new_page(viewport={"width": 1200, "height": 900})
        page.set_default_timeout(SLOW_MS)
        yield page
        await browser.close()


def complaints_of(page: Page) -> list[str]:
    """Return a list that fills with refused loads, errors, violations of the policy and dialogs."""
    found: list[str] = []
    page.on("console", lambda message: found.append(message.text) if message.type in ("error", "warning") else None)
    page.on("pageerror", lambda error: found.append(str(error)))
    page.on("dialog", lambda dialog: found.append(dialog.message))
    return found


async def log_in(page: Page, node: Served) -> None:
    reply = await page.context.request.post(
        f"{node.url}/api/v1/login-code", headers={"Authorization": f"Bearer {TOKEN}"}
    )
    await page.goto(f"{node.url}/login#{(await reply.json())['code']}")
    await expect(page.locator("#name")).to_have_text("quiet-otter", timeout=SLOW_MS)


async def check_on_a_phone(page: Page) -> None:
    """Fail when the page is wider than a phone's screen."""
    await page.set_viewport_size({"width": 390, "height": 800})
    async with asyncio.timeout(SLOW_MS / 1000):  # plots follow a moment later
        while await page.evaluate("document.documentElement.scrollWidth") > 390:
            await page.wait_for_timeout(50)
    await page.set_viewport_size({"width": 1200, "height": 900})


def step(number: int) -> StepRow:
    metrics = {"loss": 0.1, "ess_ratio": 0.9, "lr_multiplier": 0.8}
    return StepRow(
        step=number,
        version=f"1.{number}.deadbeef",
        reward_mean=0.8,
        num_groups=32,
        at=STARTED_AT,
        wall_s=0.5,
        metrics=metrics,
    )


async def test_every_page_works_under_the_policy_with_hostile_names(page: Page, monkeypatch) -> None:
    added = figures.Figure("novelty", "Novelty", "share", "How new the answers are.", "%")
    monkeypatch.setattr(figures, "FIGURES", (*figures.FIGURES, added))
    async with served(Ring()) as node:
        complaints = complaints_of(page)
        node.ring.publish("step", step(41))
        await log_in(page, node)
        assert "login" not in page.url
        await expect(page.locator("#state")).to_have_text("working", timeout=SLOW_MS)
        await expect(page.locator("main")).to_contain_text("enable NTP")
        await expect(page.locator(".plot canvas")).to_have_count(5, timeout=SLOW_MS)
        await expect(page.locator("section", has_text="Reward on longer sums")).to_contain_text("before training")
        await expect(page.locator("h1")).to_have_text(f"Learns to add numbers. {HOSTILE}")
        await expect(page.locator("#example pre").first).to_have_text(f"2 + 2 = {HOSTILE}", timeout=SLOW_MS)
        await expect(page.locator("#learners td")).to_contain_text(["25 %", "660", "2 of 5"])
        await expect(page.locator("#gave")).to_contain_text("1,157 groups, 12.9 % of all", timeout=SLOW_MS)
        await expect(page.locator("#gave")).to_contain_text("3 grew too old")
        await expect(page.get_by_role("img", name="How good the model is by training step")).to_be_visible()
        await check_on_a_phone(page)

        await page.click("nav a[href='#peers']")
        await expect(page.locator("td.text").first).to_contain_text(HOSTILE, timeout=SLOW_MS)
        assert await page.locator("main img").count() == 0
        await check_on_a_phone(page)

        await page.click("nav a[href='#training']")
        await expect(page.locator("#steps tbody tr")).to_have_count(1, timeout=SLOW_MS)
        node.ring.publish("step", step(42))
        await expect(page.locator("#steps tbody tr").first).to_contain_text("1.42.deadbeef", timeout=SLOW_MS)
        shown = figures.figures_of(node.node.status)
        num_panels = len({figure.panel for figure in shown if figure.panel and "training" in figure.pages})
        await expect(page.locator(".plot canvas")).to_have_count(num_panels, timeout=SLOW_MS)
        await expect(page.locator("section", has_text="Novelty")).to_contain_text("How new the answers are.")
        await check_on_a_phone(page)

        await page.click("nav a[href='#answers']")
        await expect(page.locator(".group pre").first).to_have_text(f"2 + 2 = {HOSTILE}", timeout=SLOW_MS)
        await expect(page.locator(".group li")).to_have_count(2)
        await expect(page.locator(".group li").last).to_contain_text("expected 4, 1 token, cut")
        await expect(page.locator(".group li sup")).to_have_text(["41", "42"])
        await page.fill("#ask [name=beside]", "0")
        await page.click("#ask button")
        await expect(page.locator(".pairs h2 code")).to_have_text(["1.0.cafecafe", "1.41.cafecafe"], timeout=SLOW_MS)
        await check_on_a_phone(page)
        await page.fill("#ask [name=peer]", "nobody")
        await page.select_option("#ask select", "worst")
        await page.click("#ask button")
        await expect(page.locator("main")).to_contain_text("no peers have a name", timeout=SLOW_MS)
        assert node.node.asked[-1] == ("worst", None, "nobody", "", 8)
        assert await page.locator("main img").count() == 0
        await check_on_a_phone(page)

        await page.click("nav a[href='#weights']")
        await expect(page.locator("#versions tbody tr")).to_have_count(13, timeout=SLOW_MS)
        newest = page.locator("#versions tbody tr").first
        await expect(newest).to_contain_text("changes since step 41: 1.1 MB, 0.42 %")
        await expect(page.locator("#versions tbody tr").nth(2)).to_contain_text("whole model: 269.1 MB")
        await expect(page.locator("#versions tbody tr").last).to_contain_text("(not here)")
        await expect(page.locator("main")).to_contain_text(
            re.compile(r"1\.44\.deadbeef: 1 of 3 files,\s+3.0 kB of 4.0 kB")
        )
        await expect(page.locator("#fetches tbody tr")).to_have_text(
            re.compile(r"1\.43\.deadbeef\s*whole model\s*120\.0 MB of 269\.1 MB.*3\.1 MB/s\s*2 peers", re.S)
        )
        await expect(page.locator("meter").first).to_have_attribute("value", "3000")
        await expect(page.locator(".plot canvas")).to_have_count(2, timeout=SLOW_MS)
        assert await page.locator("main img").count() == 0
        await check_on_a_phone(page)

        await page.click("nav a[href='#logs']")
        await expect(page.locator(".log li")).to_have_count(2, timeout=SLOW_MS)
        await expect(page.locator(".log li").last).to_contain_text("<img src=x")
        await page.fill("#filter", "group done")
        await expect(page.locator(".log li")).to_have_count(1)
        node.ring.publish("log", node.node.logs("info", "rollout", 0, 1)[0])
        await expect(page.locator(".log li")).to_have_count(2, timeout=SLOW_MS)
        await check_on_a_phone(page)
        assert complaints == []


async def test_a_pause_and_limits_are_set_with_the_keyboard(page: Page) -> None:
    async with served() as node:
        await log_in(page, node)
        await page.locator("#pause select").select_option("until I say so")
        await page.locator("#pause button").press("Enter")
        await expect(page.locator("#pause")).to_have_count(0, timeout=SLOW_MS)
        await expect(page.locator("#why")).to_have_text("It rests: your pause lasts until you resume it.")
        await page.locator("#resume").press("Enter")
        await expect(page.locator("#pause")).to_have_count(1, timeout=SLOW_MS)
        await page.locator("summary").press("Enter")
        await page.get_by_label("Work only at these times").fill("22:00-25:00")
        await page.keyboard.press("Enter")
        await expect(page.locator("details .bad")).to_contain_text("'25:00' is no time of day", timeout=SLOW_MS)
        await page.get_by_label("Work only at these times").fill("22:00-7:00")
        await page.keyboard.press("Enter")
        await expect(page.locator("summary")).to_contain_text("hours: 22:00-7:00", timeout=SLOW_MS)
        assert (node.node.set.hours, node.node.set.battery) == ("22:00-7:00", "rest")
        await page.press("nav a[href='#weights']", "Enter")
        await page.press(".skip", "Enter")
        await expect(page.locator("main")).to_be_focused()
        assert page.url.endswith("#weights")


async def test_another_swarm_is_chosen_and_this_one_left(page: Page) -> None:
    async with served() as node:
        await log_in(page, node)
        await expect(page.locator("#known option")).to_have_attribute("value", "sums@calm-eel", timeout=SLOW_MS)
        await page.fill("#swarm input", "sums")
        await page.press("#swarm input", "Enter")
        await expect(page.locator("[role=alert].bad")).to_have_text("no such swarm", timeout=SLOW_MS)
        await page.fill("#swarm input", "sums@calm-eel")
        await page.press("#swarm input", "Enter")
        await expect(page.locator("[role=alert].bad")).to_have_count(0, timeout=SLOW_MS)
        assert node.node.asked[-1] == ("sums@calm-eel",)
        async with page.expect_response("**/api/v1/stop"):
            page.once("dialog", lambda dialog: dialog.accept())
            await page.click("#leave")
        assert node.node.stopped == [60.0]
    await expect(page.locator("#banner")).to_contain_text("has left the swarm", timeout=SLOW_MS)


async def test_the_page_reports_a_lost_node_and_its_return(page: Page) -> None:
    ring = Ring()
    async with served(ring) as node:
        await log_in(page, node)
        await expect(page.locator("#state")).to_have_text("working", timeout=SLOW_MS)
        port = node.port
    await expect(page.locator("#banner")).to_contain_text("does not answer", timeout=SLOW_MS)
    async with served(Ring(first_id=10_000), port) as node:
        await expect(page.locator("#banner")).to_have_text("", timeout=SLOW_MS)
        node.ring.publish("status", encode(node.node.status).replace(b'"now":"working"', b'"now":"draining"'))
        await expect(page.locator("#state")).to_have_text("draining", timeout=SLOW_MS)


async def test_without_a_login_the_page_explains_how_and_shows_nothing(page: Page) -> None:
    async with served() as node:
        await page.goto(node.url)
        await expect(page.locator("#banner")).to_contain_text("p2prl web", timeout=SLOW_MS)
        await expect(page.locator("body")).not_to_contain_text("quiet-otter")
        await page.goto(f"{node.url}/login#wrong-code")
        await expect(page.locator("#banner")).to_contain_text(re.compile("login code is wrong"), timeout=SLOW_MS)


async def test_ones_part_and_an_answer_can_be_saved_as_pictures(page: Page, tmp_path: Path) -> None:
    async with served() as node:
        complaints = complaints_of(page)
        await log_in(page, node)
        for number, (tab, link) in enumerate((("overview", "#gave .picture"), ("answers", ".group .picture >> nth=0"))):
            await page.click(f"nav a[href='#{tab}']")
            async with page.expect_download() as saved:
                await page.click(link)
            picture = tmp_path / f"{number}.png"
            await (await saved.value).save_as(picture)
            assert picture.read_bytes().startswith(b"\x89PNG") and picture.stat().st_size > 10_000
        assert complaints == []


@pytest.mark.slow
async def test_a_page_that_is_left_open_does_not_grow(page: Page) -> None:
    """As in a week, in which each kind of event comes again and again and all pages are opened."""
    async with served() as node:
        await log_in(page, node)
        probe = await page.context.new_cdp_session(page)
        await probe.send("Performance.enable")
        sizes = []
        for number in range(500, 2001, 500):
            for event in range(number - 500, number):
                rates = RateStatus(rollout_tokens_per_s=event + 1)
                node.ring.publish("status", encode(msgspec.structs.replace(node.node.status, rates=rates)))
                node.ring.publish("step", encode(step(event)))
                if event % 50 == 0:  # the ring keeps the newest events alone
                    await page.evaluate("new Promise((done) => requestAnimationFrame(() => setTimeout(done)))")
            for tab in ("peers", "training", "answers", "weights", "logs", "overview"):
                await page.click(f"nav a[href='#{tab}']")
                await expect(page.locator("main")).to_have_attribute("data-page", tab, timeout=SLOW_MS)
            await expect(page.locator("main")).to_contain_text(f"writes {number:,} pieces", timeout=SLOW_MS)
            await expect(page.locator(".plot canvas")).to_have_count(5, timeout=SLOW_MS)
            await probe.send("HeapProfiler.collectGarbage")
            found = {each["name"]: each["value"] for each in (await probe.send("Performance.getMetrics"))["metrics"]}
            sizes.append((found["Nodes"], found["JSEventListeners"], found["JSHeapUsedSize"]))
        (nodes, listeners, heap), last = sizes[1], sizes[-1]
        assert last[0] <= nodes + 20 and last[1] <= listeners + 5 and last[2] <= heap + 2**19, sizes
