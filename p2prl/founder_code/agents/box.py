"""The agents of all open groups, inside the reward process. It answers the same requests as `Toolbox`."""

import atexit
import copy
import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from p2prl.errors import ConfigError
from p2prl.founder_code.agents import chat_api
from p2prl.founder_code.agents.activity import Activity, Scheduler
from p2prl.founder_code.agents.run import AgentRun
from p2prl.founder_code.agents.server import Server
from p2prl.founder_code.calling import MAX_ERROR_CHARACTERS, RewardFunctions, redact
from p2prl.founder_code.draws import own_draws, seed_generators
from p2prl.founder_code.messages import Called, CallResults, Deliver, Open, Opened, Score, Scored, Setup, num_steps
from p2prl.founder_code.tool_calls import as_text

CLEAN_UP_S = 5.0
MAX_STUCK = 32  # episodes that can't be ended; the process is then replaced even if it has open groups


@dataclass
class _Group:
    runs: list[AgentRun] = field(default_factory=list)
    random_states: list[Any] = field(default_factory=list)


class AgentBox:
    def __init__(self, agent: Callable[..., Any], functions: RewardFunctions, setup: Setup) -> None:
        if not callable(agent):
            raise ConfigError(f"{setup.agent_name} is no function; write it as async def solve(model, **row)")
        self._agent = agent
        self._functions = functions
        self._setup = setup
        self._scheduler = Scheduler(functions.runner.get_loop())
        self._server = Server(self._scheduler.loop, setup.network)
        self._groups: dict[int, _Group] = {}
        self._stuck: list[Activity] = []
        atexit.register(self._kill_programs)  # a daemon that was killed closes no group

    def open(self, request: Open) -> Opened:
        """Run each agent up to its first request. They go one after another, so that all draw the same random numbers."""
        setup = self._setup
        row = self._functions.columns(request.row) | {"prompt": list(request.row.messages)}
        group = self._groups[request.key] = _Group()
        for _ in range(request.size):
            run = AgentRun(self._agent, copy.deepcopy(row), self._server, setup)
            group.runs.append(run)
            with own_draws(group.random_states):
                seed_generators(request.seed)
                self._advance({run: setup.timeout_s / 2}, "Use async clients in async code, or raise reward.timeout_s")
            first = group.runs[0].request
            if first and run.request and (change := chat_api.difference(first, run.request)):
                run.fail(
                    f"varies its first request within a group: {change}. Vary it only by the row or `random`",
                    is_refusal=True,
                )
            if run.failure:
                return Opened(request.id, error=run.failure.text, is_refused=run.failure.is_refusal)
            if run.is_over:
                return Opened(
                    request.id, error=f"{setup.agent_name} returned without calling the model. {chat_api.CACHE_ADVICE}"
                )
        first = group.runs[0].request
        assert first is not None
        return Opened(
            request.id,
            messages_json=self._for_strangers(first.messages),
            tools_json=self._for_strangers(first.tools),
            ignored=first.ignored,
            template_options_json=self._for_strangers(first.template_options),
        )

    def deliver(self, request: Deliver) -> Called:
        group = self._groups[request.key]
        limits_s = {}
        for number, turn in request.turns.items():
            group.runs[number].deliver(turn)
            limits_s[group.runs[number]] = self._setup.tool_timeout_s * num_steps(turn)
        with own_draws(group.random_states):
            self._advance(limits_s, "If it needs more, raise the setting reward.tool_timeout_s")
        return Called(request.id, {number: self._results(group.runs[number]) for number in request.turns})

    def score(self, request: Score) -> Scored:
        assert request.key is not None
        group = self._groups[request.key]
        failures = {number: run.failure for number, run in enumerate(group.runs) if run.failure}
        outages = {number: each.text[:MAX_ERROR_CHARACTERS] for number, each in failures.items() if each.is_outage}
        if 2 * len(outages) >= len(group.runs):  # the others would teach the model to avoid that service
            outages = dict.fromkeys(range(len(group.runs)), next(iter(outages.values())))
        lowest = min([self._setup.failure_reward, *(run.reward for run in group.runs if run.reward is not None)])
        for number in failures.keys() - outages.keys():
            group.runs[number].reward = lowest
        with own_draws(group.random_states):
            values, errors = self._functions.score(request.input, group.runs)
        if lowest < self._setup.failure_reward:
            self._functions.warning = (
                f"{self._setup.agent_name} returned {lowest:g}, but a crash gets up to {self._setup.failure_reward:g}, so "
                "crashes can raise the score. Set tools.failure_reward to the lowest possible reward"
            )
        errors = tuple(outages.get(number, error) for number, error in enumerate(errors))
        return Scored(request.id, values, errors, failed=tuple(failures))

    def close(self, key: int) -> None:
        runs = self._groups.pop(key, _Group()).runs
        for run in runs:
            run.end()
            run.activity.remaining_s = min(CLEAN_UP_S, self._setup.tool_timeout_s)
        self._scheduler.run({run.activity: run.activity.is_alive for run in runs})
        self._stuck = [each for each in (*self._stuck, *(run.activity for run in runs)) if each.is_alive()]
        for activity in self._stuck:
            activity.cancel()
            activity.interrupt_threads()
        if len(self._stuck) > (MAX_STUCK if self._groups else 0):
            self._functions.ran_out_of_memory = True  # which makes the daemon replace this process

    def _kill_programs(self) -> None:
        for group in self._groups.values():
            for run in group.runs:
                run.activity.kill_programs()

    def _advance(self, limits_s: Mapping[AgentRun, float], advice: str) -> None:
        """Let the agents work until each waits for a turn, or is over."""
        for run, limit_s in limits_s.items():
            run.activity.remaining_s = limit_s
        self._scheduler.run({run.activity: run.is_busy for run in limits_s})
        for run, limit_s in limits_s.items():
            if run.is_busy():
                run.activity.interrupt_threads()
                run.fail(f"took over {limit_s:g} s. {advice}", is_outage=self._setup.network)
            run.activity.remaining_s = limit_s  # for what it does between two rounds
            self._functions.ran_out_of_memory |= run.is_exhausted

    def _results(self, run: AgentRun) -> CallResults:
        if run.is_over:
            return CallResults((), is_done=True, agent_failure=run.failure)
        return CallResults(tuple({key: as_text(text, self._setup) for key, text in each.items()} for each in run.added))

    def _for_strangers(self, value: object) -> str:
        return redact(json.dumps(value, ensure_ascii=False), self._setup).encode(errors="replace").decode()
