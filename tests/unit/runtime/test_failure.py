"""An error keeps its type on the way from a child process."""

import pytest

from p2prl.environments.isolation.limits import RewardFailed
from p2prl.errors import ConfigError, HubUnreachable, P2prlError, StoreError
from p2prl.runtime.failure import Failure, raise_failure


@pytest.mark.parametrize(
    ("sent", "raised"),
    [
        (ConfigError, ConfigError),
        (HubUnreachable, HubUnreachable),
        (StoreError, StoreError),
        (RewardFailed, P2prlError),
    ],
)
def test_the_parent_raises_the_childs_error(sent, raised):
    with pytest.raises(P2prlError, match="two\nlines") as caught:
        raise_failure(Failure.of(sent("two\nlines of \udcff")).line())
    assert type(caught.value) is raised


@pytest.mark.parametrize("kind", ["__name__", "__class__", "SystemExit"])
def test_a_child_can_raise_only_errors_of_p2prl(kind):
    assert type(Failure(kind, "gone").error()) is P2prlError


@pytest.mark.parametrize("reply", [b"", b"{}", b'{"kind": "whole"}', b"\xff"])
def test_another_reply_is_no_failure(reply):
    assert raise_failure(reply) is None
