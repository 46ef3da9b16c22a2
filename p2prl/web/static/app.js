// The page: one EventSource, one state object, one render. Text of peers goes through lit-html's text bindings only.
import { html, nothing, render } from './vendor/lit-html.js';
import { answers, question } from './answers.js';
import { logs } from './logs.js';
import { overview, stateWord } from './overview.js';
import { peers } from './peers.js';
import { figuresOf } from './plots.js';
import { report } from './report.js';
import { runs } from './runs.js';
import { training } from './training.js';
import { weights } from './weights.js';

// `reads` are the routes that an open view polls. Each reply goes into the state under the route's name.
const PAGES = {
  overview: { title: 'Node', view: overview, reads: ['peers', 'credit', 'limits', 'swarms', 'usage'] },
  training: { title: 'Training', view: training, reads: [] },
  report: { title: 'Report', view: report, reads: [] },
  runs: { title: 'Runs', view: runs, reads: [] },
  peers: { title: 'Peers', view: peers, reads: ['peers', 'members', 'helpers'] },
  answers: { title: 'Answers', view: answers, reads: [] },
  weights: { title: 'Model', view: weights, reads: ['weights'] },
  logs: { title: 'Logs', view: logs, reads: [] },
};
const MAX_LOGS = 500;
const MAX_STEPS = 50;
const RETRY_MS = 3000;
const REFRESH_MS = 5000;
const READ_MS = 20000;
const LOGIN = 'You are not logged in: ';
const GONE = 'This node does not answer. It may have stopped: what you see below is old. Trying again.';
const LEFT = {
  stop: 'This node has left the swarm. To take part again, type: p2prl run',
  join: 'The node is looking for the other swarm. If it finds none, it comes back to this one.',
};

const state = {
  // From the node.
  status: null,
  figures: [],
  peers: [],
  members: null,
  helpers: null,
  inviteText: '',
  steps: [],
  logs: [],
  recipe: null,
  weights: null,
  series: { t: [] },
  curve: { t: [] },
  changes: [],
  runs: [],
  report: null,
  credit: null,
  limits: null,
  usage: null,
  swarms: [],
  found: null, // the swarms of the last search, or 'searching'
  example: null,
  improvement: null,
  reading: null,
  problem: '',
  mistake: {},
  // From the user.
  page: 'overview',
  invite: '',
  reported: '',
  draggedPower: null,
  typedLimit: '',
  window: 900,
  axis: 'step',
  smoothing: 0.6,
  zoom: null,
  peerOrder: 'online',
  peerFilter: '',
  openPeer: '',
  revoking: null, // the members among whom the owner is choosing, or 'done'
  choosing: null, // the helpers and offers among which the founder is choosing
  asked: { order: 'newest', step: '', beside: '', peer: '', task: '' },
  level: 'info',
  text: '',
  follow: true,
};
const actions = {
  show,
  get: (path) => get(path).catch(lost),
  send: (path, body) => send(path, body).catch(lost),
  search: () => search().catch(lost),
  ask: (asked) => ask(asked).catch(lost),
  reload(change) {
    show(change);
    refresh().catch(lost);
  },
};
let curveOf = '';
let runsOf = '';
let reportOf = '';
let improvementOf = '';
let source = null;
let gone = GONE;
let retry = 0;
let frame = 0;
let readAt = 0;

// Talking to the node.
async function get(path) {
  const reply = await fetch(`/api/v1/${path}`, { headers: { Accept: 'application/json' } });
  if (reply.status === 401) throw new Error(LOGIN + (await reply.json()).error.hint);
  if (!reply.ok) throw new Error(`HTTP ${reply.status}`);
  return reply.json();
}

/** Post a command, and return whether the node took it. A refusal is shown beside the controls. */
async function send(path, body = {}) {
  const reply = await fetch(`/api/v1/${path}`, { method: 'POST', body: JSON.stringify(body) });
  const answer = await reply.json();
  show(reply.ok ? { mistake: {} } : { mistake: { [path]: answer.error.message } });
  if (reply.ok && path in LEFT) gone = LEFT[path].replace('p2prl', () => state.status.node.command);
  if (reply.ok) show({ status: await get('status'), limits: await get('limits') });
  return reply.ok;
}

async function search() {
  show({ found: 'searching', mistake: {} });
  try {
    const reply = await fetch('/api/v1/search', { method: 'POST', body: '{}' });
    const answer = await reply.json();
    show(reply.ok ? { found: answer } : { mistake: { search: answer.error.message } });
  } finally {
    if (state.found === 'searching') show({ found: null });
  }
}

async function login() {
  const code = location.hash.slice(1);
  history.replaceState(null, '', '/#overview');
  const reply = await fetch('/login', { method: 'POST', body: JSON.stringify({ code }) });
  if (reply.ok) return;
  const { error } = await reply.json();
  throw new Error(`${error.message}. ${error.hint}`);
}

async function refetch() {
  const [status, figures, peers, steps, logs, recipe, changes] = await Promise.all(
    ['status', 'figures', 'peers', `steps?limit=${MAX_STEPS}`, `logs?limit=${MAX_LOGS}`, 'recipe', 'changes'].map(get),
  );
  gone = GONE;
  show({ status, figures, peers, steps, logs, recipe, changes, example: null, problem: '' });
  await refresh();
}

async function refresh() {
  if (document.hidden || state.problem || !state.status) return;
  const load = async (name) => show({ [name]: await get(name) });
  await Promise.all([refreshCurve(), refreshImprovement(), refreshSeries(), ...PAGES[state.page].reads.map(load)]);
  if (state.page === 'overview' && !state.example) {
    const groups = (await get('answers?limit=8')).groups.filter((group) => group.shown.answers.length);
    show({
      example: groups.find(({ shown }) => new Set(shown.answers.map((answer) => answer.reward)).size > 1) ?? groups[0],
    });
  }
  if (state.page === 'runs') await refreshRuns();
  if (state.page === 'report') await Promise.all([refreshRuns(), refreshReport()]);
  if (state.page === 'answers') {
    if (state.reading === null) await ask(state.asked);
    else if (!state.asked.limit && scrollY < 300 && Date.now() > readAt + READ_MS) await read(state.asked); // nothing moves while somebody reads on
  }
}

/** The curves are large, so they are fetched only after a new version or evaluation. */
async function refreshCurve() {
  const { swarm, training: run } = state.status;
  const key = [swarm.id, swarm.policy_version, run.step, run.eval_version, run.eval_reward, run.eval_base].join();
  if (key === curveOf || !['overview', 'training', 'runs'].includes(state.page)) return;
  show({ curve: await get('curve') });
  curveOf = key;
}

/** The node may have to ask the leader, so this too is fetched only after a new evaluation. */
async function refreshImprovement() {
  const { swarm, given, training: run } = state.status;
  const key = [swarm.id, run.eval_version].join();
  if (state.page !== 'overview' || !given.achievement || key === improvementOf) return;
  show({ improvement: await get('improvement') });
  improvementOf = key;
}

/** The node reads all runs from its disk, so they too are fetched only after a new evaluation. */
async function refreshRuns() {
  const { swarm, training: run } = state.status;
  const key = [swarm.id, run.eval_version, run.eval_reward].join();
  if (key === runsOf) return;
  show({ runs: await get('runs') });
  runsOf = key;
}

async function refreshReport() {
  const { reported } = state;
  const { swarm, health, training: run } = state.status;
  const key = [reported, swarm.id, run.step, run.eval_version, run.eval_reward, health.length].join();
  if (key === reportOf) return;
  const found = await get(`report?run=${reported}`);
  if (state.reported !== reported) return;
  show({ report: found });
  reportOf = key;
}

async function refreshSeries() {
  const names = figuresOf(state.figures, state.page).map((figure) => figure.name);
  if (!names.length || state.page === 'training') return;
  show({ series: await get(`series?name=${names}&since_s=${state.window}&points=600`) });
}

async function ask(asked) {
  show({ asked, reading: undefined });
  await read(asked).catch((error) => {
    show({ reading: null });
    throw error;
  });
}

async function read(asked) {
  readAt = Date.now();
  const reading = await get(question(asked));
  if (state.asked === asked) show({ reading });
}

function follow() {
  if (source || document.hidden) return;
  source = new EventSource('/api/v1/events');
  const on = (type, act) => source.addEventListener(type, (event) => act(event.data && JSON.parse(event.data)));
  on('open', () => refetch().catch(lost));
  on('error', () => lost(new Error(GONE)));
  on('reset', () => refetch().catch(lost));
  on('status', (status) => show({ status, problem: '' }));
  on('step', (step) => show({ steps: [...state.steps, step].slice(-MAX_STEPS) }));
  on('log', (line) => show({ logs: [...state.logs, line].slice(-MAX_LOGS) }));
  on('peer', () => get('peers').then((peers) => show({ peers }), lost));
}

function leave() {
  source?.close();
  source = null;
  clearTimeout(retry);
}

async function lost(error) {
  leave();
  const found = await get('status').then(
    () => error,
    (other) => other,
  ); // an EventSource doesn't say why it ended
  show({ problem: found.message?.startsWith(LOGIN) ? found.message : gone });
  clearTimeout(retry);
  retry = setTimeout(follow, RETRY_MS);
}

// Drawing.
function show(change) {
  Object.assign(state, change);
  if (!frame) frame = requestAnimationFrame(paint);
}

function paint() {
  frame = 0;
  render(head(), document.getElementById('head'));
  render(state.problem || nothing, document.getElementById('banner'));
  const main = document.getElementById('main');
  if (!state.status) {
    if (state.problem) main.textContent = '';
    return;
  }
  if (!main.dataset.page) main.textContent = '';
  main.dataset.page = state.page;
  main.classList.toggle('stale', Boolean(state.problem));
  render(PAGES[state.page].view(state, actions), main);
  document.title = `${state.problem ? 'no answer' : stateWord(state.status)} - p2prl ${state.status.node.name}`;
  if (state.page === 'logs' && state.follow) document.querySelector('.log').scrollTop = 1e9;
}

function head() {
  const link = ([page, { title }]) =>
    html`<a href="#${page}" aria-current=${page === state.page ? 'page' : nothing}>${title}</a>`;
  return html`
    <div class="who">
      <strong>p2prl</strong>
      <span id="name">${state.status?.node.name}</span>
      <span class="dim">${state.status && `in ${state.status.swarm.recipe}`}</span>
    </div>
    <nav aria-label="Pages">${Object.entries(PAGES).map(link)}</nav>
  `;
}

// Start.
function turn() {
  const page = location.hash.slice(1);
  show({ page: Object.hasOwn(PAGES, page) ? page : 'overview', reading: null });
  refresh().catch(lost);
}

async function start() {
  if (location.pathname === '/login' && location.hash.length > 1) await login();
  addEventListener('hashchange', turn);
  document.querySelector('.skip').onclick = (event) => {
    event.preventDefault();
    document.getElementById('main').focus();
  };
  document.addEventListener('visibilitychange', () => (document.hidden ? leave() : follow()));
  setInterval(() => refresh().catch(lost), REFRESH_MS);
  turn();
  follow();
}

start().catch((error) => show({ problem: error.message }));
