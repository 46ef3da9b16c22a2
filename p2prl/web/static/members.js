// The part of the peers view in which the owner of a swarm among friends removes members and replaces the invite.
import { html, nothing } from './vendor/lit-html.js';
import { outcome } from './controls.js';
import { forThisRun } from './words.js';

export function members(state, actions) {
  if (!state.members || !state.recipe || state.recipe.learner.founder) return nothing;
  const removed = Object.values(state.members.removed);
  return html`
    <section id="members">
      <h2>Members</h2>
      ${removed.length ? html`<p id="removed">Removed: ${removed.join(', ')}.</p>` : nothing} ${content(state, actions)}
    </section>
  `;
}

function content(state, actions) {
  const {
    members: { owner, members: known },
    status: { node },
    peers,
    revoking,
  } = state;
  if (!owner) {
    return html`<p>
      This swarm has no owner. To become it and remove a member:
      <code>${forThisRun(state.status, 'swarm revoke NAME')}</code>
    </p>`;
  }
  if (owner !== node.peer_id) {
    const name = peers.find((peer) => peer.peer_id === owner)?.name || owner;
    return html`<p>Only the owner, ${name}, can remove members.</p>`;
  }
  if (Array.isArray(revoking)) return form(revoking, state, actions);
  // The form keeps this list, so that nobody who joins while it is open is confirmed unseen.
  const open = () => actions.show({ revoking: Object.entries(known) });
  return html`
    ${revoking ? html`<p role="status">The invite is replaced. Those who stay need to do nothing.</p>` : nothing}
    <button @click=${open}>Remove members or replace the invite</button>
  `;
}

function form(listed, state, { send, show, reload }) {
  const submit = async (event) => {
    event.preventDefault();
    const keep = new FormData(event.target).getAll('keep');
    const remove = listed.map(([id]) => id).filter((id) => !keep.includes(id));
    if (await send('revoke', { keep, remove })) reload({ revoking: 'done', invite: '' }, 'peers');
  };
  const choice = ([id, name]) => html`
    <p>
      <label>
        <input type="checkbox" name="keep" value=${id} checked />
        ${name}
        <span class="dim">…${id.slice(-12)}</span>
      </label>
    </p>
  `;
  return html`
    <p>Only ticked members stay. Untick any that you don't know: one person can run several nodes, under any names.</p>
    <form @submit=${submit}>
      <div>
        ${listed.map(choice)}
        <button class="primary">Replace the invite</button>
        <button type="button" @click=${() => show({ revoking: null })}>Cancel</button>
      </div>
    </form>
    ${outcome(state, 'revoke')}
  `;
}
