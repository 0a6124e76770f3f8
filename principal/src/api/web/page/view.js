// Formats values and fills elements. Data is inserted as text, never as markup.

const SLOW = 10;
/** States that are no problem. Those that are not listed here or below are warnings. */
const CALM = { connected: "good", paused: "calm", held: "calm", advisory: "calm", dormant: "calm" };
const BAD = ["away", "refused", "unreachable", "stuck"];
/** True for an agent that should be connected, and is not. */
export const isAway = ({ state }) => state === "away" || state === "refused";
export const at = (id) => document.getElementById(id);

export function span(seconds) {
  if (seconds == null || !isFinite(seconds)) return "–";
  const s = Math.abs(seconds);
  if (s < 0.0005) return "0 s";
  if (s < 1) return `${Math.round(s * 1000)} ms`;
  if (s < 10) return `${s.toFixed(1)} s`;
  if (s < 120) return `${Math.round(s)} s`;
  if (s < 7200) return `${Math.round(s / 60)} min`;
  if (s < 172800) return `${Math.round(s / 3600)} h`;
  if (s < 730 * 86400) return `${Math.round(s / 86400)} d`;
  return `${Math.round(s / 31557600)} y`;
}

const ago = (time, now) => (time ? (now - Date.parse(time)) / 1000 : null);
export const left = (time, now) => (time ? (Date.parse(time) - now) / 1000 : null);
export const until = (seconds) => (seconds == null ? "–" : seconds < 0 ? `ended ${span(seconds)} ago` : `in ${span(seconds)}`);

/** Classes of values, by which they are coloured. */
export const tone = {
  state: (a) => CALM[a.state] ?? (BAD.includes(a.state) ? "bad" : "warn"),
  expiry: ({ expiry, isDue }) => (expiry == null ? "dim" : expiry < 0 ? "bad" : isDue ? "warn" : ""),
  lag: (seconds) => (seconds > SLOW ? "warn" : seconds == null ? "dim" : ""),
  behind: (a) => (a.state === "stuck" ? "bad" : a.state === "slow" ? "warn" : a.behind ? "" : "dim"),
  synced: (a) => (a.total ? "" : "dim"),
  outOfSync: (count) => (count ? "warn" : "dim"),
  degraded: (count) => (count ? "bad" : "dim"),
};

/** Seconds until a certificate ends, and whether it should have been replaced. */
export const certificate = (expiry, due, now) => ({ expiry: left(expiry, now), isDue: due != null && left(due, now) < 0 });

/** The values of an agent that the page shows, and by which the table is sorted. */
export function read(agent, now) {
  const { name, state, mode, version, outbox, repaired } = agent;
  const { expiry, isDue } = certificate(agent.certificate_expiry, agent.certificate_due, now);
  const { total, synced, out_of_sync: outOfSync, degraded } = agent.applications;
  // The worst first.
  const problem = [isAway(agent), BAD.includes(state), degraded > 0, !CALM[state], isDue].indexOf(true);
  return {
    name, state, mode, version, outbox, repaired, expiry, isDue, total, synced, outOfSync, degraded,
    up: agent.connected_since != null, since: ago(agent.connected_since || agent.disconnected_since, now),
    lag: agent.lag_seconds, behind: agent.behind_seconds, clusterProblem: agent.cluster_problem, refusal: agent.refusal,
    labels: Object.entries(agent.labels).map(([key, value]) => `${key}=${value}`),
    trouble: problem >= 0, rank: problem >= 0 ? problem : state === "connected" ? 6 : 5,
  };
}

export function element(name, text, style) {
  const made = document.createElement(name);
  made.textContent = text;
  if (style) made.className = style;
  return made;
}

/** Each entry has an optional title with an optional link, a text, and a second text with its class. */
export function items(list, entries, empty) {
  const fresh = list.cloneNode();
  fresh.append(...entries.map(({ title, link, text, aside, style }) => {
    const main = element("span", "");
    if (title) main.append(element("b", link ? "" : title));
    if (link) {
      const a = element("a", title);
      a.href = link;
      main.firstChild.append(a);
    }
    main.append(text);
    const li = element("li", "");
    li.append(main, element("span", aside, style));
    return li;
  }));
  if (!entries.length) fresh.append(element("li", empty, "dim"));
  // An unchanged list is kept with its focus and selection.
  if (!list.isEqualNode(fresh)) list.replaceChildren(...fresh.childNodes);
}

/** Entries for the list of recent problems. */
export const problems = (list, now) => list.map((p) => ({
  title: p.agent, text: p.times > 1 ? `${p.what} (${p.times} times)` : p.what, aside: `${span(ago(p.last, now))} ago`,
}));

/** Entries for the problems of an agent that last. */
export function present(a) {
  const entry = (text, aside = "now") => ({ title: a.name, text, aside, style: "bad" });
  if (a.state === "stuck") return [entry("it does not acknowledge a change", `for ${span(a.behind)}`)];
  if (a.state === "unreachable") return [entry(a.clusterProblem?.startsWith("its runner") ? a.clusterProblem : `it cannot use its API server: ${a.clusterProblem}`)];
  if (a.state === "refused") return [entry(`it is refused: ${a.refusal}`)];
  if (a.state !== "away") return [];
  return [a.since == null ? entry("it has not connected since the principal started") : entry("it is away", `for ${span(a.since)}`)];
}
