// Polls the operator API. Each route has its own feed, so that a slow one delays no other.

const TIMEOUT = 30_000;
const KEY = "tiphys-authorization";

/** The Authorization header, kept until the tab is closed. */
export const credentials = {
  get: () => sessionStorage.getItem(KEY),
  set: (value) => sessionStorage.setItem(KEY, value),
  forget: () => sessionStorage.removeItem(KEY),
};

/** Returns `{ answer }` or `{ failure }`. The status of a failure is 0 if nothing answered. */
async function send(method, path, signal) {
  const headers = { "X-Tiphys-Page": "1" };
  if (credentials.get()) headers.Authorization = credentials.get();
  try {
    const response = await fetch(path, { method, headers, cache: "no-store", signal: AbortSignal.any([signal, AbortSignal.timeout(TIMEOUT)]) });
    const answer = await response.json().catch(() => null);
    if (response.ok && answer) return { answer };
    return { failure: { status: response.status, message: answer?.message ?? `status ${response.status}`, scheme: answer?.scheme } };
  } catch (error) {
    return { failure: { status: 0, message: error.message } };
  }
}

export const post = (path) => send("POST", path, new AbortController().signal);

export class Feed {
  /** The last good answer. It stays after a failure, and until a new path has answered. */
  answer = null;
  /** Of the last request. */
  failure = null;
  #path = null;
  #answered = null;
  #request = null;
  #timer = 0;
  #onChange;
  #interval;

  constructor(onChange, interval = 5000) {
    this.#onChange = onChange;
    this.#interval = interval;
  }

  /** False while `answer` and `failure` belong to another path. */
  get isCurrent() {
    return this.#answered === this.#path;
  }

  /** Polls this path from now on; nothing for a falsy one. */
  watch(path) {
    if ((path || null) === this.#path) return;
    this.#path = path || null;
    this.#request?.abort();
    this.#request = null;
    this.refresh();
  }

  reset() {
    this.watch(null);
    this.answer = this.failure = this.#answered = null;
  }

  async refresh() {
    clearTimeout(this.#timer);
    if (!this.#path || this.#request || document.hidden) return;
    const request = (this.#request = new AbortController());
    const begin = performance.now();
    const { answer, failure } = await send("GET", this.#path, request.signal);
    if (request.signal.aborted) return;
    this.answer = answer ?? (this.isCurrent ? this.answer : null);
    this.failure = failure;
    this.#answered = this.#path;
    this.#request = null;
    // A principal that needs long for a large fleet is asked less often.
    const delay = failure ? 0 : Math.min(4 * (performance.now() - begin), TIMEOUT);
    this.#timer = setTimeout(() => this.refresh(), Math.max(this.#interval, delay));
    this.#onChange();
  }
}
