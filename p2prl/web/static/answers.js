// The page of answers. Foreign texts go through text bindings only.
import { html, nothing } from './vendor/lit-html.js';
import { count, number } from './words.js';
import { picture } from './picture.js';

const ORDERS = ['newest', 'best', 'worst'];
const MORE = 8;
const MAX_GROUPS = 64;

export const question = ({ limit = MORE, ...asked }) => `answers?${new URLSearchParams({ ...asked, limit })}`;

export function answers({ reading, asked, status, recipe }, ask) {
  const field = (name, label, type) => html`<label>${label} <input name=${name} type=${type} min="0" .value=${asked[name]}></label>`;
  const submit = (event) => { event.preventDefault(); ask(Object.fromEntries(new FormData(event.target))); };
  const { limit = MORE } = asked;
  const groups = reading?.groups.map((each) => group(each, status.swarm.recipe, recipe?.title));
  return html`<h1>Answers</h1><p class="dim">Groups of answers to one task each, from which the model learned. Answers with more
      than their group's mean reward become more likely.</p>
    <form id="ask" @submit=${submit}><label>Show the <select name="order">${ORDERS.map((order) => html`
        <option ?selected=${order === asked.order}>${order}</option>`)}</select></label>
      ${field('step', 'of version', 'number')}${field('beside', 'beside version', 'number')}
      ${field('peer', 'by', 'text')}${field('task', 'with the words', 'search')}
      <button>Show</button></form>
    ${reading ? html`${reading.note ? html`<p class="warn">${reading.note}</p>` : nothing}
      ${asked.beside ? html`<div class="cards pairs">${groups}</div>` : groups}
      ${reading.groups.length || reading.note ? nothing : html`<p>No such answers yet.</p>`}
      ${asked.beside || reading.groups.length < limit || limit >= MAX_GROUPS ? nothing : html`
        <button id="more" @click=${() => ask({ ...asked, limit: limit + MORE })}>More</button>`}` : html`<p>Asking the node.</p>`}`;
}

/** Equal answers once each, with their number. */
const distinct = (all) => [...Map.groupBy(all, JSON.stringify).values()].map((same) => [same[0], same.length]);

/** A turn's text; where several versions drew it, each one's step follows its part. */
const words = ({ text, pieces }) => (pieces.length > 1 ? pieces.map((piece) => html`${piece.text}<sup
  title="drawn by version ${piece.step}">${piece.step}</sup>`) : text || '(nothing)');

const group = ({ version, name, reward_mean: mean, shown }, swarm, title) => html`<section class="group">
  <h2>Mean reward ${number(mean)} <span class="dim">version <code>${version}</code>, by ${name}</span></h2>
  <pre>${shown.prompt}</pre>${shown.error ? html`<p class="bad">${shown.error}</p>` : nothing}
  <ul>${distinct(shown.answers).map(([answer, times]) => html`<li><strong class=${answer.reward >= 1 ? 'ok' : answer.reward > 0 ? 'warn' : 'bad'}>
      ${number(answer.reward)}</strong> <span class="dim">${answer.detail}, ${count(answer.num_tokens, 'token')}${answer.finish_reason === 'stop' ? '' : ', cut'}${times > 1 ? `, ${times} times` : ''}</span>
    ${picture('answer', 'As a picture', `Task: ${shown.prompt}`, ...answer.turns.map((turn) => `${turn.drawn ? 'The model' : 'Task'}: ${turn.text}`),
      `Score ${number(answer.reward)}${answer.rewards ? '' : ' of 1'}: ${answer.detail}`, `${title ?? ''}\nSwarm ${swarm}, version ${version}, p2prl`)}
    ${answer.turns.map((turn) => html`<pre class=${turn.drawn ? nothing : 'dim'}>${words(turn)}</pre>`)}</li>`)}</ul></section>`;
