// The first page: the swarm, this computer, and its controls.
import { html, nothing } from './vendor/lit-html.js';
import { amount, bytes, count, number, plain, row, short, table } from './words.js';
import { card, cards, panels } from './plots.js';
import { picture } from './picture.js';

const MAX_PEERS = 8;
const score = (value) => (value === null ? '-' : value.toFixed(2));
const COLOURS = { working: 'ok', degraded: 'bad' };
const DOES = { full: 'It writes answers to tasks.', rollout: 'It writes answers to tasks.', learner: 'It is ready to train the model.',
  relay: 'It connects other computers.' };
const STATES = { starting: 'It is loading the model.', joining: 'It is looking for the swarm.', draining: 'It finishes its work, then stops.',
  stopping: 'It is stopping.', degraded: 'It has a problem: see below.' };
const PAUSES = { 'for an hour': '1h', 'for 8 hours': '8h', 'until 8:00': 'until 8:00', 'until I say so': '' };

export function overview(state, send, span) {
  const [[, rewards] = ['', []], ...others] = panels(state.figures, 'overview');
  return html`<h1>${state.recipe?.title || `The swarm ${state.status.swarm.recipe}`}</h1>
    <p class="lead">People lend their computers to teach this to ${model(state.recipe)}, without a data centre. The
      computers write answers to tasks, and the model learns from the better ones. This page is the view from one of them.</p>
    <div class="cards halves"><div>${rewards.length ? card(state.curve, ['How good the model is', rewards], progress(state.status.training), 'by training step') : nothing}
      ${members(state)}${learners(state)}${example(state)}</div>
      <div>${here(state, send)}${gave(state)}${limits(state, send)}${swarms(state, send)}</div></div>
    <h2>More figures</h2>${span}${cards(state.series, others)}`;
}

const progress = (train) => html`
  <p class="big"><span>${score(train.reward_first)}</span> <span aria-label="then">→</span> <strong>${score(train.reward_last)}</strong></p>
  <p>Mean score of its answers at the start and now, ${Object.keys(train.reward_functions ?? {}).length ? '' : 'where 1 is perfect, '}after ${count(train.step, 'training step')}.
    ${train.eval_reward === null ? nothing : html`On tasks that it never trained on, version ${train.eval_version} gets
      <strong>${score(train.eval_reward)}</strong>${train.eval_base === null ? '' : `, and before the training ${score(train.eval_base)}`}.
      ${train.eval_nodes > 1 ? `${train.eval_nodes} computers found this, ${score(train.eval_spread)} apart.` : ''}`}
</p>`;

/** A task with its best and its worst answer. */
function example({ example: group }) {
  if (!group) return nothing;
  const answers = group.shown.answers.toSorted((one, two) => two.reward - one.reward);
  const [best, worst] = [answers[0], answers.at(-1)];
  const answer = (each, now) => html`<p>An answer with score <strong>${score(each.reward)}</strong>${now}:</p>
    <pre>${each.turns.filter((turn) => turn.drawn).map((turn) => turn.text).join('\n') || '(nothing)'}</pre>`;
  return html`<section id="example"><h2>A task that it learned from</h2><pre>${group.shown.prompt}</pre>
    ${best.reward > worst.reward ? [answer(best, ', more likely from now on'), answer(worst, ', less likely')] : answer(best, '')}
    <p><a href="#answers">More answers</a></p></section>`;
}

function model(recipe) {
  const source = recipe?.model?.source ?? '';
  return !source || source.startsWith('builtin:') ? 'a small language model' : `the language model ${source.replace(/^.*[:/]|(@|==).*$/g, '')}`;
}

const refusal = (text) => (text ? html`<p class="bad" role="alert">${text}</p>` : nothing);

const problems = (health) => html`<ul class="health">${health.map((item) => html`<li>
  <strong class=${item.level === 'error' ? 'bad' : 'warn'}>${item.level}:</strong> ${item.message}
  ${item.fix ? html`<br><span class="dim">To do: ${item.fix}</span>` : nothing}</li>`)}</ul>`;

function members({ status: { node, swarm, state: { now } }, peers }) {
  const others = peers.filter((peer) => peer.version || peer.groups).toSorted((one, two) => two.groups - one.groups);
  const rests = (peer) => (peer.role === 'resting' ? html`<span class="dim">rests</span>` : nothing);
  const leads = html`<span class="dim">trains the model now</span>`;
  return html`<section><h2>Who takes part</h2><p>${count(swarm.peers_alive + 1, 'computer')}${swarm.peers_alive ? ', with this one' : ': this one'}.</p>
    <ul class="members"><li><strong>${node.name}</strong> <span class="dim">this computer</span> ${swarm.role === 'leader' && now !== 'paused' ? leads : nothing}</li>
      ${others.slice(0, MAX_PEERS).map((peer) => html`<li>${peer.name} ${peer.leader && peer.role !== 'resting' ? leads : rests(peer)}</li>`)}</ul></section>`;
}

/** The committee's work on the last versions. */
function learners({ status: { node, training }, peers }) {
  const rows = Object.entries(training.learners).map(([id, work]) => ({ id, ...work })).filter((each) => each.parts);
  const name = ({ id }) => [node, ...peers].find((peer) => peer.peer_id === id)?.name || short(id);
  return rows.length ? html`<section><h2>Who trains the model</h2>${table('learners', [['computer', name],
    ['share', (each) => amount(each.share, '%'), 'num'], ['tokens/s', (each) => number(each.tokens_per_s), 'num'],
    ['parts checked', (each) => `${each.checked} of ${each.parts}`, 'num']], rows)}</section>` : nothing;
}

function here({ status: { node, swarm, state: now, rates, health }, mistake }, send) {
  const rests = now.now === 'paused';
  const why = now.now === 'degraded' ? '' : now.why;
  const does = STATES[now.now] ?? (swarm.role === 'leader' ? 'It trains the model for all now.' : DOES[node.role] ?? '');
  const pause = (event) => { event.preventDefault(); send('pause', { time: new FormData(event.target).get('time') }); };
  return html`<section><h2>This computer</h2>
    <p role="status"><span id="state" class="badge ${COLOURS[now.now] ?? 'warn'}">${why && !rests ? 'waiting' : now.now}</span>
      <span id="why">${why ? `${rests ? 'It rests' : 'It waits'}: ${why}.` : does}</span></p>
    ${rests ? nothing : html`<p>It writes ${number(Math.round(rates.rollout_tokens_per_s))} pieces of words a second, sends
      ${amount(rates.up_bytes_per_s, 'bytes/s')} and receives ${amount(rates.down_bytes_per_s, 'bytes/s')}.</p>`}
    ${now.reasons.includes('user') ? html`<button id="resume" @click=${() => send('resume')}>Go on</button>` : html`
      <form id="pause" @submit=${pause}><button>Let it rest</button><label><span class="dim">how long</span>
        <select name="time">${Object.entries(PAUSES).map(([text, time]) => html`<option value=${time}>${text}</option>`)}</select></label></form>`}
    ${refusal(mistake.pause ?? mistake.resume)}${health.length ? problems(health) : nothing}</section>`;
}

function gave({ status: { given, swarm, training }, credit, recipe }) {
  const refused = Object.entries(given.refused).map(([why, times]) => `${number(times)} ${plain(why)}`).join(', ');
  const share = ({ groups, of_groups: all }) => (groups ? `${count(groups, 'group')}, ${amount(groups / all, '%')} of all` : 'none');
  return html`<section id="gave"><h2>What this computer gave</h2>
    <p class="dim">A group is several answers to one task.</p>
    <dl>${credit ? html`${row('used today', share(credit.today))}
        ${row('used so far', `${share(credit.ever)}, in ${count(credit.ever.versions, 'version')}`)}` : nothing}
      ${row('since its start', `${count(given.groups, 'group')} written, ${number(given.waiting)} not used yet${given.too_old ? `, ${number(given.too_old)} grew too old` : ''}`)}
      ${row('refused', refused || 'none')}${row('sent', bytes(given.sent_bytes))}</dl>
    ${credit?.ever.groups ? picture('my-part', 'A picture of it to share', 'My computer helps to teach a language model:', recipe?.title ?? '',
      `Its answers scored ${score(training.reward_first)} at the start, and ${score(training.reward_last)} now.${Object.keys(training.reward_functions ?? {}).length ? '' : ' 1 is perfect.'}`,
      `${amount(credit.ever.groups / credit.ever.of_groups, '%')} of what it learned from was written by my computer.`, `Swarm ${swarm.recipe}, p2prl`) : nothing}</section>`;
}

const swarms = ({ swarms: known = [], mistake }, send) => html`<section id="swarm"><h2>Another swarm</h2>
  <form @submit=${(event) => { event.preventDefault(); send('join', { swarm: new FormData(event.target).get('swarm') }); }}>
    <input name="swarm" required list="known" aria-label="Swarm" placeholder="its invite or name">
    <datalist id="known">${known.map(({ name, task }) => html`<option value=${name}>${task}</option>`)}</datalist><button>Join it instead</button></form>${refusal(mistake.join ?? mistake.stop)}
  <button id="leave" @click=${() => confirm('The node stops. To start it again: p2prl run\nAs a service, it comes back with the machine, until: p2prl service remove') && send('stop')}>Leave this swarm</button></section>`;

function limits({ limits: report, mistake }, send) {
  if (!report) return nothing;
  const save = (event) => {
    event.preventDefault();
    const values = Object.fromEntries(new FormData(event.target));
    send('limits', Object.fromEntries(report.limits.filter((each) => values[each.name] !== each.value)
      .map((each) => [each.name, values[each.name] || 'off'])));
  };
  return html`<section><details><summary><h2>When it may work</h2> <span class="dim">${report.limits.filter((each) => each.value && each.name !== 'battery')
      .map((each) => `${plain(each.name)}: ${each.value}`).join(', ') || 'at any time'}</span></summary>
    <form id="limits" @submit=${save}>${report.limits.map((each) => html`<label>${each.text}
      <input name=${each.name} .value=${each.value} placeholder="no limit; such as ${each.example}">
      ${each.note ? html`<span class="warn">${each.note}</span>` : nothing}</label>`)}<button>Save</button></form>${refusal(mistake.limits)}</details></section>`;
}
