// Links that save a picture: of texts, or of texts beside a curve.
import { html } from './vendor/lit-html.js';
import { axisRange } from './series.js';
import { number, reward } from './words.js';

const [WIDTH, HEIGHT, EDGE, MAX_LINES] = [1200, 630, 70, 40];
const PLOT = { left: 690, top: 200, width: 440, height: 250 };
const MAX_POSTER_LINES = 10;

export const picture = (name, title, ...texts) => link(name, title, () => drawTexts(texts));

/** `content` has a `heading`, `texts`, a `footer` and a `curve`, which is a `title` and `points` of a step and a value. */
export const poster = (name, title, content) => link(name, title, () => drawPoster(content));

const link = (name, title, draw) => html`
  <a
    class="picture"
    href="#"
    download="${name}.png"
    @click=${(event) => {
      event.target.href = draw().toDataURL();
    }}
  >
    ${title}
  </a>
`;

function drawTexts(texts) {
  const size = texts.join('').length < 200 ? 46 : 28;
  const lines = linesOf(texts, size, WIDTH - 2 * EDGE).slice(0, MAX_LINES);
  const pen = blank(Math.max(HEIGHT, 2 * EDGE + 1.3 * size * lines.length));
  write(pen, lines, size, EDGE + size, WIDTH - 2 * EDGE);
  return pen.canvas;
}

function drawPoster({ heading, texts, curve, footer }) {
  const hasCurve = curve.points.length > 1;
  const width = (hasCurve ? PLOT.left : WIDTH) - 2 * EDGE;
  const lines = linesOf(texts.filter(Boolean), 26, width);
  const size = Math.min(26, (26 * MAX_POSTER_LINES) / (lines.length - 1)); // a long title shrinks the text
  const pen = blank(HEIGHT);
  write(pen, [heading], 44, EDGE + 30, WIDTH - 2 * EDGE);
  write(pen, lines, size, PLOT.top - 20, width);
  write(pen, [footer], 28, HEIGHT - 55, WIDTH - 2 * EDGE);
  if (hasCurve) drawCurve(pen, curve);
  return pen.canvas;
}

function drawCurve(pen, { title, points }) {
  const { left, top, width, height } = PLOT;
  const [[firstStep, first], [lastStep, last]] = [points[0], points.at(-1)];
  const values = points.map(([, value]) => value);
  const [low, high] = axisRange(Math.min(...values), Math.max(...values));
  pen.fillStyle = '#ffffff22';
  pen.fillRect(left, top, width, height);
  for (const [step, value] of points) {
    pen.lineTo(
      left + (width * (step - firstStep)) / (lastStep - firstStep),
      top + (height * (high - value)) / (high - low),
    );
  }
  Object.assign(pen, { fillStyle: '#fff', strokeStyle: '#fff', lineWidth: 4, lineJoin: 'round', font: fontOf(22) });
  pen.stroke();
  pen.fillText(`${title}: ${reward(first)} → ${reward(last)}`, left, top - 20, width);
  pen.fillText(`step ${number(firstStep)}`, left, top + height + 32);
  pen.textAlign = 'right';
  pen.fillText(`step ${number(lastStep)}`, left + width, top + height + 32);
}

const fontOf = (size) => `${size}px system-ui`;

/** Return the pen of a new, blue canvas. */
function blank(height) {
  const pen = Object.assign(document.createElement('canvas'), { width: WIDTH, height }).getContext('2d');
  pen.fillStyle = '#0b62c4';
  pen.fillRect(0, 0, WIDTH, height);
  return pen;
}

function write(pen, lines, size, top, width) {
  Object.assign(pen, { fillStyle: '#fff', font: fontOf(size) });
  for (const [place, line] of lines.entries()) pen.fillText(line, EDGE, top + 1.3 * size * place, width);
}

/** Wrap the texts, with an empty line after each. */
function linesOf(texts, size, width) {
  const pen = Object.assign(document.createElement('canvas').getContext('2d'), { font: fontOf(size) });
  return texts.flatMap((text) => [
    ...text
      .trim()
      .split('\n')
      .flatMap((line) => wrap(pen, line, width)),
    '',
  ]);
}

function wrap(pen, text, width) {
  const lines = [''];
  for (const word of text.split(/(?<= )/)) {
    if (lines.at(-1) && pen.measureText(lines.at(-1) + word).width > width) lines.push('');
    lines[lines.length - 1] += word;
  }
  return lines;
}
