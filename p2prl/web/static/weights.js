// The page on the model: its versions, and how they get here.
import { html, nothing } from './vendor/lit-html.js';
import { activity } from './plots.js';
import { amount, bar, bytes, count, forThisRun, reward, row, table, time } from './words.js';

const share = (part, whole) => (whole ? `${Number(((100 * part) / whole).toPrecision(2))}%` : '-');

export function weights(state, actions) {
  const { weights: report, status } = state;
  if (!report) return html`<h1>Model</h1>`;
  return html`
    <h1>Model</h1>
    <p class="dim">
      Each training step makes a new version of the model. Nodes pass versions on to each other, mostly as small files
      with the changes since the version before.
    </p>
    <div class="cards">${disk(report, status)}</div>
    ${fetches(status.fetches)}${activity(state, actions)} ${versions(report)}
  `;
}

function disk(report, status) {
  const next = report.awaited;
  const best = ([version, value]) =>
    html`${version}, with a held-out score of ${reward(value)}. To save it:
      <code>${forThisRun(status, 'export best-model --best')}</code>`;
  const awaited = () => [
    `${next.version}: ${next.whole_files} of ${count(next.num_files, 'file')}, ${bytes(next.here_bytes)} of ${bytes(
      next.num_bytes,
    )}`,
    bar(next.here_bytes, next.num_bytes, 'downloaded'),
  ];
  const rows = [
    row('Newest version', report.head),
    report.best && row('Best version here', best(report.best)),
    next && row('Waiting for', awaited()),
    row('Disk space', [
      `${bytes(report.home_bytes)}, limit ${bytes(report.budget_bytes)}. The versions below take ${bytes(report.held_bytes)}.`,
      bar(report.home_bytes, report.budget_bytes, 'disk space, share of the limit'),
    ]),
    row('Model size', bytes(report.full_bytes)),
    row('To try it', html`<code>${forThisRun(status, 'chat')}</code>`),
  ];
  return html`
    <section>
      <h2>On this node</h2>
      <dl>${rows}</dl>
    </section>
  `;
}

function fetches(running) {
  if (!running.length) return nothing;
  return html`
    <section>
      <h2>Downloading</h2>
      ${table(
        'fetches',
        [
          ['Version', (each) => html`<code>${each.version}</code>`],
          ['File', kind],
          [
            'Done',
            (each) => html`
              ${bytes(each.num_bytes)} of ${bytes(each.of_bytes)} ${bar(each.num_bytes, each.of_bytes, 'done')}
            `,
          ],
          ['Speed', (each) => amount(each.bytes_per_s, 'bytes/s'), 'num'],
          ['From', (each) => count(each.num_peers, 'peer'), 'num'],
        ],
        running,
      )}
    </section>
  `;
}

const kind = (file) =>
  file.kind === 'anchor'
    ? 'whole model'
    : file.base_step === undefined
      ? 'changes'
      : `changes since step ${file.base_step}`;

const way = (each, full) => html`
  <div>
    ${kind(each)}: ${bytes(each.num_bytes)}${each.kind === 'anchor' ? '' : `, ${share(each.num_bytes, full)}`}
    ${each.held ? nothing : html`<span class="dim">(not here)</span>`}
  </div>
`;

function versions(report) {
  const [best, bestReward] = report.best ?? [];
  const isInherited = best && !report.versions.some((each) => each.version === best);
  const rows = [...report.versions, ...(isInherited ? [{ version: best, reward: bestReward, ways: [] }] : [])];
  const reason = (each) =>
    each.version === best ? 'the best version' : each.kept === 'anchor' ? 'others build on it' : each.kept || '-';
  if (!rows.length) return html`<p>This recipe has made no version yet.</p>`;
  const columns = [
    ['Version', (each) => html`<code>${each.version}</code>`],
    ['Published', (each) => (each.published_at ? time(each.published_at * 1000) : 'under an earlier recipe'), 'wide'],
    ['Files, in percent of the model', (each) => each.ways.map((one) => way(one, report.full_bytes)), 'wide'],
    ['Held-out', (each) => reward(each.reward), 'num'],
    ['Kept here', (each) => (each.held_bytes ? bytes(each.held_bytes) : '-'), 'num'],
    ['Because', reason, 'wide'],
  ];
  return html`
    <section>
      <h2>Versions</h2>
      ${table('versions', columns, rows)}
    </section>
  `;
}
