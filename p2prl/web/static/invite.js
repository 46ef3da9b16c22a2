// The invite, as the command with which a friend joins.
import { html, nothing } from './vendor/lit-html.js';
import { request } from './connection.js';
import { refusal } from './words.js';

// The friend's computer has neither this node's home nor its path, but a checkout, as the manual describes.
const commandOf = (invite) => `bin/p2prl run '${invite}'`;

/** The node is asked each time, since the invite may have been replaced in another tab or in a terminal. */
async function copy({ show, note }) {
  show({ isInviting: true, copied: '' });
  note('invite');
  const invite = await request('invite').catch(() => '');
  show({ invite });
  if (!invite) return note('invite', { mistake: 'The node has given no invite. Try again when it answers.' });
  await navigator.clipboard?.writeText(commandOf(invite)).then(
    () => show({ copied: invite }),
    () => {}, // The text can still be selected.
  );
}

export function inviteButton({ status, isInviting }, actions) {
  const click = () => (isInviting ? actions.show({ isInviting: false, invite: '' }) : copy(actions));
  return html`<button ?disabled=${!status.swarm.invite} aria-expanded=${isInviting} @click=${click}>Invite</button>`;
}

export function invitation({ status, isInviting, invite, copied, commands }, actions) {
  if (!isInviting) return nothing;
  return html`
    <div id="invite">
      ${invite ? html`<pre class="command">${commandOf(invite)}</pre>` : refusal(commands.invite?.mistake)}
      <p class="dim">
        <button @click=${() => copy(actions)}>${invite && copied === invite ? 'Copied' : 'Copy'}</button>
        A friend clones p2prl's repository, and runs this in its folder. ${status.swarm.invite_scope}
      </p>
    </div>
  `;
}
