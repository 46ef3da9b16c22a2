// The peers view: who leads, and each node's share of the training data, latency and staleness.
import { html, nothing } from './vendor/lit-html.js';
import { bar, bytes, count, number, options, percent, row, seconds, short, table } from './words.js';

const MAX_ROWS = 200;
const ORDERS = {
  share: (one, two) => two.leader - one.leader || two.share - one.share,
  latency: (one, two) => two.rtt_s - one.rtt_s,
  staleness: (one, two) => two.behind - one.behind,
  name: (one, two) => one.name.localeCompare(two.name),
};

/** As `role_name` in telemetry/status.py. */
function roleOf({ role, leader }) {
  if (role === 'resting') return 'paused';
  if (leader) return 'leader';
  return ['full', 'rollout'].includes(role) ? 'worker' : role;
}

/** This node and its peers. */
export function nodesOf({ status: { node, swarm, policy, given, state }, peers }) {
  const own = {
    ...node,
    isOwn: true,
    role: state.now === 'paused' ? 'resting' : node.role,
    leader: swarm.role === 'leader',
    version: policy.version,
    behind: policy.version ? policy.behind : null,
    share: peers[0]?.our_share ?? given.share,
    rtt_s: null,
  };
  return [own, ...peers];
}

export function peers(state, { show }) {
  const nodes = nodesOf(state);
  const wanted = state.peerFilter.toLowerCase();
  const found = nodes
    .filter((node) => `${node.name} ${node.peer_id}`.toLowerCase().includes(wanted))
    .sort(ORDERS[state.peerOrder]);
  const orders = Object.keys(ORDERS).map((name) => [name, name]);
  const tile = (label, value) => html`
    <section>
      <span class="dim">${label}</span>
      <strong>${value}</strong>
    </section>
  `;
  const toggle = (node) => show({ openPeer: state.openPeer === node.peer_id ? '' : node.peer_id });
  const rows = found.slice(0, MAX_ROWS).map((node) => nodeRow(node, state, () => toggle(node)));
  return html`
    <div class="toolbar">
      <h1>Peers</h1>
      <label>
        Sort by
        <select @change=${(event) => show({ peerOrder: event.target.value })}>
          ${options(orders, state.peerOrder)}
        </select>
      </label>
      <input
        type="search"
        aria-label="Find a peer"
        placeholder="Find a peer"
        .value=${state.peerFilter}
        @input=${(event) => show({ peerFilter: event.target.value })}
      />
    </div>
    <div class="tiles">
      ${tile('Leader', nodes.find((node) => node.leader)?.name || short(state.status.swarm.leader))}
      ${tile('Nodes online', number(state.status.swarm.num_nodes))} ${tile('Step', number(state.status.training.step))}
      ${tile('Median latency', seconds(medianLatency(state.peers)))}
    </div>
    <section>
      <table id="peers">
        <thead>
          <tr>
            <th>Node</th>
            <th>Share</th>
            <th class="num">Latency</th>
            <th class="num">Staleness</th>
            <th class="num wide">Last heard</th>
          </tr>
        </thead>
        <tbody>
          ${rows}
        </tbody>
      </table>
      ${found.length > MAX_ROWS ? html`<p>And ${number(found.length - MAX_ROWS)} more.</p>` : nothing}
      ${
        state.peers.length
          ? nothing
          : html`
              <p>
                No peers yet.
                <a href="#overview">Invite somebody.</a>
              </p>
            `
      }
      <p class="dim about">
        Share is a node's part of the last 32 steps' training data. Staleness is how far a node's version is behind the
        newest. Peers choose their own names; click one for details.
      </p>
    </section>
    ${learners(state.status.training.learners, nodes)}
  `;
}

function medianLatency(rows) {
  const sorted = rows
    .map((peer) => peer.rtt_s)
    .filter((value) => value !== null)
    .sort((one, two) => one - two);
  const middle = (sorted.length - 1) / 2;
  return sorted.length ? (sorted[Math.floor(middle)] + sorted[Math.ceil(middle)]) / 2 : null;
}

const lastHeard = (node) => (node.seen_s >= 2 ? `${seconds(node.seen_s)} ago` : 'now');

function nodeRow(node, { openPeer, recipe }, toggle) {
  const isOpen = node.peer_id === openPeer;
  const isTooStale = node.behind > recipe?.learner.max_age;
  const role = (node.quarantined ? 'in quarantine' : roleOf(node)) + (node.isOwn ? ', this node' : '');
  return html`
    <tr>
      <td class="text">
        <button class="link" aria-expanded=${isOpen} @click=${toggle}>${node.name || short(node.peer_id)}</button>
        <div class=${node.quarantined ? 'bad' : node.leader ? 'ok' : 'dim'}>${role}</div>
      </td>
      <td>${percent(node.share)}${bar(node.share, 1, 'share of the training data')}</td>
      <td class="num">${seconds(node.rtt_s)}</td>
      <td class="num ${isTooStale ? 'bad' : ''}">${node.behind === null ? '-' : count(node.behind, 'step')}</td>
      <td class="num wide">${lastHeard(node)}</td>
    </tr>
    ${
      isOpen
        ? html`
            <tr>
              <td colspan="4">
                <dl>${details(node)}</dl>
              </td>
            </tr>
          `
        : nothing
    }
  `;
}

function details(node) {
  const rows = [row('Id', node.peer_id), row('Version', node.version || '-')];
  if (node.isOwn) return rows;
  const checked = `${count(node.groups, 'group')} accepted, ${number(node.refused)} refused; trust ${percent(
    node.trust,
  )}`;
  return [
    ...rows,
    row('Software', node.software || '-'),
    row('Last heard', lastHeard(node)),
    row('Traffic since this start', `${bytes(node.received_bytes)} received, ${bytes(node.sent_bytes)} sent`),
    node.groups || node.refused ? row('Checked since this start', checked) : nothing,
  ];
}

/** The committee's work on the last versions. */
function learners(work, nodes) {
  const rows = Object.entries(work)
    .map(([id, each]) => ({ id, ...each }))
    .filter((each) => each.parts);
  const columns = [
    ['Node', ({ id }) => nodes.find((node) => node.peer_id === id)?.name || short(id), 'text'],
    ['Gradient', (each) => percent(each.share), 'num'],
    ['Tokens/s', (each) => number(each.tokens_per_s), 'num'],
    ['Checked', (each) => `${each.checked} of ${each.parts}`, 'num'],
  ];
  return rows.length
    ? html`
        <section>
          <h2>Learners</h2>
          ${table('learners', columns, rows)}
        </section>
      `
    : nothing;
}
