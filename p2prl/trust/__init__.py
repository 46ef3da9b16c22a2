"""How far this node trusts each worker. `Trust.standing` in `store.py` is the one query; the other modules are its evidence.

reputation      verdicts on a worker's groups, quarantine, and how many of its groups were trained on
audits          whether its completions were sampled with the prescribed random numbers
logprob_check   whether the log-probs that it reports are plausible
counter_check   whether it cherry-picks prompts or versions
suspicion       which ratios from committee members the leader recomputes before they count against a worker

A failure counts against a peer only if this machine shows that it works on other data. A group that breaks steps gets its
worker quarantined only if the trainer raised an error on its data, and not if it died or ran out of memory or disk. A group
whose rewards differ is scored again, between two scorings of an admitted one. If that one has lost its rewards too, nobody
gets a verdict. Neither does a group that scores only zeros here, until one with a reward has been admitted. When the check
of a partial gradient raises, the leader computes that work unit itself, and repeats the check only if that works.
"""
