"""How far this node trusts each worker. `Trust.standing` in `store.py` is the one query; the other modules are its evidence.

reputation      verdicts on a worker's groups, quarantine, and how many of its groups were trained on
audits          whether its completions were sampled with the prescribed random numbers
logprob_check   whether the log-probs that it reports are plausible
counter_check   whether it cherry-picks prompts or versions
suspicion       which ratios from committee members the leader recomputes before they count against a worker
"""
