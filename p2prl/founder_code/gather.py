"""Collect a founder's bundle from their disk: a Python file, the modules beside it that it imports, and the files they name.

Every member can read the bundle. So nothing else is taken, and a file that the code merely mentions is reported instead.
"""

import ast
import os
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from p2prl.errors import ConfigError
from p2prl.founder_code.bundle import MAIN_MODULE, MAX_BUNDLE_BYTES, MAX_FILES, Bundle
from p2prl.founder_code.source import parse, read_source, strings_of

MAX_LEVELS_UP = 2  # from the code to a named file; the bundle's paths would otherwise show the founder's own folders
_SQLITE = b"SQLite format 3\0"
_JOURNAL_MODE = slice(18, 20)  # in SQLite's header: 2 for a write-ahead log, 1 for none


class Gathered(NamedTuple):
    """`modules` are the sources that the entry imports, by dotted name. `left_out` are paths that don't travel."""

    bundle: Bundle
    modules: dict[str, bytes]
    left_out: tuple[str, ...]


def gather(entry: Path, named: Sequence[Path] = (), source: bytes | None = None) -> Gathered:
    """`named` are files and folders. `source` stands for an entry file that is yet to be written. Raises ConfigError."""
    entry = Path(os.path.abspath(entry))
    source = read_source(entry) if source is None else source
    import_root = _import_root(entry, source)
    named = [Path(os.path.abspath(path)) for path in named]
    code = {path: read_source(path) for path in named if path.suffix == ".py" and path.is_file()} | {entry: source}
    folders = (entry.parent, import_root, *sorted(path.parent for path in code))
    pending = list(code)
    while pending:
        file = pending.pop()
        for path in _imported(file, code[file], folders):
            if path not in code:
                code[path] = read_source(path)
                pending.append(path)
    data, hidden = _read_named(named)
    root = Path(os.path.commonpath([import_root, *(path.parent for path in (*code, *data))]))
    if len(import_root.relative_to(root).parts) > MAX_LEVELS_UP or (root != import_root and root == root.parent):
        raise ConfigError(f"the reward's files lie far from {entry.name}. Put them beside it, and use relative paths")
    files = data | code
    is_in_package = import_root != entry.parent and len(files) > 1
    bundle = Bundle(
        entry=entry.relative_to(root).as_posix(),
        files={path.relative_to(root).as_posix(): content for path, content in files.items()},
        module=_dotted(entry, import_root) if is_in_package else MAIN_MODULE,
    )
    taken = {place for path in files for place in (path, *path.parents)}
    words = {word for text in code.values() for word in strings_of(text)}
    mentioned = {word for word in words if _is_left_out(word, entry.parent, taken)}
    modules = {_dotted(path, root): text for path, text in code.items() if path != entry}
    return Gathered(bundle, modules, (*sorted(mentioned), *(os.path.relpath(path, entry.parent) for path in hidden)))


def changed_files(bundle: Bundle, entry: Path) -> list[Path]:
    """Return the bundle's originals that were edited since. One that is gone doesn't count, since nodes run their copy."""
    root = entry.parent.joinpath(*[".."] * bundle.entry.count("/"))
    originals = {Path(os.path.normpath(root / name)): content for name, content in bundle.files.items()}
    return [
        path
        for path, content in originals.items()
        if path.is_file() and _read_data(path) != content and (path.suffix != ".py" or read_source(path) != content)
    ]


def _dotted(file: Path, root: Path) -> str:
    return ".".join(file.relative_to(root).with_suffix("").parts).removesuffix(".__init__")


def _imports(source: bytes, name: str) -> Iterator[tuple[int, list[str]]]:
    """Yield the number of leading dots, and the parts of each name that may be a module."""
    for node in ast.walk(parse(source, name)):
        if isinstance(node, ast.Import):
            yield from ((0, alias.name.split(".")) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            parts = node.module.split(".") if node.module else []
            yield from ((node.level, [*parts, alias.name]) for alias in node.names)


def _import_root(entry: Path, source: bytes) -> Path:
    """Return the folder above the entry's package if it imports from that package, and else its own folder."""
    imports = list(_imports(source, entry.name))
    num_dots = max((level for level, _ in imports), default=0)
    depth = next(depth for depth, folder in enumerate(entry.parents) if not (folder / "__init__.py").is_file())
    if num_dots:
        return entry.parents[min(max(depth, num_dots), len(entry.parents) - 1)]
    package = entry.parents[max(depth, 1) - 1]
    is_used = any(parts[0] == package.name and len(parts) > 1 and _files_of(package, parts[1:]) for _, parts in imports)
    return package.parent if is_used else entry.parent


def _imported(file: Path, source: bytes, folders: Sequence[Path]) -> Iterator[Path]:
    for level, parts in _imports(source, file.name):
        if level:
            package = file.parents[min(level, len(file.parents)) - 1]
            found = _files_of(package, parts)
            if not found and len(parts) > 1:
                raise ConfigError(
                    f"{file.name} imports {'.' * level}{parts[0]}, which is not in {package}; put it there"
                )
            yield from (*_files_of(package.parent, [package.name]), *found)
        elif parts[0] not in sys.stdlib_module_names and parts[0] != "p2prl":
            yield from next(filter(None, (_files_of(folder, parts) for folder in folders)), ())


def _files_of(folder: Path, parts: Sequence[str]) -> list[Path]:
    """Return the files below `folder` that an import of these parts runs."""
    files = []
    for part in parts:
        folder /= part
        files += [path for path in (folder / "__init__.py", Path(f"{folder}.py")) if path.is_file()][:1]
    return files


def _read_named(named: Sequence[Path]) -> tuple[dict[Path, bytes], list[Path]]:
    """Return the files' contents, and what is skipped inside the folders: hidden entries, such as .env, and links."""
    contents: dict[Path, bytes] = {}
    skipped = []
    num_bytes = 0
    pending = list(named)
    try:
        while pending:
            path = pending.pop()
            if path.is_dir():
                for inner in sorted(set(path.iterdir()) - {path / "__pycache__"}):
                    (skipped if inner.name.startswith(".") or inner.is_symlink() else pending).append(inner)
                continue
            if not path.is_file() or not str(path).isprintable():
                raise ConfigError(f"there is no file or folder {str(path)!r}; correct --reward-files")
            num_bytes += path.stat().st_size
            if num_bytes > MAX_BUNDLE_BYTES or len(contents) >= MAX_FILES:
                raise ConfigError(
                    f"with {path}, the reward has more than {MAX_FILES:,} files or {MAX_BUNDLE_BYTES:,} bytes; name fewer"
                )
            contents[path] = _read_data(path)
    except OSError as error:
        raise ConfigError(f"can't read {error.filename}: {error.strerror}; check its rights") from None
    return contents, [path for path in skipped if path not in named]


def _read_data(path: Path) -> bytes:
    """A SQLite database is taken out of write-ahead mode, in which it can't be opened in a read-only folder."""
    content = path.read_bytes()
    if not content.startswith(_SQLITE):
        return content
    log = Path(f"{path}-wal")
    if log.is_file() and log.stat().st_size:
        raise ConfigError(f"the newest changes of {path} are still in {log.name}; close the program that has it open")
    return content[: _JOURNAL_MODE.start] + b"\1\1" + content[_JOURNAL_MODE.stop :]


def _is_left_out(word: str, folder: Path, taken: set[Path]) -> bool:
    """Whether a string of the code names a file that is here, and that the code won't find on a learner."""
    if not word.isprintable() or not word.strip("./~ ") or word.startswith(("/tmp", "/dev", "/usr", "/bin", "/proc")):
        return False
    path = os.path.expanduser(word)
    found = [Path(os.path.abspath(base / path)) for base in (folder, Path.cwd()) if os.path.exists(base / path)]
    return bool(found) and (os.path.isabs(path) or taken.isdisjoint(found))
