"""Build the manual as a site, for `bin/manual`.

The pages are written for GitHub, where they can link to any file of the repository. The site has no repository to point to,
so each such file becomes a page below `source/`. Formulas become MathML, which browsers show without a script.
"""

import html
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
CONFIG = ROOT / "configs" / "manual" / "zensical.toml"
CODE_OR_LINK = re.compile(r"(`+).*?\1|\]\((?!https?://)(?P<target>[^)#]+)", re.DOTALL)
FORMULA = re.compile(r'<(span|div) class="arithmatex">\\[(\[](.*?)\\[)\]]</\1>', re.DOTALL)
NOT_SEARCHED = "---\nsearch:\n  exclude: true\n---\n\n"


def place_of(path: Path, root: Path) -> Path:
    """Return where a file or folder of the repository goes among the site's pages."""
    if path.is_relative_to(root / "docs"):
        return path.relative_to(root / "docs")
    place = "source" / path.relative_to(root)
    return place if path.suffix in (".md", ".png") else place.with_name(f"{place.name}.md")


def source_page(path: Path, root: Path) -> str:
    text = "\n".join(sorted(each.name for each in path.glob("*.*"))) if path.is_dir() else path.read_text("utf-8")
    language = "python" if path.suffix == ".py" else "text"
    return f"{NOT_SEARCHED}# `{path.relative_to(root)}`\n\n`````{language}\n{text}\n`````\n"


def copy_page(path: Path, root: Path, pages: Path) -> None:
    """Copy a page, and all that it links to. Exits at a link that leads nowhere."""
    copy = pages / place_of(path, root)
    if copy.exists():
        return
    copy.parent.mkdir(parents=True, exist_ok=True)
    copy.touch()  # pages link to each other in circles

    def follow(found: re.Match[str]) -> str:
        if not found["target"]:
            return found[0]
        target = (path.parent / found["target"]).resolve()
        if not target.exists() or not target.is_relative_to(root):
            sys.exit(f"error: {path} links to {found['target']}, which is not in the repository")
        copy_page(target, root, pages)
        return f"]({os.path.relpath(pages / place_of(target, root), copy.parent)}"

    if path.suffix == ".md":
        header = NOT_SEARCHED if path.name == "CHANGELOG.md" else ""  # its history would come before today's answers
        copy.write_text(header + CODE_OR_LINK.sub(follow, path.read_text("utf-8")), "utf-8")
    elif copy.suffix == ".md":
        copy.write_text(source_page(path, root), "utf-8")
    else:
        shutil.copy(path, copy)


def as_mathml(formula: re.Match[str]) -> str:
    from latex2mathml.converter import convert  # pyright: ignore[reportMissingImports]

    tag, latex = formula.groups()
    mathml = convert(html.unescape(latex), display="block" if tag == "div" else "inline")
    # Without a font for mathematics, the bar of a mean would vanish in its letter.
    mathml = mathml.replace('stretchy="true">&#x000AF;', 'style="padding-bottom: 0.15em">&#x000AF;')
    return f"<p>{mathml}</p>" if tag == "div" else mathml


def main() -> int:
    folder = ROOT / "build" / "manual"
    shutil.rmtree(folder, ignore_errors=True)
    copy_page(ROOT / "docs" / "index.md", ROOT, folder / "docs")
    shutil.copy(CONFIG, folder)
    exit_code = subprocess.call([sys.executable, "-m", "zensical", "build", "--strict"], cwd=folder)
    for page in folder.glob("site/**/*.html"):
        page.write_text(FORMULA.sub(as_mathml, page.read_text("utf-8")), "utf-8")
    return exit_code


if __name__ == "__main__":
    sys.exit(main())
