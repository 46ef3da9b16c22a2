// The part of the peers view in which the founder of a public swarm accepts and revokes helpers.
import { html, nothing } from './vendor/lit-html.js';
import { outcome } from './controls.js';
import { count, forThisRun } from './words.js';

const isListed = (row) => ['accepted', 'barred'].includes(row.state);

export function helpers(state, actions) {
  const { helpers: report, choosing, status } = state;
  const rows = report?.helpers ?? [];
  if (!rows.length) return nothing;
  const numOffers = rows.filter((row) => row.state === 'offered').length;
  // The form keeps this list, so that nobody who offers while it is open is accepted unseen.
  const button = report.has_key
    ? html`<button @click=${() => actions.show({ choosing: rows })}>Accept or revoke helpers</button>`
    : html`<p class="dim">
        Only the founder's key can accept or revoke helpers. See: <code>${forThisRun(status, 'swarm helpers')}</code>
      </p>`;
  return html`
    <section id="helpers">
      <h2>Helpers</h2>
      <p>
        Helpers do a part of the training. Accepted: ${rows.filter(isListed).length}. Offers that wait: ${numOffers}.
      </p>
      ${choosing ? form(choosing, state, actions) : button}
    </section>
  `;
}

function form(rows, state, { send, show }) {
  const submit = async (event) => {
    event.preventDefault();
    const ticked = new FormData(event.target).getAll('helper');
    const changed = (isTicked) =>
      rows
        .filter((row) => ticked.includes(row.peer_id) === isTicked && isListed(row) !== isTicked)
        .map((row) => row.peer_id);
    if (await send('helpers', { accept: changed(true), revoke: changed(false) })) show({ choosing: null });
  };
  const tickOffers = ({ target }) => {
    for (const [place, box] of [...target.form.querySelectorAll('input')].entries()) {
      box.checked ||= rows[place].state === 'offered';
    }
  };
  const choice = (row) => html`
    <p>
      <label>
        <input type="checkbox" name="helper" value=${row.peer_id} ?checked=${isListed(row)} />
        <span
          >${row.name}
          <span class=${row.state === 'barred' ? 'bad' : 'dim'}>
            …${row.peer_id.slice(-8)}, ${row.state}${row.is_offering ? '' : ', away'}, ${count(row.run_groups, 'group')}
          </span></span
        >
      </label>
    </p>
  `;
  return html`
    <p>Tick people whom you trust. A dishonest helper can bend the model, and anybody can take any name.</p>
    <form @submit=${submit}>
      <div>
        ${rows.map(choice)}
        <button class="primary">Sign the list</button>
        <button type="button" @click=${tickOffers}>Tick all offers</button>
        <button type="button" @click=${() => show({ choosing: null })}>Cancel</button>
      </div>
    </form>
    ${outcome(state, 'helpers')}
  `;
}
