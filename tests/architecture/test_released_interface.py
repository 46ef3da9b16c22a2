"""A call, command line or record that worked with the last release still works."""

import json
import re

import pytest

from tests.architecture.signatures import RELEASES, accepts_calls_of, describe, signatures
from tests.architecture.surface import surface
from tests.architecture.test_public_imports import PUBLIC

# The changelog lists each of these breaks. A removed name also stands for all that is in it.
REMOVED = {"p2prl.planning.engine:Wish", "p2prl.rollout.messages:Setup"}
REMOVED_FROM_SURFACE = {"old_release"}


def frozen(kind):
    (path,) = RELEASES.glob(f"{kind}-*.json")
    return json.loads(path.read_text())


def is_removed(name):
    return any(re.match(rf"{re.escape(each)}($|[:.])", name) for each in REMOVED)


def test_released_signatures_are_kept():
    released = {name: signature for name, signature in frozen("signatures").items() if not is_removed(name)}
    current = signatures(PUBLIC)
    assert released.keys() - current.keys() == set()
    assert {name: current[name] for name in released if not accepts_calls_of(released[name], current[name])} == {}


def test_the_surface_only_grows():
    released = frozen("surface")
    current = surface()
    for part, names in released.items():
        assert set(names) - REMOVED_FROM_SURFACE <= set(current[part]), part
    assert released["errors"].items() <= current["errors"].items()
    for part in ("commands", "api"):
        for name, members in released[part].items():
            assert set(members) - REMOVED_FROM_SURFACE <= set(current[part][name]), name
    for name, fields in released["wire"].items():
        assert name in REMOVED_FROM_SURFACE or current["wire"][name][: len(fields)] == fields, name


@pytest.mark.parametrize(
    ("changed", "is_compatible"),
    [
        (lambda a, b=1, new=0, *, c=2, other=0: None, True),
        (lambda a=0, b=1, c=2: None, True),
        (lambda a, new=0, b=1, *, c=2: None, False),
        (lambda a, b=1, *, c=2, new: None, False),
        (lambda a, *, b=1, c=2: None, False),
        (lambda a, b=1, *, c=3: None, False),
        (lambda renamed, b=1, *, c=2: None, False),
    ],
)
def test_a_breaking_change_is_told_from_an_addition(changed, is_compatible):
    assert accepts_calls_of(describe(lambda a, b=1, *, c=2: None), describe(changed)) is is_compatible
