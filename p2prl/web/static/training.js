// The training view: the curves of the whole run, the changes of its recipe, and its last steps.
import { html, nothing } from './vendor/lit-html.js';
import { cards, figuresOf } from './plots.js';
import { timesOf } from './series.js';
import { number, options, reward, row, seconds, table, time } from './words.js';

const FUNCTION_PREFIX = 'reward/';

/** The run by step, for `chart` and `cards`. A change that a later one went back behind has no mark. */
export function runView({ curve, changes, smoothing }) {
  const steps = changes.map((change) => change.step);
  const marks = steps.filter((step, place) => steps.slice(place + 1).every((later) => later > step));
  return { columns: curve, x: curve.t, smoothing, marks };
}

export function training(state, actions) {
  const view = { ...runView(state), zoom: state.zoom, onZoom: (zoom) => actions.show({ zoom }) };
  if (state.axis === 'time') Object.assign(view, { isTime: true, x: timesOf(state.curve) });
  return html`
    ${toolbar(state, actions)}${changes(state.changes)}
    ${state.status.training.step ? nothing : html`<p>The curves begin with the first training step.</p>`}
    ${cards(figures(state), view)}
    <div class="cards">${lastSteps(state.steps)}${recipe(state)}</div>
  `;
}

/** The node's figures, and reward functions that only an earlier recipe had. */
function figures(state) {
  const listed = figuresOf(state.figures, 'training');
  const earlier = Object.keys(state.curve)
    .filter((name) => name.startsWith(FUNCTION_PREFIX) && !listed.some((figure) => figure.name === name))
    .map((name) => ({
      name,
      panel: `Reward: ${name.slice(FUNCTION_PREFIX.length)}`,
      label: 'mean',
      text: 'Of an earlier recipe.',
      line: 'noisy',
    }));
  return [...listed, ...earlier];
}

function toolbar({ axis, smoothing, zoom }, { show }) {
  const setAxis = (event) => show({ axis: event.target.value, zoom: null });
  const setSmoothing = (event) => show({ smoothing: Number(event.target.value) });
  return html`
    <div class="toolbar sticky">
      <h1>Training</h1>
      ${
        zoom
          ? html`<button @click=${() => show({ zoom: null })}>Whole run</button>`
          : html`<span class="dim wide">Drag in a chart to zoom</span>`
      }
      <label>
        X axis
        <select @change=${setAxis}>
          ${options(
            [
              ['step', 'Step'],
              ['time', 'Time'],
            ],
            axis,
          )}
        </select>
      </label>
      <label>
        Smoothing
        <input type="range" min="0" max="0.99" step="0.01" .value=${smoothing} @input=${setSmoothing} />
        <span>${smoothing.toFixed(2)}</span>
      </label>
    </div>
  `;
}

function changes(list) {
  if (!list.length) return nothing;
  const change = ({ step, settings }) =>
    row(`step ${number(step)}`, settings.join('; ') || 'went back to this version');
  return html`
    <section id="changes">
      <details ?open=${list.length <= 3}>
        <summary>
          <h2>Recipe changes</h2>
          <span class="dim">dashed in the charts</span>
        </summary>
        <dl>${list.map(change)}</dl>
      </details>
    </section>
  `;
}

const STEP_COLUMNS = [
  ['Version', (step) => html`<code>${step.version}</code>`],
  ['Time', (step) => time(step.at * 1000)],
  ['Reward', (step) => reward(step.reward_mean), 'num'],
  ['Groups', (step) => step.num_groups, 'num wide'],
  ['Took', (step) => seconds(step.wall_s), 'num wide'],
];

const lastSteps = (steps) =>
  steps.length
    ? html`
        <section>
          <h2>Last steps</h2>
          ${table('steps', STEP_COLUMNS, steps.toReversed())}
        </section>
      `
    : nothing;

function recipe(state) {
  const sections = Object.entries(state.recipe ?? {}).filter(([, value]) => value && typeof value === 'object');
  const setting = ([key, value]) => row(key, JSON.stringify(value));
  const section = ([name, values]) => html`
    <details>
      <summary>${name}</summary>
      <dl>${Object.entries(values).map(setting)}</dl>
    </details>
  `;
  return html`
    <section>
      <h2>Recipe: ${state.status.swarm.recipe}</h2>
      ${sections.map(section)}
    </section>
  `;
}
