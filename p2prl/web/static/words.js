// Numbers, times and sizes as people read them; rows and tables.
import { html, nothing } from './vendor/lit-html.js';

export const number = (value) => {
  if (value === null || value === undefined || Number.isNaN(value)) return '-';
  if (Number.isInteger(value)) return value.toLocaleString('en');
  if (Math.abs(value) >= 1000) return Math.round(value).toLocaleString('en');
  return Math.abs(value) < 0.001 && value ? value.toExponential(2) : value.toPrecision(4).replace(/\.?0+$/, '');
};
export const bytes = (value) => {
  const units = ['B', 'kB', 'MB', 'GB', 'TB'];
  let unit = 0;
  while (value >= 1000 && unit < units.length - 1) { value /= 1000; unit += 1; }
  return `${unit ? value.toFixed(1) : Math.round(value)} ${units[unit]}`;
};
/** A figure's value; `unit` is that of p2prl/telemetry/figures.py. */
export const amount = (value, unit) => {
  if (value === null || value === undefined) return '-';
  if (unit === 'bytes/s') return `${bytes(value)}/s`;
  return unit === '%' ? `${number(Math.round(1000 * value) / 10)} %` : number(value);
};
export const seconds = (value) => (value < 1 ? `${Math.round(value * 1000)} ms` : value < 120 ? `${value.toFixed(1)} s`
  : value < 7200 ? `${Math.round(value / 60)} min` : value < 172800 ? `${(value / 3600).toFixed(1)} h` : `${(value / 86400).toFixed(1)} days`);
export const short = (peer) => (peer ? `${peer.slice(0, 4)}...${peer.slice(-6)}` : '-');
export const time = (value) => new Date(value).toLocaleTimeString('en-GB');
export const count = (value, noun) => `${number(value)} ${noun}${value === 1 ? '' : 's'}`;
export const plain = (code) => code.replaceAll('_', ' ');

export const row = (name, value) => html`<dt>${name}</dt><dd>${value}</dd>`;

/** `columns`: title, function from a row to its cell, class: "num" or "text". */
export const table = (id, columns, rows) => html`<div class="scroll"><table id=${id}>
  <thead><tr>${columns.map(([title, , kind]) => html`<th scope="col" class=${kind ?? nothing}>${title}</th>`)}</tr></thead>
  <tbody>${rows.map((each) => html`<tr>${columns.map(([, cell, kind]) => html`<td class=${kind ?? nothing}>${cell(each)}</td>`)}</tr>`)}
  </tbody></table></div>`;

export const bar = (part, whole, label) => html`<meter min="0" max=${whole} value=${Math.min(part, whole)} aria-label=${label}></meter>`;
