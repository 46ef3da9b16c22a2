// A link that saves texts as a picture.
import { html } from './vendor/lit-html.js';

const [WIDTH, HEIGHT, EDGE, MAX_LINES] = [1200, 630, 70, 40];

export const picture = (name, title, ...texts) => html`
  <a
    class="picture"
    href="#"
    download="${name}.png"
    @click=${(event) => {
      event.target.href = draw(texts);
    }}
  >
    ${title}
  </a>
`;

function draw(texts) {
  const canvas = document.createElement('canvas');
  const pen = canvas.getContext('2d');
  const size = texts.join('').length < 200 ? 46 : 28;
  pen.font = `${size}px system-ui`;
  const lines = texts
    .flatMap((text) => [
      ...text
        .trim()
        .split('\n')
        .flatMap((line) => wrap(pen, line)),
      '',
    ])
    .slice(0, MAX_LINES);
  Object.assign(canvas, { width: WIDTH, height: Math.max(HEIGHT, 2 * EDGE + 1.3 * size * lines.length) });
  pen.fillStyle = '#0b62c4';
  pen.fillRect(0, 0, canvas.width, canvas.height);
  Object.assign(pen, { fillStyle: '#fff', font: `${size}px system-ui` });
  for (const [place, line] of lines.entries()) {
    pen.fillText(line, EDGE, EDGE + size + 1.3 * size * place, WIDTH - 2 * EDGE);
  }
  return canvas.toDataURL();
}

function wrap(pen, text) {
  const lines = [''];
  for (const word of text.split(/(?<= )/)) {
    if (lines.at(-1) && pen.measureText(lines.at(-1) + word).width > WIDTH - 2 * EDGE) lines.push('');
    lines[lines.length - 1] += word;
  }
  return lines;
}
