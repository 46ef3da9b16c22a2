// The page: one state object and one render. Text of peers goes through lit-html's text bindings only.
import { html, nothing, render } from './vendor/lit-html.js';
import { answers } from './answers.js';
import { Refusal, request, watch } from './connection.js';
import { ignoreRepeats } from './controls.js';
import { logs } from './logs.js';
import { overview, stateWord } from './overview.js';
import { peers } from './peers.js';
import { MAX_LOGS, MAX_STEPS, Reader } from './reads.js';
import { report } from './report.js';
import { runs } from './runs.js';
import { training } from './training.js';
import { weights } from './weights.js';
import { refusal, sentence, time } from './words.js';

// An open view polls its `reads`, and is marked as loading until it has them. It does not wait for its `extras`.
const PAGES = {
  overview: {
    title: 'Node',
    view: overview,
    reads: ['peers', 'credit', 'limits', 'curve', 'series'],
    extras: ['usage', 'swarms', 'example', 'improvement', 'invite'],
  },
  training: { title: 'Training', view: training, reads: ['curve', 'steps'] },
  report: { title: 'Report', view: report, reads: ['report'], extras: ['runs'] },
  runs: { title: 'Runs', view: runs, reads: ['runs', 'curve'] },
  peers: { title: 'Peers', view: peers, reads: ['peers', 'members', 'helpers'] },
  answers: { title: 'Answers', view: answers, reads: ['reading'] },
  weights: { title: 'Model', view: weights, reads: ['weights', 'series'] },
  logs: { title: 'Logs', view: logs, reads: ['logs'] },
};
const SHARED_READS = ['figures', 'recipe', 'changes'];
const CHANGED_BY = { limits: 'limits', revoke: 'members', helpers: 'helpers' }; // the read that a command's reply replaces
const VERDICTS = { report: null, weights: null, reading: null }; // These would mislead if they were old, even for a moment.
const REFRESH_MS = 5000;
const UNCONFIRMED = 'The node has not confirmed this. Try again when it answers.';
const LEFT = {
  stop: (command) => `This node has left the swarm. To take part again, type: ${command} run`,
  join: () => 'The node is looking for the other swarm. If it finds none, it comes back to this one.',
};

const state = {
  // From the node.
  status: null,
  figures: [],
  peers: [],
  members: null,
  helpers: null,
  invite: '',
  steps: [],
  logs: [],
  recipe: null,
  series: { t: [] },
  curve: { t: [] },
  changes: [],
  runs: [],
  credit: null,
  limits: null,
  usage: null,
  swarms: [],
  found: null, // the swarms of the last search
  example: null,
  improvement: null,
  ...VERDICTS,
  // About the connection.
  problem: '', // why nothing on the page is current
  leftBy: '', // the command of LEFT that the node has taken
  failures: {}, // why the node has refused a read, by its name
  commands: {}, // `isPending` or the `mistake` of the last command, by its control
  // From the user.
  page: 'overview',
  isInviting: false,
  copied: '',
  reported: '',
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
  heldLogs: null, // the lines that stay in place while the reader has scrolled back
};
const reader = new Reader(state, show);
const actions = { show, send, reload, note };
let frame = 0;

// Talking to the node.
const readsOf = (page) => [...SHARED_READS, ...PAGES[page].reads, ...(PAGES[page].extras ?? [])];

async function refresh() {
  if (document.hidden || state.problem || !state.status) return;
  const hadFigures = state.figures.length > 0;
  await Promise.all(
    readsOf(state.page).map(async (name) => {
      await reader.read(name);
      if (name === 'figures' && !hadFigures && readsOf(state.page).includes('series')) await reader.read('series');
    }),
  );
}

/** Change the state, and read what that calls for. The reads `names` are repeated in any case. */
function reload(change, ...names) {
  reader.forget(names);
  show(change);
  return refresh();
}

/** Set what is shown beside a control. */
function note(control, outcome = {}) {
  show({ commands: { ...state.commands, [control]: outcome } });
}

/** Post a command, and return the node's reply, or null if it has not taken it. */
async function send(path, body = {}, control = path) {
  if (state.commands[control]?.isPending) return null;
  note(control, { isPending: true });
  try {
    const reply = await request(path, body);
    if (path in LEFT) show({ leftBy: path });
    else show({ status: await request('status').catch(() => state.status) });
    if (path in CHANGED_BY) reader.replace(CHANGED_BY[path], reply);
    note(control);
    return reply;
  } catch (error) {
    note(control, { mistake: error instanceof Refusal ? error.message : UNCONFIRMED });
    return null;
  }
}

function hear(status) {
  const isBack = !state.status || state.problem;
  if (status.node.boot_id !== state.status?.node.boot_id) show({ leftBy: '' });
  show({ status, problem: '' });
  if (isBack) reset();
}

function reset() {
  reader.forgetAllBut(state.reading?.groups.length ? 'reading' : '', 'example'); // These would move under the reader's eyes.
  reload({});
}

function lose(heardAt, refused) {
  let problem = 'This node does not answer. It may be stopped or suspended.';
  if (heardAt) problem += ` What you see is from ${time(heardAt)}.`;
  if (state.leftBy) problem = LEFT[state.leftBy](state.status.node.command);
  if (refused?.code === 'not_logged_in') problem = `You are not logged in. ${sentence(loginFailure || refused.hint)}`;
  else if (refused) problem = `The node refuses this page, since ${refused.message}`;
  show({ problem });
}

// Drawing.
function show(change) {
  Object.assign(state, change);
  if (!frame) frame = requestAnimationFrame(paint);
}

function paint() {
  frame = 0;
  const { view, reads } = PAGES[state.page];
  const main = document.getElementById('main');
  const isLoading = !state.status || reads.some((name) => reader.isLoading(name));
  render(head(), document.getElementById('head'));
  render(state.problem || nothing, document.getElementById('banner'));
  document.getElementById('loading').hidden = !isLoading || Boolean(state.problem);
  if (!state.status) return;
  main.dataset.page = state.page;
  main.ariaBusy = isLoading;
  main.classList.toggle('stale', Boolean(state.problem));
  const failures = readsOf(state.page)
    .filter((name) => state.failures[name])
    .map((name) => refusal(`A part of this view is missing or old, since ${state.failures[name]}`));
  render(html`${failures}${view(state, actions)}`, main);
  document.title = `${stateWord(state)} - p2prl ${state.status.node.name}`;
  if (state.page === 'logs' && !state.heldLogs) document.querySelector('.log').scrollTop = 1e9;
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
  const name = location.hash.slice(1);
  const page = Object.hasOwn(PAGES, name) ? name : 'overview';
  if (state.status) reader.forgetOld(PAGES[page].reads);
  reload({ page, isInviting: false, heldLogs: null, ...VERDICTS }, ...Object.keys(VERDICTS));
}

/** Return why the code in the address was refused, or "". A browser that has a session does not need it. */
async function login() {
  const code = location.hash.slice(1);
  if (location.pathname !== '/login' || !code) return '';
  history.replaceState(null, '', '/#overview');
  return request('/login', { code }).then(
    () => '',
    (error) => (error instanceof Refusal ? error.message : ''),
  );
}

const loginFailure = await login();
addEventListener('hashchange', turn);
document.querySelector('.skip').onclick = (event) => {
  event.preventDefault();
  document.getElementById('main').focus();
};
ignoreRepeats();
turn();
setInterval(refresh, REFRESH_MS);
watch(
  {
    status: hear,
    reset,
    step: (step) => show({ steps: [...state.steps.filter((each) => each.step < step.step), step].slice(-MAX_STEPS) }),
    log: (line) => show({ logs: [...state.logs, line].slice(-MAX_LOGS) }),
    peer: () => state.status && reader.read('peers'),
  },
  lose,
);
