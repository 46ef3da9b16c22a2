// The controls for the owner's limits. Each change counts at once.
import { html, nothing } from './vendor/lit-html.js';
import { options, refusal } from './words.js';

const OTHER = 'other';
const gigabytes = (...sizes) => sizes.map((size) => [`${size}GB`, `${size} GB`]);
const MENUS = {
  hours: [
    'Working hours',
    [
      ['22:00-07:00', 'Nights, 22 to 7'],
      ['mon-fri 22:00-07:00, sat-sun', 'Nights, weekends'],
      ['mon-fri 09:00-17:00', 'Weekdays, 9 to 17'],
    ],
  ],
  idle: ['Only when the computer is idle for', [2, 10, 30].map((minutes) => [`${minutes}m`, `${minutes} minutes`])],
  temperature: ['Pause when hotter than', [70, 80, 90].map((celsius) => [`${celsius}`, `${celsius} °C`])],
  daily_traffic: ['Traffic a day', gigabytes(1, 2, 5, 20)],
  monthly_traffic: ['Traffic a month', gigabytes(20, 50, 200, 500)],
  free_disk: ['Keep free on disk', gigabytes(5, 20, 100)],
};

export function limits(state, actions) {
  if (!state.limits) return nothing;
  const rows = Object.fromEntries(state.limits.limits.map((limit) => [limit.name, limit]));
  const set = (name, value) => actions.send('limits', { [name]: value || 'off' });
  const power = state.draggedPower ?? parseInt(rows.share.value || '100', 10);
  const dragPower = (event) => actions.show({ draggedPower: event.target.value });
  const setPower = async ({ target: { value } }) => {
    await set('share', value < 100 ? `${value}%` : '');
    if (state.draggedPower === value) actions.show({ draggedPower: null });
  };
  const setBattery = (event) => set('battery', event.target.checked ? 'rest' : 'work');
  const setHelper = (event) => set('helper', event.target.checked && 'yes');
  const offer = html`
    <label>
      Offer to help with the training
      <input type="checkbox" name="helper" .checked=${Boolean(rows.helper.value)} @change=${setHelper} />
    </label>
    <p class="dim">${rows.helper.note}</p>
  `;
  return html`
    <section id="limits">
      <h2>Limits</h2>
      <label title=${rows.share.text}>
        <span>
          Share of the time to work
          <b>${power}%</b>
        </span>
        <input type="range" min="10" max="100" step="5" .value=${power} @input=${dragPower} @change=${setPower} />
      </label>
      ${Object.keys(MENUS).map((name) => menu(rows[name], state.typedLimit === name, set, actions.show))}
      <label>
        Pause on battery
        <input type="checkbox" .checked=${rows.battery.value !== 'work'} @change=${setBattery} />
      </label>
      ${state.recipe?.learner.founder && state.recipe.learner.committee > 1 ? offer : nothing}
      ${refusal(state.mistake.limits)}
    </section>
  `;
}

/** The usual values of a limit, and a field for any other. */
function menu({ name, value, text, example, note }, isTyped, set, show) {
  const [label, presets] = MENUS[name];
  const choices = new Map([['', 'No limit'], ...presets, [OTHER, 'Other…']]);
  const chosen = isTyped || !choices.has(value) ? OTHER : value;
  const choose = async ({ target }) => {
    if (target.value === OTHER) show({ typedLimit: name });
    else if (await set(name, target.value)) show({ typedLimit: '' });
    else target.value = chosen;
  };
  const submit = (event) => {
    event.preventDefault();
    set(name, event.target.elements.typed.value);
  };
  const field = html`
    <form @submit=${submit}>
      <input name="typed" aria-label=${text} placeholder=${example} .value=${value} />
      <button>Set</button>
    </form>
  `;
  return html`
    <label title=${text}>
      ${label}
      <select name=${name} @change=${choose}>
        ${options([...choices], chosen)}
      </select>
    </label>
    ${chosen === OTHER ? field : nothing}${note && value ? html`<p class="dim">${note}</p>` : nothing}
  `;
}
