// Requests to the node, and the watch on whether it still answers.
const TICK_MS = 1000;
const QUIET_MS = 2000; // A node sends its status every second. After this long without one, it is asked.
const SILENT_MS = 5000;
const RETRY_MS = 3000;
const STATUS_TIMEOUT_MS = 15000;
const TIMEOUT_MS = 120000; // A search for swarms takes a minute.

/** An answer that says no. Every other error of a request means that no answer came. */
export class Refusal extends Error {
  constructor({ code, message, hint }) {
    super(hint ? `${message}: ${hint}` : message);
    this.code = code;
    this.hint = hint;
  }
}

/** Read `path`, or post `body` to it. */
export async function request(path, body) {
  const reply = await fetch(path.startsWith('/') ? path : `/api/v1/${path}`, {
    signal: AbortSignal.timeout(path === 'status' ? STATUS_TIMEOUT_MS : TIMEOUT_MS),
    ...(body && { method: 'POST', body: JSON.stringify(body) }),
  });
  if (reply.ok) return reply.json();
  const failure = { message: `the node has failed with HTTP ${reply.status}`, hint: 'see the tab Logs' };
  const { error } = await reply.json().catch(() => ({ error: failure }));
  throw new Refusal(error);
}

/**
 * Follow the node's events while the page is visible. `handlers` has a function for each type of event, of which `reset`
 * also runs at each new connection. `onSilence` gets the time of the last status, and the refusal if there was one.
 */
export function watch(handlers, onSilence) {
  let source = null;
  let heardAt = 0;
  let askedAt = 0; // 0 while no request for the status is open
  let retryAt = 0;

  function hear(status) {
    heardAt = Date.now();
    handlers.status(status);
  }

  function connect() {
    source = new EventSource('/api/v1/events');
    for (const [type, handle] of Object.entries({ ...handlers, status: hear })) {
      source.addEventListener(type, (event) => handle(JSON.parse(event.data)));
    }
    source.onopen = handlers.reset;
    source.onerror = () => {
      disconnect();
      retryAt = Date.now() + RETRY_MS;
      ask(); // An EventSource doesn't say why it ended.
    };
  }

  function disconnect() {
    source?.close();
    source = null;
  }

  async function ask() {
    if (askedAt) return;
    askedAt = Date.now();
    try {
      hear(await request('status'));
    } catch (error) {
      disconnect();
      retryAt = Date.now() + RETRY_MS;
      onSilence(heardAt, error instanceof Refusal ? error : null);
    }
    askedAt = 0;
  }

  function tick() {
    const now = Date.now();
    if (document.hidden) return disconnect();
    // A suspended node accepts connections and never answers, so no request fails.
    if (askedAt && now - Math.max(heardAt, askedAt - QUIET_MS) > SILENT_MS) onSilence(heardAt, null);
    if (now < retryAt) return;
    if (!source) connect();
    if (now - heardAt > QUIET_MS) ask();
  }

  document.addEventListener('visibilitychange', tick);
  setInterval(tick, TICK_MS);
  tick();
}
