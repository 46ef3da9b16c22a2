// The page: one EventSource, one state object, one render. Text of peers goes through lit-html's text bindings only.
import { html, nothing, render } from './vendor/lit-html.js';
import { amount, bytes, number, plain, row, seconds, short, table, time } from './words.js';
import { cards, draw, panels } from './plots.js';
import { weights } from './weights.js';
import { answers, question } from './answers.js';
import { overview } from './overview.js';

const PAGES = { overview: 'This swarm', peers: 'Peers', training: 'Training', answers: 'Answers', weights: 'Model', logs: 'Logs' };
const WINDOWS = { '15 minutes': 900, '6 hours': 21600, '7 days': 604800 };
const MAX_LOGS = 500;
const MAX_STEPS = 50;
const RETRY_MS = 3000;
const REFRESH_MS = 5000;
const READ_MS = 20000;
const LOGIN = 'You are not logged in: ';
const GONE = 'This node does not answer. It may have stopped: what you see below is old. Trying again.';
const LEFT = { stop: 'This computer has left the swarm. To take part again, type: p2prl run',
  join: 'The node is looking for the other swarm. If it finds none, it comes back to this one.' };

const state = { status: null, figures: [], peers: [], steps: [], logs: [], recipe: null, weights: null, series: {}, curve: {}, problem: '',
  mistake: '', credit: null, limits: null, example: null,
  page: 'overview', reading: null, asked: { order: 'newest', step: '', beside: '', peer: '', task: '' }, window: 900, level: 'info', text: '', follow: true };
let source = null;
let gone = GONE;
let retry = 0;
let frame = 0;
let readAt = 0;

// Talking to the node.
async function get(path) {
  const reply = await fetch(`/api/v1/${path}`, { headers: { Accept: 'application/json' } });
  if (reply.status === 401) throw new Error(LOGIN + (await reply.json()).error.hint);
  if (!reply.ok) throw new Error('HTTP ' + reply.status);
  return reply.json();
}

/** Change the pause or the limits; a wrong value is shown beside the controls. */
async function send(path, body = {}) {
  const reply = await fetch(`/api/v1/${path}`, { method: 'POST', body: JSON.stringify(body) });
  const answer = await reply.json();
  show(reply.ok ? { mistake: '' } : { mistake: { [path]: answer.error.message } });
  if (reply.ok && path in LEFT) gone = LEFT[path];
  if (reply.ok) show({ status: await get('status'), limits: await get('limits') });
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
  const [status, figures, peers, steps, logs, recipe] = await Promise.all(['status', 'figures', 'peers',
    `steps?limit=${MAX_STEPS}`, `logs?limit=${MAX_LOGS}`, 'recipe'].map(get));
  gone = GONE;
  show({ status, figures, peers, steps, logs, recipe, example: null, problem: '' });
  await refresh();
}

async function refresh() {
  if (document.hidden || state.problem) return;
  const names = panels(state.figures, state.page).flatMap(([, figures]) => figures.map((each) => each.name));
  if (names.length) show({ series: await get(`series?name=${names}&since_s=${state.window}&points=600`) });
  if (['overview', 'peers'].includes(state.page)) show({ peers: await get('peers') });
  if (state.page === 'overview') show({ curve: await get('curve'), credit: await get('credit'), limits: await get('limits'), swarms: await get('swarms') });
  if (state.page === 'overview' && !state.example) {
    const groups = (await get('answers?limit=8')).groups.filter((group) => group.shown.answers.length);
    show({ example: groups.find(({ shown }) => new Set(shown.answers.map((answer) => answer.reward)).size > 1) ?? groups[0] });
  }
  if (state.page === 'weights') show({ weights: await get('weights') });
  if (state.page === 'answers') {
    if (state.reading === null) await ask(state.asked);
    else if (!state.asked.limit && scrollY < 300 && Date.now() > readAt + READ_MS) await read(state.asked);  // nothing moves while somebody reads on
  }
}

async function ask(asked) {
  show({ asked, reading: undefined });
  await read(asked).catch((error) => { show({ reading: null }); throw error; });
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
  const found = await get('status').then(() => error, (other) => other);  // an EventSource doesn't say why it ended
  show({ problem: found.message?.startsWith(LOGIN) ? found.message : gone });
  clearTimeout(retry);
  retry = setTimeout(follow, RETRY_MS);
}

// Drawing.
function show(change) {
  Object.assign(state, change);
  frame ||= requestAnimationFrame(paint);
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
  render({ peers, training, logs, weights: () => weights(state, plots()),
    overview: () => overview(state, (path, body) => send(path, body).catch(lost), span()),
    answers: () => answers(state, (asked) => ask(asked).catch(lost)) }[state.page](), main);
  document.title = `p2prl ${state.status.node.name}`;
  draw(panels(state.figures, state.page).map(([, figures], place) => [state.page === 'overview' && !place ? state.curve : state.series, figures]), state.curve);
  if (state.page === 'logs' && state.follow) document.querySelector('.log').scrollTop = 1e9;
}

const head = () => html`<strong>p2prl</strong>${state.status ? html`<span id="name">${state.status.node.name}</span>
    <span class="dim">in swarm ${state.status.swarm.recipe}</span>` : nothing}
  <nav aria-label="Pages">${Object.entries(PAGES).map(([page, title]) => html`
    <a href="#${page}" aria-current=${page === state.page ? 'page' : nothing}>${title}</a>`)}</nav>`;

const plots = () => html`${span()}${cards(state.series, panels(state.figures, state.page))}`;

const span = () => html`<form><label>Show the last <select id="window" @change=${(event) => { show({ window: Number(event.target.value) }); refresh().catch(lost); }}>
      ${Object.entries(WINDOWS).map(([name, s]) => html`<option value=${s} ?selected=${s === state.window}>${name}</option>`)}
    </select></label></form>`;

function peers() {
  return html`<h1>Peers</h1><section><p class="dim">Peers choose their own names. Accepted and refused count their groups of
      answers: with each refused one, this node trusts the peer less.</p>
    ${table('peers', [['Name', (peer) => html`${peer.name}<br><code class="dim" title=${peer.peer_id}>${short(peer.peer_id)}</code>`, 'text'],
      ['Role', (peer) => peer.role + (peer.leader ? ', leader' : '')], ['Version', (peer) => html`<code>${peer.version || '-'}</code>`],
      ['Accepted', (peer) => number(peer.groups), 'num'], ['Refused', (peer) => number(peer.refused), 'num'],
      ['Trust', (peer) => (peer.quarantined ? html`<span class="bad">quarantine</span>` : amount(peer.trust, '%')), 'num'],
      ['Ping', (peer) => (peer.rtt_s === null ? '-' : seconds(peer.rtt_s)), 'num'],
      ['Received', (peer) => bytes(peer.received_bytes), 'num'], ['Sent', (peer) => bytes(peer.sent_bytes), 'num'],
      ['Last heard', (peer) => (peer.seen_s < 2 ? 'now' : `${seconds(peer.seen_s)} ago`)]], state.peers)}
    ${state.peers.length ? nothing : html`<p>No peers yet.</p>`}</section>`;
}

function training() {
  const sections = Object.entries(state.recipe ?? {}).filter(([, value]) => value && typeof value === 'object');
  return html`<h1>Training</h1><section><h2>Recipe: ${state.status.swarm.recipe}</h2>${sections.map(([name, values]) => html`<details><summary>${plain(name)}</summary>
      <dl>${Object.entries(values).map(([key, value]) => row(plain(key), JSON.stringify(value)))}</dl></details>`)}</section>
    ${plots()}<section><h2>Last steps</h2>${table('steps', [['Step', (step) => step.step, 'num'],
      ['Version', (step) => html`<code>${step.version}</code>`], ['Time', (step) => time(step.at * 1000)],
      ['Reward', (step) => number(step.reward_mean), 'num'],
      ['Groups', (step) => step.num_groups, 'num']], state.steps.toReversed())}</section>`;
}

function logs() {
  const levels = ['debug', 'info', 'warning', 'error', 'critical'];
  const lowest = levels.indexOf(state.level);
  const lines = state.logs.filter((line) => levels.indexOf(line.level) >= lowest).map((line) => [line, words(line)])
    .filter(([, text]) => text.toLowerCase().includes(state.text.toLowerCase()));
  return html`<h1>Logs</h1><form @submit=${(event) => event.preventDefault()}>
    <label>Level <select id="level" @change=${(event) => show({ level: event.target.value })}>${levels.map((level) => html`
      <option ?selected=${level === state.level}>${level}</option>`)}</select></label>
    <label>Filter <input id="filter" type="search" .value=${state.text} @input=${(event) => show({ text: event.target.value })}></label>
    <label><input type="checkbox" .checked=${state.follow} @change=${(event) => show({ follow: event.target.checked })}> scroll to the newest</label></form>
    <section><ul class="log" tabindex="0" aria-label="Log lines">${lines.map(([line, text]) => html`<li
      class=${{ warning: 'warn', error: 'bad', critical: 'bad', debug: 'dim' }[line.level] ?? ''}>${text}</li>`)}</ul></section>`;
}

function words(line) {
  const values = Object.entries(line.values).map(([key, value]) => `${key}=${typeof value === 'number' ? number(value) : value}`);
  return `${time(line.t)} ${line.level.padEnd(8)} ${line.component.padEnd(10)} ${line.event}  ${values.join(' ')}`
    + (line.exc ? `  exc=${line.exc.split('\n').at(-1)}` : '');
}

// Start.
function turn() {
  const page = location.hash.slice(1);
  show({ page: page in PAGES ? page : 'overview', reading: null });
  refresh().catch(lost);
}

async function start() {
  if (location.pathname === '/login' && location.hash.length > 1) await login();
  addEventListener('hashchange', turn);
  document.querySelector('.skip').onclick = (event) => { event.preventDefault(); document.getElementById('main').focus(); };
  document.addEventListener('visibilitychange', () => (document.hidden ? leave() : follow()));
  setInterval(() => refresh().catch(lost), REFRESH_MS);
  turn();
  follow();
}

start().catch((error) => show({ problem: error.message }));
