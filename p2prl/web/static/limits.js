// The owner's limits, each with the value that the node has confirmed.
import { html, nothing } from './vendor/lit-html.js';
import { chooser, openChooser, toggle } from './controls.js';

const gigabytes = (...sizes) => sizes.map((size) => [`${size}GB`, `${size} GB`]);
const MENUS = {
  share: ['Share of the time to work', [25, 50, 75].map((share) => [`${share}%`, `${share}%`])],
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
// The limits that can cause each of the node's reasons to pause.
const CAUSES = {
  hours: ['hours'],
  on_battery: ['battery'],
  in_use: ['idle'],
  hot: ['temperature'],
  traffic: ['daily_traffic', 'monthly_traffic'],
  disk: ['free_disk'],
};

const rowsOf = (state) => Object.fromEntries(state.limits.limits.map((limit) => [limit.name, limit]));

export function limits(state, actions) {
  if (!state.limits) return nothing;
  const rows = rowsOf(state);
  const set = (name, value) => actions.send('limits', { [name]: value || 'off' }, name);
  const battery = toggle(state, {
    control: 'battery',
    title: 'Pause on battery',
    isOn: rows.battery.value !== 'work',
    save: (isOn) => set('battery', isOn ? 'rest' : 'work'),
  });
  const helper = toggle(state, {
    control: 'helper',
    title: 'Offer to help with the training',
    isOn: Boolean(rows.helper.value),
    save: (isOn) => set('helper', isOn && 'yes'),
  });
  const takesHelpers = state.recipe?.learner.founder && state.recipe.learner.committee > 1;
  return html`
    <section id="limits">
      <h2>Limits</h2>
      ${Object.keys(MENUS).map((name) => menu(state, actions, rows[name], set))}
      <div id="battery">${battery}</div>
      ${takesHelpers ? [helper, html`<p class="dim">${rows.helper.note}</p>`] : nothing}
    </section>
  `;
}

function menu(state, actions, { name, value, text, example, note }, set) {
  const [title, usual] = MENUS[name];
  const presets = [['', 'No limit'], ...usual];
  const save = (chosen) => set(name, chosen);
  return html`
    <button class="setting" aria-haspopup="dialog" @click=${() => openChooser(name, actions)}>
      ${title}
      <b>${new Map(presets).get(value) ?? value}</b>
    </button>
    ${note && value ? html`<p class="dim">${note}</p>` : nothing}
    ${chooser(state, { control: name, title, text, presets, value, example, verb: 'Set', save })}
  `;
}

/** Buttons that lead to the limits which pause the node. */
export function pausingLimits(state, actions) {
  if (!state.limits) return nothing;
  const rows = rowsOf(state);
  const open = (name) =>
    name in MENUS ? openChooser(name, actions) : document.querySelector('#battery input').focus();
  return state.status.state.reasons
    .flatMap((reason) => CAUSES[reason] ?? [])
    .filter((name) => rows[name].value)
    .map(
      (name) =>
        html`<button class="cause" @click=${() => open(name)}>
          Change: ${MENUS[name]?.[0] ?? 'Pause on battery'}
        </button>`,
    );
}
