// The log view.
import { html } from './vendor/lit-html.js';
import { number, options, time } from './words.js';

const LEVELS = ['debug', 'info', 'warning', 'error', 'critical'];
const COLOURS = { warning: 'warn', error: 'bad', critical: 'bad', debug: 'dim' };

export function logs(state, { show }) {
  const choices = LEVELS.map((level) => [level, level]);
  const lines = state.logs
    .filter((line) => LEVELS.indexOf(line.level) >= LEVELS.indexOf(state.level))
    .map((line) => [COLOURS[line.level] ?? '', words(line)])
    .filter(([, text]) => text.toLowerCase().includes(state.text.toLowerCase()))
    .map(([colour, text]) => html`<li class=${colour}>${text}</li>`);
  return html`
    <div class="toolbar">
      <h1>Logs</h1>
      <label>
        Level
        <select id="level" @change=${(event) => show({ level: event.target.value })}>
          ${options(choices, state.level)}
        </select>
      </label>
      <label>
        Filter
        <input id="filter" type="search" .value=${state.text} @input=${(event) => show({ text: event.target.value })} />
      </label>
      <label>
        <input type="checkbox" .checked=${state.follow} @change=${(event) => show({ follow: event.target.checked })} />
        scroll to the newest
      </label>
    </div>
    <section>
      <ul class="log" tabindex="0" aria-label="Log lines">
        ${lines}
      </ul>
    </section>
  `;
}

function words(line) {
  const values = Object.entries(line.values).map(
    ([key, value]) => `${key}=${typeof value === 'number' ? number(value) : value}`,
  );
  return (
    `${time(line.t)} ${line.level.padEnd(8)} ${line.component.padEnd(10)} ${line.event}  ${values.join(' ')}` +
    (line.exc ? `  exc=${line.exc.split('\n').at(-1)}` : '')
  );
}
