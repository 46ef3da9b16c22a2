// The page on the model: its versions, and how they get here.
import { html, nothing } from './vendor/lit-html.js';
import { amount, bar, bytes, count, number, row, table, time } from './words.js';

const share = (part, whole) => (whole ? `${number(Number(((100 * part) / whole).toPrecision(2)))} %` : '-');

export function weights({ weights: report, status }, plots) {
  if (!report) return html`<h1>Model</h1><p>Asking the node.</p>`;
  return html`<h1>Model</h1>
    <p class="dim">Each training step makes a new version of the model. Nodes pass versions on to each other, mostly as
      small files with the changes since the version before.</p>
    <div class="cards">${disk(report)}</div>${fetches(status.fetches)}${plots}
    ${versions(report)}`;
}

function disk(report) {
  const next = report.awaited;
  return html`<section><h2>On this computer</h2><dl>${row('newest version', html`<code>${report.head}</code>`)}
    ${report.best ? row('best version', html`<code>${report.best[0]}</code>, with ${number(report.best[1])} on held-out tasks.
      To save it: <code>p2prl export DIR --best</code>`) : nothing}
    ${next ? row('waiting for', html`<code>${next.version}</code>: ${next.whole_files} of ${count(next.num_files, 'file')},
      ${bytes(next.here_bytes)} of ${bytes(next.num_bytes)} ${bar(next.here_bytes, next.num_bytes, 'downloaded')}`) : nothing}
    ${row('disk space', html`${bytes(report.held_bytes)}, limit ${bytes(report.budget_bytes)}
      ${bar(report.held_bytes, report.budget_bytes, 'disk space, share of the limit')}`)}
    ${row('size of the model', bytes(report.full_bytes))}</dl></section>`;
}

function fetches(running) {
  if (!running.length) return nothing;
  return html`<section><h2>Downloading</h2>${table('fetches', [['Version', (each) => html`<code>${each.version}</code>`],
    ['File', kind],
    ['Done', (each) => html`${bytes(each.num_bytes)} of ${bytes(each.of_bytes)} ${bar(each.num_bytes, each.of_bytes, 'done')}`],
    ['Speed', (each) => amount(each.bytes_per_s, 'bytes/s'), 'num'], ['From', (each) => count(each.num_peers, 'peer'), 'num'],
  ], running)}</section>`;
}

const kind = (file) => (file.kind === 'anchor' ? 'whole model' : file.base_step === undefined ? 'changes' : `changes since step ${file.base_step}`);

const way = (each, full) => html`<div>${kind(each)}: ${bytes(each.num_bytes)}${each.kind === 'anchor' ? '' : `, ${share(each.num_bytes, full)}`}
  ${each.held ? nothing : html`<span class="dim">(not here)</span>`}</div>`;

const versions = (report) => html`<section><h2>Versions</h2>
  <p class="dim">The files from which a node can make each version, in percent of the whole model, and what this computer keeps.</p>
  ${table('versions', [['Step', (each) => each.step, 'num'], ['Version', (each) => html`<code>${each.version}</code>`],
    ['Published', (each) => time(each.published_at * 1000)], ['Files', (each) => each.ways.map((one) => way(one, report.full_bytes))],
    ['Score', (each) => number(each.reward), 'num'], ['Kept here', (each) => (each.held_bytes ? bytes(each.held_bytes) : '-'), 'num'], ['Because', (each) => (each.kept === 'anchor' ? 'others build on it' : each.kept || '-')],
  ], report.versions)}
  ${report.versions.length ? nothing : html`<p>No version yet: all nodes work with the base model.</p>`}</section>`;
