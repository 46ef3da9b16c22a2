"""Data-parallel steps: the leader splits a batch into work units, and its committee's members return partial gradients.

    leader (shared_step.py)                                member (member.py)

    plans the step from measured throughput and latency
    begins its own work unit                               loads the parent version
    assigns groups to whoever asks (round.py)   <- lot --  asks for a work unit, and fetches its groups
    drops a member that falls silent            <- busy -  computes the gradient, and sends heartbeats
    downloads the file (exchange.py)            <- part -  offers the compressed gradient
    recomputes it if a check is due (checks.py)            generates rollouts until the next version
    adds it to the sum
    takes over the units of stragglers
    makes the optimiser step

An arrow is a member's call to the leader, with its name on the wire.
`leader.py` chooses the members, and keeps their strikes. If sharing would not be faster, the leader makes the step alone.
"""
