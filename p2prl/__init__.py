"""Asynchronous, off-policy RL post-training of language models on volunteers' machines.

Each kind of state has one owner, which alone writes it, in memory and on disk. Other parts call its methods:

    core/roster.py       Rosters     who may learn, as the swarm's founder says
    peers/store.py       Peers       live nodes, their directory records and reputations
    versions/store.py    Versions    manifests, the head, weights on disk
    leadership/state.py  Leadership  the leader, the standby, this node's votes
    groups/store.py      Groups      the state of every rollout group

`core/context.py` has what all parts share (identity, clock, transport, log, config, recipe). `node/parts.py` creates the
owners, and `node/loops.py` the loops that use them.

From a prompt to a new version:

    rollout/loop.py           _draw       prompts by lottery, completions by the engine, rewards by the environment
    groups/store.py           made        the group is signed and saved
    groups/exchange.py        announce    the leader and the standby get its header, and pull its body
    groups/admission_loop.py  run         the learner checks signature, versions and rules, and computes the rewards
    groups/store.py           admit       the group is saved for training
    learner/loop.py           _step       a batch of groups goes to the trainer process
    trainer/trainer.py        _train      one optimiser step; the new weights as files
    versions/store.py         publish     a signed manifest lists the groups; the next lease names the new head

From a version to an engine:

    leadership/state.py         on_lease    a lease names a head
    versions/store.py           heard_of    the head becomes a candidate for the follower
    versions/sync/follower.py   _follow     a better head is fetched and adopted
    versions/sync/manifests.py  fetch       manifests, back to a known one
    versions/sync/weights.py    obtain      the cheapest deltas or anchor, in verified pieces from many peers
    versions/store.py           adopt       the version is the new head
    rollout/loop.py             _load_head  the engine switches weights, even in the middle of a completion

tests/sim runs the same loops for fifty nodes in virtual time. The layer contract in pyproject.toml says which package may
import which.
"""

__version__ = "0.3.0"
