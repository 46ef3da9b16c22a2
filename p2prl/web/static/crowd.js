// A picture of the whole swarm, with one mark for each node. Shapes differ too, for those who can't tell the colours apart.
import { html } from './vendor/lit-html.js';
import { number, short } from './words.js';

const MAX_MARKS = 1000;
const KINDS = {
  leads: 'leading',
  trains: 'training',
  generates: 'generating',
  waits: 'being checked',
  rests: 'resting',
  away: 'away',
};

function kindOf(node) {
  if (['left', 'silent'].includes(node.presence) || node.quarantined) return 'away';
  if (node.leader) return 'leads';
  if (['resting', 'relay'].includes(node.role)) return 'rests';
  if (node.work?.includes('gradients')) return 'trains';
  if (node.checked) return 'waits';
  return node.tokens_per_s || node.work ? 'generates' : 'rests';
}

/** `choose` is called with a node whose mark is clicked. The table offers the same to the keyboard. */
export function crowd(nodes, choose) {
  const groups = Object.keys(KINDS)
    .map((kind) => [kind, nodes.filter((node) => kindOf(node) === kind)])
    .filter(([, members]) => members.length);
  const mark = (kind, node) => html`
    <i
      class="mark ${kind} ${node.isOwn ? 'own' : ''}"
      title="${node.name || short(node.peer_id)}${node.isOwn ? ' (you)' : ''}: ${KINDS[kind]}"
      @click=${() => choose(node)}
    ></i>
  `;
  const marks = groups.flatMap(([kind, members]) => members.map((node) => mark(kind, node)));
  const key = ([kind, members]) =>
    html`<span><i class="mark ${kind}"></i> ${KINDS[kind]}: ${number(members.length)}</span>`;
  return html`
    <section id="crowd">
      <div class="marks" aria-hidden="true">${marks.slice(0, MAX_MARKS)}</div>
      <div class="legend">${groups.map(key)}<span class="dim">Your node has a frame.</span></div>
    </section>
  `;
}
