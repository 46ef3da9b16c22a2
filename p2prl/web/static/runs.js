// The runs of this home side by side: their curves in shared charts, their scores, and the settings that differ.
import { html, nothing } from './vendor/lit-html.js';
import { cards } from './plots.js';
import { number, reward, table } from './words.js';

const COMPARED = ['eval_reward', 'reward'];
// These settings change what a score means.
const MEASURING = /^(environment\.|reward\.|tools\.|eval\.prompts|sampling\.(max_new_tokens|temperature|stop))/;

export function runs(state) {
  if (!state.runs.length) return nothing;
  // The first run is the one that is running, of which the page has newer figures.
  const [running, ...others] = state.runs;
  const rows = [{ ...running, curve: state.curve, step: state.status.training.step }, ...others];
  const columns = overlaid(rows);
  const figures = COMPARED.flatMap((name) => state.figures.filter((figure) => figure.name === name));
  const lines = figures.flatMap((figure) =>
    rows.map((run, colour) => ({
      ...figure,
      name: `${run.id}/${figure.name}`,
      error: figure.error && `${run.id}/${figure.error}`,
      label: rows.some((other) => other !== run && other.name === run.name) ? `${run.name} (${run.id})` : run.name,
      colour,
      isSparse: true,
    })),
  );
  const settings = Object.keys(running.settings);
  const measuring = settings.filter((key) => MEASURING.test(key));
  const valuesOf = (run) => [html`${run.name} <code>${run.id}</code>`, (key) => run.settings[key], 'text'];
  const incomparable = html`
    <p id="incomparable" class="warn">
      These runs differ in how they are scored (${measuring.join(', ')}), so a higher curve need not be a better model.
    </p>
  `;
  const differences = html`
    <section>
      <h2>Settings that differ</h2>
      ${table('settings', [['Setting', (key) => key], ...rows.map(valuesOf)], settings)}
    </section>
  `;
  return html`
    <h1>Runs</h1>
    ${measuring.length ? incomparable : nothing} ${cards(lines, { columns, x: columns.t, smoothing: state.smoothing })}
    <section>${table('runs', COLUMNS, rows)}</section>
    ${settings.length ? differences : nothing}
  `;
}

/** All runs' curves over the steps that any of them has. */
function overlaid(rows) {
  const t = [...new Set(rows.flatMap(({ curve }) => curve.t ?? []))].sort((first, second) => first - second);
  const columns = { t };
  for (const { id, curve } of rows) {
    const places = new Map(curve.t?.map((step, place) => [step, place]));
    for (const name of [...COMPARED, 'eval_error']) {
      columns[`${id}/${name}`] = t.map((step) => curve[name]?.[places.get(step)] ?? null);
    }
  }
  return columns;
}

const score = ({ measure }, value, step) =>
  value === null ? '-' : html`<span title=${measure}>${reward(value)} at version ${number(step)}</span>`;

const COLUMNS = [
  ['Run', (run) => html`${run.name} <code>${run.id}</code>`, 'text'],
  ['Version', (run) => run.problem || number(run.step), 'wide'],
  ['Best score', (run) => score(run, run.best_score, run.best_step), 'text'],
  ['Last score', (run) => score(run, run.last_score, run.last_step), 'wide'],
];
