// The log view.
import { html, nothing } from './vendor/lit-html.js';
import { number, options, time } from './words.js';

const LEVELS = ['debug', 'info', 'warning', 'error', 'critical'];
const END_PX = 8;
const COLOURS = { warning: 'warn', error: 'bad', critical: 'bad', debug: 'dim' };

export function logs(state, { show }) {
  const choices = LEVELS.map((level) => [level, level]);
  const hold = ({ target: { scrollHeight, scrollTop, clientHeight } }) => {
    const isAtEnd = scrollHeight - scrollTop - clientHeight < END_PX;
    show({ heldLogs: isAtEnd ? null : (state.heldLogs ?? state.logs) });
  };
  const lines = (state.heldLogs ?? state.logs)
    .filter((line) => LEVELS.indexOf(line.level) >= LEVELS.indexOf(state.level))
    .map((line) => [COLOURS[line.level] ?? '', words(line)])
    .filter(([, text]) => text.toLowerCase().includes(state.text.toLowerCase()))
    .map(([colour, text]) => html`<li class=${colour}>${text}</li>`);
  return html`
    <div class="toolbar">
      <h1>Logs</h1>
      <label>
        Level
        <select id="level" @change=${(event) => show({ level: event.target.value, heldLogs: null })}>
          ${options(choices, state.level)}
        </select>
      </label>
      <label>
        Filter
        <input
          id="filter"
          type="search"
          .value=${state.text}
          @input=${(event) => show({ text: event.target.value, heldLogs: null })}
        />
      </label>
      <button ?disabled=${!state.heldLogs} @click=${() => show({ heldLogs: null })}>To the newest</button>
    </div>
    <section>
      <ul class="log" tabindex="0" aria-label="Log lines" @scroll=${hold}>
        ${lines}
      </ul>
      ${lines.length ? nothing : html`<p>None of the last lines matches.</p>`}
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
