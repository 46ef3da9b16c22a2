// What the page reads from the node, and when that is out of date.
import { question, withMore } from './answers.js';
import { request, Refusal } from './connection.js';
import { figuresOf } from './plots.js';

export const MAX_LOGS = 500;
export const MAX_STEPS = 50;

const evaluation = ({ status: { swarm, training } }) => [swarm.id, training.eval_version, training.eval_reward];
const version = (state) => [evaluation(state), state.status.swarm.policy_version, state.status.training.step];
const once = ({ status }) => status.swarm.id;

function seriesPath({ figures, page, window }) {
  const names = figuresOf(figures, page).map((figure) => figure.name);
  return names.length && `series?name=${names}&since_s=${window}&points=600`;
}

/** A group whose rewards differ, if there is one. */
function chooseExample(reading) {
  const groups = reading.groups.filter((group) => group.shown.answers.length);
  return groups.find(({ shown }) => new Set(shown.answers.map((answer) => answer.reward)).size > 1) ?? groups[0];
}

/**
 * Each reply goes into the state under its name. The `path` is that name by default, and nothing is read without one.
 * A read with a `key` is costly or must not move, and is repeated only when its path or key changes, or while it `isEmpty`.
 */
const READS = {
  figures: { key: once },
  recipe: { key: once },
  changes: { key: once },
  steps: { path: () => `steps?limit=${MAX_STEPS}`, key: once },
  logs: { path: () => `logs?limit=${MAX_LOGS}`, key: once },
  series: { path: seriesPath },
  invite: { path: (state) => state.isInviting && 'invite' },
  curve: { key: (state) => [version(state), state.status.training.eval_base] },
  runs: { key: evaluation },
  report: {
    path: (state) => `report?run=${state.reported}`,
    key: (state) => [version(state), state.status.health.length],
  },
  improvement: { path: ({ status }) => status.given.achievement && 'improvement', key: evaluation },
  example: { path: () => 'answers?limit=8', key: once, take: chooseExample, isEmpty: (example) => !example },
  reading: {
    path: (state) => question(state.asked),
    key: () => '',
    take: withMore,
    isEmpty: (reading) => !reading?.groups.length,
  },
};

/** Keeps the node's part of `state` up to date. Of two requests for one name, only the later one counts. */
export class Reader {
  #state;
  #show;
  #done = new Map(); // what the state has, by name
  #open = new Map(); // the request under way, by name

  constructor(state, show) {
    this.#state = state;
    this.#show = show;
  }

  forgetAllBut(...kept) {
    this.forget([...this.#done.keys(), ...this.#open.keys()].filter((name) => !kept.includes(name)));
  }

  /** Treat these reads as out of date. */
  forget(names) {
    for (const name of names) {
      this.#done.delete(name);
      this.#open.delete(name);
    }
  }

  /** Forget the reads that are polled, and those whose key has changed while their view was closed. */
  forgetOld(names) {
    this.forget(names.filter((name) => !READS[name]?.key || this.#done.get(name) !== this.#wanted(name).key));
  }

  /** Take a command's reply in place of a read, which may have begun before the command. */
  replace(name, reply) {
    this.#open.delete(name);
    this.#show({ [name]: reply });
  }

  isLoading(name) {
    const { path } = this.#wanted(name);
    return Boolean(path) && !this.#done.get(name)?.startsWith(`${path} `);
  }

  async read(name) {
    const { key: hasKey, take = (reply) => reply, isEmpty } = READS[name] ?? {};
    const wanted = this.#wanted(name);
    const isCurrent = this.#done.get(name) === wanted.key && !this.#state.failures[name];
    if (!wanted.path || this.#open.get(name)?.path === wanted.path) return;
    if (hasKey && isCurrent && !isEmpty?.(this.#state[name])) return;
    this.#open.set(name, wanted);
    const reply = await request(wanted.path).catch((error) => error);
    if (this.#open.get(name) !== wanted) return;
    this.#open.delete(name);
    if (reply instanceof Error && !(reply instanceof Refusal)) return; // The banner tells of silence.
    this.#done.set(name, wanted.key);
    const failures = { ...this.#state.failures, [name]: reply instanceof Refusal ? reply.message : '' };
    this.#show(failures[name] ? { failures } : { failures, [name]: take(reply, this.#state) });
  }

  #wanted(name) {
    const { path: pathOf = () => name, key } = READS[name] ?? {};
    const path = pathOf(this.#state);
    return { path, key: `${path} ${key?.(this.#state)}` };
  }
}
