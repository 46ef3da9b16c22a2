// Line charts, drawn by uPlot. Charts with the same kind of x axis share their cursor.
import { html, nothing, render } from './vendor/lit-html.js';
import { axisRange, hasValues, smoothed, tickLabels } from './series.js';
import { amount, number, options } from './words.js';

const HEIGHT = 180;
const NUM_COLOURS = 8;
const MAX_DOTS = 40;
const FONT = '11px system-ui, sans-serif';
const WINDOWS = [
  [900, 'the last 15 minutes'],
  [21600, 'the last 6 hours'],
  [31536000, 'all'],
];
const WHOLE = [1, 10, 100, 1e3, 1e4, 1e5, 1e6, 1e7].flatMap((power) => [power, 2 * power, 5 * power]);
const dark = matchMedia('(prefers-color-scheme: dark)');

export const figuresOf = (figures, page) => figures.filter((figure) => figure.panel && figure.pages.includes(page));

/**
 * `view` has `columns` by figure and their `x` values, and may have `isTime`, `smoothing`, `marks` (the steps at which
 * the recipe changed), `zoom`, `onZoom` and `hasHeadline` (the legend then shows values only at the cursor).
 */
export function chart(title, figures, view) {
  const lines = figures.filter((figure) => hasValues(view.columns[figure.name]));
  return lines.length
    ? html`<line-chart .spec=${{ title, lines, smoothing: 0, marks: [], ...view }}></line-chart>`
    : nothing;
}

/** A card for each panel that has values. */
export function cards(figures, view) {
  const panels = Map.groupBy(
    figures.filter((figure) => hasValues(view.columns[figure.name])),
    (figure) => figure.panel,
  );
  const card = ([title, lines]) => html`
    <section>
      <h2>${title}</h2>
      ${chart(title, lines, view)}
      <p class="dim about">${lines[0].text}</p>
    </section>
  `;
  return html`<div class="cards charts">${[...panels].map(card)}</div>`;
}

/** This node's own figures on the current page, by the clock. */
export const activity = (state, actions) => html`
  <div class="toolbar">
    <h2>Activity <span class="dim">since the node's start</span></h2>
    <label>
      Show
      <select id="window" @change=${(event) => actions.reload({ window: Number(event.target.value) })}>
        ${options(WINDOWS, state.window)}
      </select>
    </label>
  </div>
  ${cards(figuresOf(state.figures, state.page), { columns: state.series, x: state.series.t, isTime: true })}
`;

const colour = (name) => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`).trim();

function clock(unix, gapS = 0) {
  const date = new Date(unix * 1000);
  const day = date.toLocaleDateString('en-GB', { month: 'short', day: 'numeric' });
  const time = date.toLocaleTimeString('en-GB', { timeStyle: gapS < 60 ? 'medium' : 'short' });
  if (gapS >= 86400) return day;
  return date.toDateString() === new Date().toDateString() ? time : `${day}\n${time}`;
}

class LineChart extends HTMLElement {
  #spec;
  #plot = null;
  #shape = '';
  #hidden = new Set();
  #canvas = Object.assign(document.createElement('div'), { className: 'plot', role: 'img' });
  #legend = Object.assign(document.createElement('div'), { className: 'legend' });
  #observer = new ResizeObserver(() => this.#plot?.setSize({ width: this.clientWidth, height: HEIGHT }));

  set spec(spec) {
    const before = this.#spec;
    this.#spec = spec;
    if (this.isConnected) this.#update(['columns', 'smoothing', 'zoom'].some((key) => spec[key] !== before?.[key]));
  }

  connectedCallback() {
    this.append(this.#canvas, this.#legend);
    this.#observer.observe(this);
    this.#update(true);
  }

  disconnectedCallback() {
    this.#observer.disconnect();
    this.#plot?.destroy();
    this.#plot = null;
    this.#shape = '';
  }

  #update(hasNewData) {
    const { title, lines, isTime, marks } = this.#spec;
    const shape = JSON.stringify([lines, isTime, marks, dark.matches, [...this.#hidden]]);
    if (shape === this.#shape && !hasNewData) return;
    const { series, data, bands } = this.#layers();
    if (shape === this.#shape) {
      this.#plot.setData(data);
    } else {
      this.#shape = shape;
      this.#plot?.destroy();
      this.#plot = new globalThis.uPlot({ ...this.#options(), series, bands }, data, this.#canvas);
      this.#canvas.ariaLabel = `${title} by ${isTime ? 'time' : 'step'}`;
    }
    this.#showLegend();
  }

  /** Each line with what lies behind it: its unsmoothed values, or its error band. */
  #layers() {
    const { lines, columns, x, smoothing, marks } = this.#spec;
    const breaks = marks.map((mark) => columns.t.findIndex((step) => step > mark));
    const series = [{}];
    const data = [x];
    const bands = [];
    const add = (values, style) => {
      series.push({ spanGaps: true, points: { show: false }, ...style });
      return data.push(values) - 1;
    };
    lines.forEach((figure, place) => {
      if (this.#hidden.has(figure.name)) return;
      const values = columns[figure.name];
      const stroke = colour(`plot${(figure.colour ?? place) % NUM_COLOURS}`);
      if (figure.error) {
        const edge = (sign) =>
          values.map((value, at) => (value === null ? null : value + sign * (columns[figure.error]?.[at] ?? 0)));
        bands.push({ series: [1, -1].map((sign) => add(edge(sign), { stroke: 'transparent' })), fill: `${stroke}28` });
      }
      if (figure.line === 'reference') {
        add(values, { stroke: colour('dim'), dash: [5, 5] });
        return;
      }
      const maxDots = figure.line === 'points' ? MAX_DOTS : 1;
      const show = (plot, index) => plot.data[index].filter((value) => value !== null).length <= maxDots;
      const isNoisy = figure.line === 'noisy';
      if (isNoisy) add(values, { stroke: `${stroke}40` });
      add(isNoisy ? smoothed(values, smoothing, breaks) : values, {
        stroke,
        width: 1.75,
        points: { show, size: 5, fill: stroke },
      });
    });
    return { series, data, bands };
  }

  #options() {
    const {
      isTime,
      lines: [{ unit }],
      onZoom,
    } = this.#spec;
    const axis = {
      stroke: colour('dim'),
      font: FONT,
      grid: { stroke: colour('grid'), width: 1 },
      ticks: { show: false },
    };
    const timeAxis = {
      space: 70,
      size: 36,
      values: (_plot, ticks, _axis, _space, gapS) => ticks.map((tick) => clock(tick, gapS)),
    };
    const stepAxis = { space: 50, size: 24, incrs: WHOLE, values: (_plot, ticks) => ticks.map(number) };
    const valueAxis = {
      space: 24,
      size: (_plot, labels) => Math.max(48, ...(labels ?? []).map((label) => 8 + 7 * label.length)),
      values: (_plot, ticks) => tickLabels(ticks, unit),
      ...(unit === 'count' && { incrs: WHOLE }),
    };
    const xRange = () => {
      const { x, zoom } = this.#spec;
      const [min, max] = zoom ?? [x[0], x.at(-1)];
      return [min, Math.max(max, min + (isTime ? 20 : 1))];
    };
    return {
      width: this.clientWidth,
      height: HEIGHT,
      padding: [8, isTime ? 26 : 16, 0, 0],
      legend: { show: false },
      cursor: {
        y: false,
        points: { show: false },
        drag: { x: Boolean(onZoom), setScale: false },
        sync: { key: isTime ? 'time' : 'step', filters: { pub: (type) => type === 'mousemove' } },
      },
      scales: {
        x: { time: Boolean(isTime), range: xRange },
        y: { range: (_plot, min, max) => axisRange(min, max, unit) },
      },
      axes: [
        { ...axis, ...(isTime ? timeAxis : stepAxis) },
        { ...axis, ...valueAxis },
      ],
      hooks: {
        draw: [(plot) => this.#drawMarks(plot)],
        setCursor: [() => this.#showLegend()],
        setSelect: [
          ({ select: { left, width }, posToVal }) =>
            width > 4 && onZoom([left, left + width].map((at) => posToVal(at, 'x'))),
        ],
        setData: [(plot) => plot.setSelect({ width: 0, height: 0 }, false)],
      },
    };
  }

  #drawMarks(plot) {
    const { marks, columns, x } = this.#spec;
    const mark = (step) => {
      const at = this.#spec.isTime ? x[columns.t.findLastIndex((each) => each <= step)] : step;
      const element = Object.assign(document.createElement('div'), {
        className: 'mark',
        textContent: number(step),
      });
      element.hidden = !(plot.scales.x.min <= at && at <= plot.scales.x.max);
      element.style.left = `${plot.valToPos(at, 'x')}px`;
      return element;
    };
    for (const element of plot.over.querySelectorAll('.mark')) element.remove();
    plot.over.append(...marks.map(mark));
  }

  /** The unsmoothed values at the cursor, or the newest ones. Evaluations are sparse, so the last one before counts, and says its step. */
  #showLegend() {
    const { lines, columns, x, isTime, hasHeadline } = this.#spec;
    const isQuiet = hasHeadline && (this.#plot?.cursor.idx ?? null) === null;
    const cursor = Math.min(this.#plot?.cursor.idx ?? Infinity, x.length - 1);
    const placeOf = (index) => (isTime ? clock(x[index]) : `step ${number(x[index])}`);
    const key = (figure, place) => {
      const values = columns[figure.name];
      const isSparse = figure.isSparse || figure.line === 'points';
      const at = isSparse ? values.findLastIndex((value, index) => index <= cursor && value !== null) : cursor;
      const error = columns[figure.error]?.[at];
      const text = amount(values[at], figure.unit) + (error ? ` ± ${error.toPrecision(2)}` : '');
      const from = at < 0 || at === cursor ? '' : `at ${placeOf(at)}`;
      const swatch = figure.line === 'reference' ? 'dashed' : `colour${(figure.colour ?? place) % NUM_COLOURS}`;
      return html`
        <button
          title=${figure.text}
          aria-pressed=${!this.#hidden.has(figure.name)}
          @click=${() => this.#toggle(figure.name)}
        >
          <i class=${swatch}></i>
          ${figure.label}
          <b>${isQuiet ? '' : text}</b>
          <span class="dim">${isQuiet ? '' : from}</span>
        </button>
      `;
    };
    render(
      html`
        <span class="at">${placeOf(cursor)}</span>
        ${lines.map(key)}
      `,
      this.#legend,
    );
  }

  #toggle(name) {
    const isLast = this.#spec.lines.every((line) => line.name === name || this.#hidden.has(line.name));
    if (!this.#hidden.delete(name) && !isLast) this.#hidden.add(name);
    this.#update(true);
  }
}

customElements.define('line-chart', LineChart);
