// The state of the page is in its address, as in #/applications?find=guestbook&show=problems, so that a view can be shared.

const VIEWS = ["applications", "timeline", "rollouts", "control-plane"];

/** `view`, `agent` on the page of one, and the parameters. */
export function place(hash = location.hash) {
  const [, path, query] = hash.match(/^#?\/?([^?]*)\??(.*)$/);
  const [, agent] = path.match(/^agents\/([a-z0-9-]+)$/) ?? [];
  const view = agent ? "agent" : VIEWS.includes(path) ? path : "clusters";
  return { ...Object.fromEntries(new URLSearchParams(query)), view, agent };
}

/** A query with its question mark, without empty values. */
export function query(parameters) {
  const given = Object.entries(parameters).filter(([, value]) => value);
  return given.length ? `?${new URLSearchParams(given)}` : "";
}

export function address({ view, agent, ...parameters }) {
  return `#/${agent ? `agents/${agent}` : VIEWS.includes(view) ? view : ""}${query(parameters)}`;
}

/** The present address with other parameters. It leads to the first page, unless it names one. */
export const changed = (changes) => address({ ...place(), page: null, ...changes });

/** Another view with the same search and label. */
export function otherView(view) {
  const { find, group } = place();
  return address({ view, find, group });
}
