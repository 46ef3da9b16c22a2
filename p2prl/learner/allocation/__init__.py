"""Decide what each machine does, from measured times. No I/O, no clock.

timings    what the leader has measured of each learner, and of the supply of groups
gradients  whether a step is shared, and who computes the gradient of which groups
"""
