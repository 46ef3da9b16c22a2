"""A founder's reward functions and tools, with the signatures of TRL's `reward_funcs=`, `tools=` and `environment_factory=`.

The code and its files travel as one `bundle`, by hash. Only `process` imports it, only `client` starts such processes, and
only on a machine whose owner has agreed to that hash (`consent`). Everything else reads it as text (`source`).

Tools are part of that bundle, and run in its processes:

    sampler ── turns ──> episodes.LocalEpisodes ── tokens and messages ──> environment process (models/chat/tool_format.py)
                                  └── tool_session.ToolSession ── calls ──> reward process (toolbox.py)

Workers reach a learner's `LocalEpisodes` through `groups/episodes`. An agent with its own loop takes the place of the
tools (`agents`).
"""
