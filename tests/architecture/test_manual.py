"""The manual's site has every page, and the files that these link to."""

import re

import pytest

from tests.architecture.manual import CONFIG, ROOT, copy_page


def test_the_index_and_the_navigation_list_every_page():
    pages = {page.name for page in (ROOT / "docs").glob("*.md")}
    assert set(re.findall(r'"([\w-]+\.md)"', CONFIG.read_text())) == pages
    assert set(re.findall(r"\(([\w-]+\.md)\)", (ROOT / "docs/index.md").read_text())) == pages - {"index.md"}


def test_a_file_outside_the_manual_becomes_a_page_and_a_missing_one_is_an_error(tmp_path):
    index = tmp_path / "docs/index.md"
    index.parent.mkdir()
    index.write_text("[`notes`](../NOTES.md#top) `calls[0](x)`")
    (tmp_path / "NOTES.md").write_text("[back](docs/index.md) [code](code.py)")
    with pytest.raises(SystemExit, match="code.py"):
        copy_page(index, tmp_path, tmp_path / "broken")
    (tmp_path / "code.py").write_text("answer = 42")
    pages = tmp_path / "pages"
    copy_page(index, tmp_path, pages)
    assert (pages / "index.md").read_text() == "[`notes`](source/NOTES.md#top) `calls[0](x)`"
    assert (pages / "source/NOTES.md").read_text() == "[back](../index.md) [code](code.py.md)"
    assert "answer = 42" in (pages / "source/code.py.md").read_text()


@pytest.mark.parametrize("name", ["node", "tutorial", "own-task", "steering", "results"])
def test_a_page_that_a_reader_begins_with_takes_under_ten_minutes(name):
    words_a_minute = 150
    text = re.sub(r"\]\([^)]*\)", "", (ROOT / f"docs/{name}.md").read_text())
    assert len(text.split()) < 10 * words_a_minute
