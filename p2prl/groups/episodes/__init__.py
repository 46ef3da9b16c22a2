"""Hosted episodes: a worker samples the turns, and a learner that agreed to the founder's code runs the tools.

    worker (`remote`)                  host (`host`)
    round 0: a group's counter    ──>  draws a prompt and a seed, and resets the environments
    round n: a turn of each       ──>  runs the calls, once
             active episode       <──  signed: the results' tokens, and a hash of all tokens so far
    last round                    <──  signed: the rewards, and that hash

The last record is the group's receipt. Learners check it (`records`) and replay nothing, so tools need not be deterministic,
and a finished group outlives its host.
"""
