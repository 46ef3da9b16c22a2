"""Episodes with a founder's tools, as with TRL's `tools=` and `environment_factory=`.

    sampler ── turns ──> episodes.LocalEpisodes ── tokens and messages ──> environment process (models/tool_format.py)
                                  └── session.ToolSession ── calls ──> reward process (toolbox.py)

The tools are part of the reward bundle, and run in its processes under its consent. Workers reach a learner's
`LocalEpisodes` through `groups/episodes`.
"""
