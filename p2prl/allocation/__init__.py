"""Decide what each machine does: generate, compute gradients, both, or rest. No I/O, no clock.

controller  makes the leader's decisions from the measurements of the next three modules.
supply      measures the workers' throughput, the queue of groups, and the learner's idle time.
timings     measures each learner's throughput and latency.
delays      ranks workers by the staleness of their groups on arrival.

gradients   decides whether a step is shared, balances its load, and sizes the batch for the most learning in an hour.
seats       releases idle members, so that they can stop their trainers.
demand      applies backpressure, by limiting the groups that workers have in flight.
screening   replaces a batch's groups that have no gradient by surplus ones.
bottleneck  diagnoses what limits the run.

quota       carries the leader's limits to the workers, and applies them there.
window      decides how many groups a worker samples at once.

`sampling_limits` combines all of a worker's limits into the number of groups that it may begin.
"""
