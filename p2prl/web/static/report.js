// How a run of this home has gone. The texts of models and peers go through text bindings only.
import { html, nothing } from './vendor/lit-html.js';
import { promptOf } from './prompt.js';
import { number, options, percent, reward, sentence, table, withCommands } from './words.js';

const CHANGES = [
  ['Measure', (change) => change.measure, 'text'],
  ['Before', (change) => reward(change.before)],
  ['After', (change) => reward(change.after)],
  ['Detectable change', (change) => reward(change.detectable)],
];
const LABELS = [
  ['Label', (row) => row.label, 'text'],
  ['Prompts', (row) => number(row.num_prompts)],
  ['Right before', (row) => percent(row.before)],
  ['Right after', (row) => percent(row.after)],
  ['Given', (row) => percent(row.given)],
];

export function report({ report: run, runs, reported }, { reload }) {
  const choices = runs.filter((each) => !each.problem).map(({ id, name }) => [id, `${name} (${id})`]);
  return html`
    <div class="toolbar">
      <h1>Report</h1>
      <label>
        Run
        <select id="reported" @change=${(event) => reload({ reported: event.target.value, report: null }, 'report')}>
          ${options(choices, reported || run?.id)}
        </select>
      </label>
    </div>
    ${run ? sections(run) : nothing}
  `;
}

const sections = (run) => html`
  <section id="verdict">
    <p>It ${run.is_finished ? 'has finished' : 'is'} at version ${number(run.step)}. ${withCommands(run.summary)}</p>
    ${run.changes.length ? table('changes', CHANGES, run.changes) : nothing}
    ${run.best_step === null ? nothing : best(run)}
  </section>
  <section id="findings">
    <h2>Findings</h2>
    ${run.findings.length ? run.findings.map(finding) : html`<p>No problem was found.</p>`}
  </section>
  ${run.labels.length ? html`<section>${table('labels', LABELS, run.labels)}</section>` : nothing}
  ${run.examples.map(example)}
`;

const best = (run) => html`
  <p>The best version here is ${number(run.best_step)}, with a ${run.measure} of ${reward(run.best_score)}.</p>
  ${run.best_warnings.map((text) => html`<p class="warn">${withCommands(sentence(text))}</p>`)}
`;

const finding = (each) => html`
  <p class="warn">From step ${number(each.first_step)}: ${each.message}.</p>
  <p>${withCommands(sentence(each.fix))}</p>
`;

const completion = (each) => html`
  <li>
    <pre>${each.text || '(nothing)'}</pre>
    <span class="dim">Version ${number(each.step)}, reward ${number(each.reward)}</span>
  </li>
`;

const example = ({ prompt, before, after }) => html`
  <section class="group">
    <h2>Before and after</h2>
    ${promptOf(prompt)}
    <ul class="completions">
      ${[before, after].map(completion)}
    </ul>
  </section>
`;
