// A prompt's text, with its images in their places.
import { html } from './vendor/lit-html.js';

const MARK = /\[image ([0-9a-f]{12})\]/;

const image = (name) => html`<img src="/api/v1/image?name=${name}" alt="[image ${name}]" loading="lazy" />`;

const parts = (text) => text.split(MARK).map((part, place) => (place % 2 ? image(part) : part));

export const promptOf = (text) => html`<pre class="prompt">${parts(text)}</pre>`;
