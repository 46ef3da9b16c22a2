"""Decide what each machine does: generate, compute gradients, both, or rest. No I/O, no clock.

controller  makes the leader's decisions, from what the next three have measured
supply      the groups that arrive and wait, and the time that the learner lacks them
timings     each learner's throughput and latency
delays      how stale each worker's groups arrive

gradients   whether a step is shared, who computes which groups, and how large a batch pays
seats       which members need not keep a trainer
demand      backpressure: how many groups workers may have in flight
screening   which groups of a surplus replace those of a batch
bottleneck  what limits the run

quota       how the leader announces its demand, and how a worker follows it
window      how many groups a worker samples at once
"""
