// Numbers, times and sizes as people read them; rows and tables.
import { html, nothing } from './vendor/lit-html.js';

const isMissing = (value) => value === null || value === undefined || Number.isNaN(value);

export function number(value) {
  if (isMissing(value)) return '-';
  if (Number.isInteger(value) || Math.abs(value) >= 100) return Math.round(value).toLocaleString('en');
  if (Math.abs(value) >= 0.1 && Math.abs(value) < 1) return fixed(value, 3);
  return Math.abs(value) < 0.001 ? value.toExponential(2) : String(Number(value.toPrecision(3)));
}

/** Rounds ties to the even digit, as Python does for the terminal and the public page: 13/16 is 0.812 on all three. */
function fixed(value, digits) {
  const isTie = Math.abs(value * 2 ** (digits + 1)) % 2 === 1;
  return (isTie ? (2 * Math.round((value * 10 ** digits) / 2)) / 10 ** digits : value).toFixed(digits);
}

export const reward = (value) => (isMissing(value) ? '-' : fixed(value, 3));
export const percent = (share) => (isMissing(share) ? '-' : `${fixed(100 * share, 1)}%`);

const BYTE_UNITS = [
  [1e12, 'TB'],
  [1e9, 'GB'],
  [1e6, 'MB'],
  [1e3, 'kB'],
];
export const byteUnit = (value) => BYTE_UNITS.find(([size]) => value >= size) ?? [1, 'B'];

export function bytes(value) {
  if (isMissing(value)) return '-';
  const [size, name] = byteUnit(value);
  return `${(value / size).toFixed(size > 1 ? 1 : 0)} ${name}`;
}

/** A figure's value; `unit` is that of p2prl/telemetry/figures.py. */
export function amount(value, unit) {
  if (isMissing(value)) return '-';
  if (unit === 'bytes/s') return `${bytes(value)}/s`;
  return unit === '%' ? percent(value) : number(value);
}

export function seconds(value) {
  if (isMissing(value)) return '-';
  if (value < 1) return `${Math.round(value * 1000)} ms`;
  if (value < 120) return `${value.toFixed(1)} s`;
  if (value < 7200) return `${Math.round(value / 60)} min`;
  return value < 172800 ? `${(value / 3600).toFixed(1)} h` : `${(value / 86400).toFixed(1)} days`;
}

export const sentence = (text) => `${text[0].toUpperCase()}${text.slice(1)}.`;
export const short = (peer) => (peer ? `${peer.slice(0, 4)}...${peer.slice(-6)}` : '-');
export const time = (value) => new Date(value).toLocaleTimeString('en-GB');
export const count = (value, noun) => `${number(value)} ${noun}${value === 1 ? '' : 's'}`;
export const plain = (code) => code.replaceAll('_', ' ');

export const row = (name, value) => html`
  <dt>${name}</dt>
  <dd>${value}</dd>
`;

/** `columns`: title, function from a row to its cell, classes: "num", "text", or "wide" for none on a phone. */
export function table(id, columns, rows) {
  const heading = ([title, , kind]) => html`<th scope="col" class=${kind ?? nothing}>${title}</th>`;
  const cells = (each) => columns.map(([, cell, kind]) => html`<td class=${kind ?? nothing}>${cell(each)}</td>`);
  return html`
    <div class="scroll">
      <table id=${id}>
        <thead>
          <tr>
            ${columns.map(heading)}
          </tr>
        </thead>
        <tbody>
          ${rows.map(
            (each) =>
              html`<tr>
                ${cells(each)}
              </tr>`,
          )}
        </tbody>
      </table>
    </div>
  `;
}

export const bar = (part, whole, label) =>
  html`<meter min="0" max=${whole} value=${Math.min(part, whole)} aria-label=${label}></meter>`;

/** `choices`: value and label. */
export const options = (choices, chosen) =>
  choices.map(([value, label]) => html`<option value=${value} .selected=${value === chosen}>${label}</option>`);

/** Return a command that acts on this node's run, even after its home has started another. */
export const forThisRun = ({ node, swarm }, words) => `${node.command} ${words} --recipe ${swarm.run}`;

/** Set the commands of a text, which stand between backticks, as code. */
export const withCommands = (text) =>
  text.split('`').map((part, place) => (place % 2 ? html`<code>${part}</code>` : part));

export const refusal = (text) => (text ? html`<p class="bad" role="alert">${text}</p>` : nothing);
