"""Reinforcement-learning post-training of language models by a swarm of volunteers' machines.

Each kind of state has one owner, which alone reads and writes it, in memory and on disk. Other parts call its methods:

    roster.py             Rosters     who may learn, as the swarm's founder says
    peers/ledger.py       Peers       live nodes, their directory records and reputations
    versions/ledger.py    Versions    manifests, the head, weights on disk
    leadership/ledger.py  Leadership  the leader, the standby, this node's votes
    groups/ledger.py      Groups      the state of every rollout group

`here.py` has the context that all parts share (identity, clock, transport, log, config, recipe). `node/parts.py` creates the
owners, `node/loops.py` the loops that use them.

From a prompt to a trained version:

    rollout/loop.py           _draw       prompts by lottery, completions by the engine, rewards by the environment
    groups/ledger.py          made        the group is signed and saved
    groups/exchange.py        announce    the leader and the standby get its header, and pull the body unless it came along
    groups/admission_loop.py  run         the learner checks signature, versions and rules, and recomputes the rewards
    groups/ledger.py          admit       the group is saved for training
    learner/loop.py           _step       a batch of groups goes to the learner process
    learner/learner.py        _train      one optimiser step; the new weights as files
    versions/ledger.py        publish     a signed manifest lists the groups; the new head, which the next lease names

The leader's own groups go from `made` straight to training.

From a version to an engine:

    leadership/ledger.py            on_lease   a lease names a head
    versions/ledger.py              heard_of   the head is a candidate, and news for the follower
    versions/follow.py              _follow    a better head is fetched and adopted
    versions/manifest_exchange.py   fetch      manifests, back to a known one
    versions/weights_fetcher.py     obtain     the cheapest deltas or anchor, in pieces from many peers; verified
    versions/ledger.py              adopt      the version is the new head
    rollout/loop.py                 _load_head the engine continues with its weights, even within an answer

tests/sim runs the same loops for fifty nodes in virtual time. Folders import only downwards: cli, node, web, learner and
rollout, groups, leadership, versions, environments, models and objectives, peers.
"""

__version__ = "0.2.0"
