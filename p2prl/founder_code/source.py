"""Read a reward file without running it: its hash, its functions, and the packages and models that it needs."""

import ast
import re
import sys
import warnings
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from blake3 import blake3

from p2prl.data.encoding import open_text
from p2prl.errors import ConfigError

MAX_BYTES = 2**20
_LOADERS = ("from_pretrained", "pipeline", "SentenceTransformer", "CrossEncoder", "RewardModel")
_MODEL_NAME = re.compile(r"[A-Za-z0-9][\w.-]*/[\w.-]+")
_INPUTS = {"completions", "completion_ids", "environments"}
_TRL = "trl.rewards"
# Those of TRL's rewards that read only tokens, and those that need math-verify. All but the first kind expect chats.
_TRL_ON_TOKENS = re.compile(r"overlong|repetition", re.IGNORECASE)
_TRL_ON_MATH = re.compile(r"accuracy|cosine", re.IGNORECASE)
Function = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda


@dataclass(frozen=True)
class Outline:
    """What the text of a reward file shows.

    `functions` are the public names that are rewards, and `names` all that the file defines or imports. `passed_over` are
    public functions and objects that nothing uses. `reads_messages`: it looks up "content", as code does that expects chats.
    """

    functions: tuple[str, ...]
    names: frozenset[str]
    packages: tuple[str, ...]
    models: tuple[str, ...]
    reads_messages: bool
    required: dict[str, tuple[str, ...]]  # parameters without a default, by function
    passed_over: tuple[str, ...] = ()
    variables: tuple[str, ...] = ()  # of the environment, which the code reads


def read_source(path: Path) -> bytes:
    """Return the file as UTF-8 with "\\n" for line endings, so that its hash does not depend on how it was saved."""
    if not path.is_file():
        raise ConfigError(f"there is no reward file {path}; name a Python file")
    if path.stat().st_size > MAX_BYTES:
        raise ConfigError(
            f"{path} has more than the {MAX_BYTES:,} bytes of a reward file; put its data into a file of --reward-files"
        )
    try:
        with open_text(path) as file:
            return file.read().encode()
    except OSError as error:
        raise ConfigError(f"can't read {path}: {error.strerror}; check the file's rights") from None


def source_hash(source: bytes) -> str:
    return blake3(source).hexdigest()


def stored_name(digest: str) -> str:
    """Return the name of a reward file among a node's data files."""
    return f"reward-{digest[:16]}.py"


def parse(source: bytes, name: str) -> ast.Module:
    """Raises ConfigError for a file that is not Python."""
    try:
        with warnings.catch_warnings(action="ignore"):
            return ast.parse(source.decode(), name)
    except (SyntaxError, ValueError, RecursionError) as error:
        is_magic = str(getattr(error, "text", "")).lstrip().startswith(("!", "%"))
        advice = "remove the notebook's ! and % lines" if is_magic else "correct it"
        raise ConfigError(f"{name} is not valid Python: {error}; {advice}") from None


def outline(source: bytes, name: str, modules: Mapping[str, bytes] | None = None) -> Outline:
    """`modules` are the founder's own that the file imports, by dotted name. Raises ConfigError."""
    tree = parse(source, name)
    others = {dotted: parse(text, dotted) for dotted, text in (modules or {}).items()}
    trees = [*reversed(others.values()), tree]
    nodes = [node for each in trees for node in ast.walk(each)]
    from_trl = {name for node in nodes for name in _trl_names(node)}
    packages = {package for each in trees for package in _imports(each)}
    packages |= {"math_verify"} if any(map(_TRL_ON_MATH.search, from_trl)) else set()
    own = {part for dotted in others for part in dotted.split(".")}
    functions, passed_over = _rewards(tree, trees, from_trl)
    definitions = (node for node in tree.body if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef))
    return Outline(
        functions=functions,
        names=frozenset(_bound_names(tree)),
        packages=tuple(sorted(packages - sys.stdlib_module_names - own)),
        models=tuple(sorted({model for each in trees for model in _models(each)})),
        reads_messages=_needs_messages(nodes) or not all(map(_TRL_ON_TOKENS.search, from_trl)),
        required={node.name: _required(node.args) for node in definitions if not node.decorator_list},
        passed_over=passed_over,
        variables=tuple(sorted({name for node in nodes for name in _variables(node)})),
    )


def _rewards(
    tree: ast.Module, trees: Sequence[ast.Module], from_trl: set[str]
) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the file's public names that are rewards, and those that are callable, perhaps, but unused.

    A reward is a function of completions, or what a partial, a factory or a class makes of one. One that only goes into
    another is not counted again.
    """
    rewards = {name for name in from_trl if not name.startswith(("get_", "_"))}
    factories = from_trl - rewards
    for each in trees:  # methods too, by their bare names
        functions = (node for node in ast.walk(each) if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef))
        rewards |= {node.name for node in functions if takes_completions(node)}
        for name, value in top_level(each):
            if _is_reward(value, rewards, factories):
                rewards.add(name)
            elif _is_factory(value, rewards, factories):
                factories.add(name)
    values = dict(top_level(tree))
    made = [value for name, value in values.items() if name in rewards and isinstance(value, ast.expr)]
    wrapped = {node.id for value in made for node in ast.walk(value) if isinstance(node, ast.Name)}
    listed = {item for node in ast.walk(tree) if isinstance(node, ast.List | ast.Tuple) for item in node.elts}
    loads = [node for node in ast.walk(tree) if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Load)]
    used = {node.id for node in loads if node not in listed}
    chosen = []
    unused = []
    for name, value in values.items():
        if name.startswith("_"):
            continue
        is_rebound = any(isinstance(node, ast.Name) and node.id == name for node in ast.walk(value))  # f = cached(f)
        is_part = name in (wrapped if isinstance(value, Function) else used) and not is_rebound
        if _is_reward(value, rewards, factories) and not is_part:
            chosen.append(name)
        elif name in rewards or (name not in used and isinstance(value, Function | ast.ClassDef | ast.Call)):
            unused.append(name)
    unnamed = (
        item for item in listed if isinstance(item, ast.Call | ast.Lambda) and _is_reward(item, rewards, factories)
    )
    return tuple(chosen), (*unused, *sorted(ast.unparse(item)[:60] for item in unnamed))


def top_level(tree: ast.Module | ast.ClassDef) -> Iterator[tuple[str, ast.AST]]:
    """Yield each name that a module or a class binds, with its definition, import or value."""
    for node in tree.body:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            yield node.name, node
        elif isinstance(node, ast.ImportFrom):
            yield from ((alias.asname or alias.name, alias) for alias in node.names)
        elif isinstance(node, ast.Assign | ast.AnnAssign) and node.value:
            targets = node.targets if isinstance(node, ast.Assign) else [node.target]
            yield from ((target.id, node.value) for target in targets if isinstance(target, ast.Name))


def last_name(node: ast.AST) -> str:
    return node.name if isinstance(node, ast.alias) else ast.unparse(node).rpartition(".")[2]


def takes_completions(function: Function) -> bool:
    args = function.args
    if any(arg.arg in _INPUTS for arg in (*args.args, *args.kwonlyargs)):
        return True
    keys = (node.value for node in ast.walk(function) if isinstance(node, ast.Constant))
    return args.kwarg is not None and not _INPUTS.isdisjoint(keys)


def _is_reward(node: ast.AST, rewards: set[str], factories: set[str]) -> bool:
    if isinstance(node, Function):
        return takes_completions(node)
    if isinstance(node, ast.Call):
        return last_name(node.func) in factories or any(_is_reward(arg, rewards, factories) for arg in node.args[:1])
    return isinstance(node, ast.Name | ast.Attribute | ast.alias) and last_name(node) in rewards


def _is_factory(node: ast.AST, rewards: set[str], factories: set[str]) -> bool:
    if isinstance(node, ast.ClassDef):
        methods = (each for each in node.body if isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef))
        is_callable = any(each.name in ("__call__", "forward") and takes_completions(each) for each in methods)
        return is_callable or not factories.isdisjoint(map(last_name, node.bases))
    results = (each.value for each in ast.walk(node) if isinstance(each, ast.Return) and each.value)
    is_imported = isinstance(node, ast.alias) and node.name in factories
    return is_imported or any(_is_reward(result, rewards, factories) for result in results)


def _trl_names(node: ast.AST) -> list[str]:
    if isinstance(node, ast.ImportFrom) and (node.module or "").startswith(_TRL):
        return [alias.name for alias in node.names]
    return [node.attr] if isinstance(node, ast.Attribute) and ast.unparse(node.value) == _TRL else []


def _variables(node: ast.AST) -> list[str]:
    key = None
    if isinstance(node, ast.Subscript) and isinstance(node.ctx, ast.Load) and last_name(node.value) == "environ":
        key = node.slice
    elif isinstance(node, ast.Call) and ast.unparse(node.func).endswith(("getenv", "environ.get")):
        key = next(iter(node.args), None)
    return [str(key.value)] if isinstance(key, ast.Constant) else []


def words_of(source: bytes) -> set[str]:
    """Return the parameter names and strings of the file: the spellings by which it may ask for a column."""
    tree = _tree_or_empty(source)
    return _strings(tree) | {node.arg for node in ast.walk(tree) if isinstance(node, ast.arg)}


def strings_of(source: bytes) -> set[str]:
    return _strings(without_main(source))


def without_main(source: bytes) -> ast.Module:
    """Return the file's tree without what is under `if __name__ == "__main__"`, which never runs on a node."""
    tree = _tree_or_empty(source)
    for node in tree.body:
        if isinstance(node, ast.If) and ast.unparse(node.test) == "__name__ == '__main__'":
            node.body = []
    return tree


def _tree_or_empty(source: bytes) -> ast.Module:
    try:
        with warnings.catch_warnings(action="ignore"):
            return ast.parse(source.decode())
    except SyntaxError, ValueError:  # a Python file among the data
        return ast.parse("")


def _strings(tree: ast.Module) -> set[str]:
    return {node.value for node in ast.walk(tree) if isinstance(node, ast.Constant) and isinstance(node.value, str)}


def _required(args: ast.arguments) -> tuple[str, ...]:
    positional = args.args[: len(args.args) - len(args.defaults)]
    keyword = [arg for arg, default in zip(args.kwonlyargs, args.kw_defaults, strict=True) if default is None]
    return tuple(arg.arg for arg in (*positional, *keyword))


def _bound_names(tree: ast.Module) -> Iterator[str]:
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            yield node.name
        elif isinstance(node, ast.alias):
            yield node.asname or node.name
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            yield node.id


def _imports(node: ast.AST) -> Iterator[str]:
    """Yield the packages that are imported outside `try` and `if`, where an import may be optional."""
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.Import):
            yield from (alias.name.partition(".")[0] for alias in child.names)
        elif isinstance(child, ast.ImportFrom) and child.module and not child.level:
            yield child.module.partition(".")[0]
        elif not isinstance(child, ast.Try | ast.If):
            yield from _imports(child)


def _models(tree: ast.Module) -> Iterator[str]:
    """Yield the names of Hub models that are passed to a loader, directly or by a constant."""
    assignments = (node for node in ast.walk(tree) if isinstance(node, ast.Assign | ast.AnnAssign))
    constants = {
        target.id: node.value
        for node in assignments
        for target in (node.targets if isinstance(node, ast.Assign) else [node.target])
        if isinstance(target, ast.Name)
    }
    for call in ast.walk(tree):
        if isinstance(call, ast.Call) and ast.unparse(call.func).rpartition(".")[2] in _LOADERS:
            for argument in (*call.args, *(keyword.value for keyword in call.keywords)):
                value = constants.get(argument.id) if isinstance(argument, ast.Name) else argument
                if isinstance(value, ast.Constant) and _MODEL_NAME.fullmatch(str(value.value)):
                    yield str(value.value)


def _needs_messages(nodes: Sequence[ast.AST]) -> bool:
    """Whether the code looks up "content" in a value that it does not also accept as a string."""
    lookups = set(filter(_reads_content, nodes))
    for node in nodes:
        if isinstance(node, Function | ast.IfExp):
            calls = (each for each in ast.walk(node) if isinstance(each, ast.Call) and len(each.args) == 2)
            tests = [map(ast.unparse, call.args) for call in calls if last_name(call.func) == "isinstance"]
            either = tuple(f"{value}[" for value, kind in tests if kind == "str" or isinstance(node, ast.IfExp))
            lookups -= {each for each in ast.walk(node) if each in lookups and ast.unparse(each).startswith(either)}
    return bool(lookups)


def _reads_content(node: ast.AST) -> bool:
    if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr == "get":
        key = next(iter(node.args), None)
    else:
        key = node.slice if isinstance(node, ast.Subscript) else None
    if not isinstance(key, ast.Constant) or key.value not in ("content", "tool_calls"):
        return False
    return "'message'" not in ast.unparse(node)  # that is a judge's reply
