// Controls that show only what the node has confirmed, and that change nothing by accident.
import { html, nothing } from './vendor/lit-html.js';
import { refusal } from './words.js';

const DOUBLE_TAP_MS = 500;
const DOUBLE_TAP_PX = 30;

/** Drop the second half of a double click or tap, and a held Enter. They would hit whatever the first has put there. */
export function ignoreRepeats() {
  let last = null;
  let isSecondTap = false;
  const on = (type, handle) => addEventListener(type, handle, { capture: true });
  on('pointerdown', (event) => {
    const isNear = last && Math.hypot(event.x - last.x, event.y - last.y) < DOUBLE_TAP_PX;
    isSecondTap = isNear && event.timeStamp - last.timeStamp < DOUBLE_TAP_MS;
    last = event.pointerType === 'touch' && { x: event.x, y: event.y, timeStamp: event.timeStamp };
  });
  on('click', (event) => {
    if (event.detail > 1 || (event.detail && isSecondTap)) {
      event.preventDefault();
      event.stopPropagation();
    }
  });
  on('keydown', (event) => event.repeat && event.key === 'Enter' && event.preventDefault());
}

/** What has become of a control's last command. */
export function outcome({ commands }, control) {
  const { isPending, mistake } = commands[control] ?? {};
  return isPending ? html`<p class="dim pending" role="status">Waiting for the node.</p>` : refusal(mistake);
}

export function openChooser(control, { note }) {
  const dialog = document.getElementById(`choose-${control}`);
  dialog.querySelector('form').reset();
  note(control);
  dialog.showModal();
}

/**
 * A dialog with the usual values of a setting, and a field for any other. `presets` are pairs of a value and its label.
 * It stays open until `save` has returned that the node took the value.
 */
export function chooser(state, { control, title, text, presets, value, example, verb, save }) {
  const choose = async ({ target }, chosen) => (await save(chosen)) && target.closest('dialog').close();
  const submit = (event) => {
    event.preventDefault();
    choose(event, event.target.elements.typed.value);
  };
  const preset = ([each, label]) => html`
    <button aria-current=${each === value ? 'true' : nothing} @click=${(event) => choose(event, each)}>${label}</button>
  `;
  return html`
    <dialog id="choose-${control}" aria-label=${title}>
      <h2 tabindex="-1" autofocus>${title}</h2>
      <p class="dim">${text}</p>
      <div class="presets">${presets.map(preset)}</div>
      <form @submit=${submit}>
        <input
          name="typed"
          required
          pattern=".*\\S.*"
          aria-label="Another value"
          placeholder="or like ${example}"
          value=${value ?? ''}
        />
        <button class="primary">${verb}</button>
      </form>
      ${outcome(state, control)}
      <button @click=${({ target }) => target.closest('dialog').close()}>Close</button>
    </dialog>
  `;
}

/** A checkbox that changes when the node has confirmed it. */
export function toggle(state, { control, title, isOn, save }) {
  const click = (event) => {
    event.preventDefault();
    save(!isOn);
  };
  return html`
    <label class="setting">
      ${title}
      <input type="checkbox" .checked=${isOn} @click=${click} />
    </label>
    ${outcome(state, control)}
  `;
}
