"""Install a package with environments, as pip would."""

import tomllib
from pathlib import Path


def install(site: Path, name: str, modules: dict[str, str], needs: str = "", **environments: str) -> Path:
    """Return `site`, for PYTHONPATH. `modules` maps names to source code, `environments` names to "module:Class"."""
    info = site / f"{name}-1.0.dist-info"
    info.mkdir(parents=True)
    requires = f"Requires-Dist: {needs}\n" if needs else ""
    (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {name}\nVersion: 1.0\n{requires}")
    entries = "".join(f"{key} = {value}\n" for key, value in environments.items())
    (info / "entry_points.txt").write_text(f"[p2prl.environments]\n{entries}")
    for module, source in modules.items():
        (site / f"{module}.py").write_text(source)
    return site


def install_listings(site: Path, listings: list[str]) -> Path:
    """Install a manual's pyproject.toml and modules, each of which begins with its file's name in a comment."""
    files = {Path(text.split()[1]).stem: text for text in listings}
    pyproject = tomllib.loads(files.pop("pyproject"))
    assert pyproject["tool"]["setuptools"]["py-modules"] == list(files)
    install(site, pyproject["project"]["name"], files)
    lines = []
    for group, entries in pyproject["project"]["entry-points"].items():
        lines += [f"[{group}]", *(f"{name} = {target}" for name, target in entries.items())]
    next(site.glob("*/entry_points.txt")).write_text("\n".join(lines))
    return site
