"""Agents with their own loop, which call the model through OpenAI's API for chat completions.

An agent takes the place of the tools in the reward process. Its first request is the prompt, a worker's turn is the response,
and the messages that its next request appends are the reply to that turn:

    episodes (daemon) ── turns ──> box ──> run ── responses ──> server ──> endpoint's client ──> the founder's function

`chat_api` and `echo` have the rules of requests, and `activity` ends whatever an agent has started. `habits` and `loops` read
its source for a new recipe.
"""
