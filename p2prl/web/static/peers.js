// The peers view: who is online and who leads, and each node's connection, device, speed and contribution.
import { html, nothing } from './vendor/lit-html.js';
import { crowd } from './crowd.js';
import { helpers } from './helpers.js';
import { members } from './members.js';
import { bytes, count, number, options, percent, row, seconds, short, table } from './words.js';

const MAX_ROWS = 200;
const MIN_CROWD = 6; // With fewer nodes, the table shows all at a glance.
const MIN_SPEED_UP = 1.1; // A smaller estimate is no gain to speak of.
const MOST_COUNTED = 0.9; // of the run's groups; below that, the table says what it covers
const RANKS = { online: 0, unknown: 1, silent: 2, left: 2 };
const COLOURS = { online: 'ok', silent: 'warn' };
const ORDERS = {
  online: (one, two) =>
    RANKS[one.presence] - RANKS[two.presence] || two.leader - one.leader || two.run_groups - one.run_groups,
  contribution: (one, two) => two.run_groups - one.run_groups,
  speed: (one, two) => two.tokens_per_s - one.tokens_per_s,
  latency: (one, two) => two.rtt_s - one.rtt_s,
  staleness: (one, two) => two.behind - one.behind,
  name: (one, two) => one.name.localeCompare(two.name),
};

/** As `role_name` in telemetry/status.py. */
function roleOf({ role, leader, is_unneeded: isUnneeded, isHelper }) {
  if (role === 'resting') return isUnneeded ? 'resting' : 'paused';
  if (leader) return 'leader';
  if (isHelper) return 'helper';
  return ['full', 'rollout'].includes(role) ? 'worker' : role;
}

/** As `presence_text` in cli/render.py. */
function presenceOf({ presence, path, was_heard: wasHeard, seen_s: seenS, is_removed: isRemoved, isOwn }) {
  if (isRemoved) return 'removed';
  if (isOwn) return 'this node';
  if (presence === 'online') return { direct: 'online, direct', relay: 'online, relayed' }[path] ?? 'online';
  if (!wasHeard) return presence === 'silent' ? 'no answer' : 'not heard yet';
  const time = seenS < 120 ? `${Math.ceil(seenS)} s` : seconds(seenS);
  return { left: `left ${time} ago`, silent: `no answer for ${time}` }[presence] ?? `heard ${time} ago`;
}

/** As `device_text` in cli/render.py. */
function deviceOf({ accelerator_bytes: memory }) {
  if (memory === null) return '-';
  return memory ? `${Math.round(memory / 2 ** 30)} GB GPU` : 'CPU';
}

/** This node and its peers. */
export function nodesOf({ status: { node, swarm, policy, given, state, rates, training }, peers, helpers: report }) {
  const own = {
    ...node,
    isOwn: true,
    role: state.now === 'paused' ? 'resting' : node.role,
    is_unneeded: state.reasons.includes('not_needed'),
    leader: swarm.role === 'leader',
    version: policy.version,
    behind: policy.version ? policy.behind : null,
    share: peers[0]?.our_share ?? given.share,
    rtt_s: null,
    presence: 'online',
    tokens_per_s: Math.round(rates.rollout_tokens_per_s),
    work: training.own_work,
    checked: given.checked,
    run_groups: given.run_groups,
    run_share: peers[0]?.our_run_share ?? given.run_groups / training.counted_groups,
  };
  const accepted = new Set(report?.helpers.filter((each) => each.state === 'accepted').map((each) => each.peer_id));
  return [own, ...peers].map((each) => ({ ...each, isHelper: accepted.has(each.peer_id) }));
}

export function peers(state, actions) {
  const { show } = actions;
  const { swarm, training } = state.status;
  const nodes = nodesOf(state);
  const leader = nodes.find((node) => node.leader)?.name || short(swarm.leader);
  const counted =
    training.counted_groups < MOST_COUNTED * training.num_groups
      ? `in the versions that this node has followed (${count(training.counted_groups, 'group')})`
      : 'over the whole run';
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
  const choose = (node) => show({ peerFilter: node.name || node.peer_id, openPeer: node.peer_id });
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
    ${nodes.length >= MIN_CROWD ? crowd(nodes, choose) : nothing}
    <div class="tiles">
      ${tile('Leader', swarm.no_leader ? html`<span class="warn">none online</span>` : leader)}
      ${tile('Nodes online', number(swarm.num_nodes))} ${tile('Step', number(training.step))}
      ${tile('Median latency', seconds(medianLatency(state.peers)))}
      ${training.speed_up >= MIN_SPEED_UP ? tile('Against the leader alone', `up to ${training.speed_up.toFixed(1)} times the groups that teach`) : nothing}
    </div>
    ${helpers(state, actions)}
    <section>
      <table id="peers">
        <thead>
          <tr>
            <th>Node</th>
            <th>Device</th>
            <th class="num">Contribution</th>
            <th class="num wide">Latency</th>
            <th class="num wide">Staleness</th>
          </tr>
        </thead>
        <tbody>
          ${rows}
        </tbody>
      </table>
      ${found.length ? nothing : html`<p>No node has that name or id.</p>`}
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
        Contribution is a node's part of the training data ${counted}. Peers report their own names, devices and speeds.
        Click a name for details.
      </p>
    </section>
    ${learners(training.learners, nodes)} ${members(state, actions)}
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

const staleness = (node) => (node.behind === null ? '-' : count(node.behind, 'step'));

function nodeRow(node, { openPeer, recipe }, toggle) {
  const isOpen = node.peer_id === openPeer;
  const isTooStale = node.behind > recipe?.learner.max_age;
  const speed = node.tokens_per_s === null ? nothing : `${number(node.tokens_per_s)} tokens/s`;
  return html`
    <tr class=${node.presence}>
      <td class="text">
        <button class="link" aria-expanded=${isOpen} @click=${toggle}>${node.name || short(node.peer_id)}</button>
        <span class=${node.quarantined ? 'bad' : 'dim'}>${node.quarantined ? 'in quarantine' : roleOf(node)}</span>
        <div class="presence ${COLOURS[node.presence] ?? 'dim'}">${presenceOf(node)}</div>
        ${node.work ? html`<div class="dim work">${node.work}</div>` : nothing}
        ${node.checked ? html`<div class="dim">new: ${node.checked.join(' of ')} groups checked</div>` : nothing}
      </td>
      <td>
        ${deviceOf(node)}
        <div class="dim">${speed}</div>
      </td>
      <td class="num">
        ${percent(node.run_share)}
        <div class="dim">${count(node.run_groups, 'group')}</div>
      </td>
      <td class="num wide">${seconds(node.rtt_s)}</td>
      <td class="num wide ${isTooStale ? 'bad' : ''}">${staleness(node)}</td>
    </tr>
    ${
      isOpen
        ? html`
            <tr>
              <td colspan="3">
                <dl>${details(node)}</dl>
              </td>
            </tr>
          `
        : nothing
    }
  `;
}

function details(node) {
  const rows = [
    row('Id', node.peer_id),
    row('Version', node.behind ? `${node.version}, ${staleness(node)} behind` : node.version || '-'),
    row('Recent steps', `${percent(node.share)} of the training data`),
  ];
  if (node.isOwn) return rows;
  const checked = `${count(node.groups, 'group')} accepted, ${number(node.refused)} refused; trust ${percent(
    node.trust,
  )}`;
  return [
    ...rows,
    row('Software', node.software || '-'),
    row('Latency', seconds(node.rtt_s)),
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
          <h2>Gradients</h2>
          ${table('learners', columns, rows)}
        </section>
      `
    : nothing;
}
