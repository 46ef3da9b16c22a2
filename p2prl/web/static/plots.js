// The figures that the node lists for a page, plotted by uPlot: one plot a panel, made once and fed afterwards.
import { html } from './vendor/lit-html.js';
import { amount, number } from './words.js';

const HEIGHT = 180;
const plots = new Map();

/** Titles of a page's panels with their figures, in the order of the node's list. */
export function panels(figures, page) {
  const found = new Map();
  for (const figure of figures) {
    if (figure.panel && figure.pages.includes(page)) found.set(figure.panel, [...(found.get(figure.panel) ?? []), figure]);
  }
  return [...found];
}

const hasValues = (series, figures) => figures.some((each) => series[each.name]?.some((value) => value !== null));

export const cards = (series, list) => html`<div class="cards">${list.map((panel) => card(series, panel))}</div>`;

const explain = (figures) => html`<p class="dim">${figures.map((each, index) => html`${index ? html`<br>` : ''}
  ${figures.length > 1 ? `${each.label}: ` : ''}${each.text}`)}</p>`;

export const card = (series, [title, figures], words = explain(figures), over = 'over time') => html`<section><h2>${title}</h2>${words}
  ${hasValues(series, figures) ? html`<div class="plot" role="img" aria-label="${title} ${over}"></div>`
    : html`<p>${figures[0].name in series ? 'No values yet.' : 'Loading.'}</p>`}</section>`;

/** Draw into the elements that `card` made. `list` has the series and figures of each; `curve` is the series by training step. */
export function draw(list, curve) {
  for (const element of plots.keys()) if (!element.isConnected) forget(element);
  const shown = list.filter((each) => hasValues(...each));
  document.querySelectorAll('.plot').forEach((element, index) => {
    const [series, figures] = shown[index];
    const data = [series.t, ...figures.map((each) => series[each.name])];
    const known = plots.get(element);
    if (known?.series === series) return;
    const plot = known?.plot ?? new window.uPlot(options(element, figures, series === curve), data, element);
    const observer = known?.observer ?? new ResizeObserver(() => plot.setSize({ width: element.clientWidth, height: HEIGHT }));
    if (known) plot.setData(data);
    else observer.observe(element);
    plots.set(element, { plot, observer, series });
  });
}

function forget(element) {
  const { plot, observer } = plots.get(element);
  observer.disconnect();
  plot.destroy();
  plots.delete(element);
}

/** 24 hours, with seconds where less than ten minutes are shown, with the day where more than one is. */
function clock(seconds, plot) {
  const shown = plot.scales.x.max - plot.scales.x.min;
  const text = new Date(seconds * 1000).toLocaleTimeString([], { hour12: false, timeStyle: shown < 600 ? 'medium' : 'short' });
  return shown < 86400 ? text : `${new Date(seconds * 1000).toLocaleDateString([], { month: 'short', day: 'numeric' })} ${text}`;
}

function options(element, figures, byStep) {
  const place = byStep ? (step) => (Number.isInteger(step) ? `step ${number(step)}` : '') : clock;
  const css = getComputedStyle(document.documentElement);
  const colour = (name) => css.getPropertyValue(name).trim();
  const grid = { stroke: colour('--grid'), width: 1 };
  const axis = { stroke: colour('--dim'), grid, ticks: grid };
  const latest = (plot, index) => plot.data[index].findLast((value) => value !== null);
  return {
    width: element.clientWidth, height: HEIGHT, padding: [null, 36, null, null], cursor: { drag: { x: true, y: false } }, scales: { x: { time: !byStep } },
    axes: [{ ...axis, space: 80, values: (plot, ticks) => ticks.map((tick) => place(tick, plot)) },
      { ...axis, size: 85, values: (plot, ticks) => ticks.map((tick) => amount(tick, figures[0].unit)) }],
    series: [{ label: 'At', value: (plot, value) => (value === null ? 'latest' : place(value, plot)) },
      ...figures.map((each, index) => ({
        label: each.label, stroke: colour(`--plot${index + 1}`), width: 1.5, spanGaps: true,
        points: { show: false, fill: colour('--card') },
        value: (plot, value, line, at) => amount(at === null ? latest(plot, line) : value, each.unit),
      }))],
  };
}

matchMedia('(prefers-color-scheme: dark)').addEventListener('change', () => [...plots.keys()].forEach(forget));
