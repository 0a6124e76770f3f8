// Shows each gated rollout as its waves with their clusters.
import { at, element, left, span } from "./view.js";

/** Clusters of a wave that are shown one by one; those with problems come first. */
const MAX_CLUSTERS = 60;
const MAX_REASONS = 3;
const TONE = { yes: "good", wait: "warn", no: "bad" };
const STATE = { progressing: "calm", accepted: "good", rejected: "bad", "rolled-back": "bad" };
const rank = ({ vote }) => ["no", "wait"].indexOf(vote) >>> 0;

function summary({ state, quorum, approvers, overridden_by: by, clusters }) {
  const count = (vote) => clusters.filter((it) => it.vote === vote).length;
  const asked = clusters.filter((it) => it.vote).length;
  return [
    asked ? `${count("yes")}/${asked} yes` : `${clusters.length} cluster${clusters.length === 1 ? "" : "s"}`,
    count("no") && `${count("no")} no`,
    state === "open" && count("yes") < quorum && `needs ${quorum}`,
    ...approvers.map((it) => (it.approved_by ? `approved by ${it.name}` : state === "open" && `waits for ${it.name}`)),
    by && `passed by ${by}`,
  ].filter(Boolean).join(" · ");
}

function wave(it) {
  const box = element("div", "", `wave ${it.state}`);
  const title = element("h4", it.name || "in no wave");
  title.append(" ", element("small", it.state === "closed" ? "" : it.state));
  const sorted = [...it.clusters].sort((a, b) => rank(a) - rank(b));
  const clusters = element("p", "", "clusters");
  for (const { agent, vote, reason, revision, is_scout: isScout } of sorted.slice(0, MAX_CLUSTERS)) {
    const link = element("a", isScout ? `${agent} (scout)` : agent, `state ${TONE[vote] ?? "dim"}`);
    link.href = `#/agents/${agent}`;
    link.title = [revision && `at ${revision}`, vote, reason].filter(Boolean).join(" · ");
    clusters.append(link);
  }
  if (sorted.length > MAX_CLUSTERS) clusters.append(element("span", `${sorted.length - MAX_CLUSTERS} more`, "dim"));
  const reasons = sorted.filter(({ vote, reason }) => vote && reason).slice(0, MAX_REASONS);
  box.append(title, element("p", summary(it), "dim"), clusters);
  box.append(...reasons.map(({ agent, vote, reason }) => element("p", `${agent}: ${reason}`, TONE[vote])));
  return box;
}

function rollout({ name, state, problem, change, waiting_for: waitingFor, waves }, now) {
  const box = element("article", "");
  const title = element("h3", `${name} `);
  title.append(element("span", state.replace("-", " "), STATE[state] ?? "dim"));
  if (change) title.append(" ", element("small", `change ${change.number}: ${change.summary} · since ${span(-left(change.since, now))}`));
  const notes = [[problem && `Not ready: ${problem.message}`, "bad"], [change?.reason, "bad"], [waitingFor && `Next: ${waitingFor}`, "dim"]];
  const row = element("div", "", "waves");
  row.append(...waves.map(wave));
  box.append(title, ...notes.filter(([text]) => text).map(([text, style]) => element("p", text, style)), row);
  return box;
}

export function showRollouts(rollouts, now) {
  at("with-rollouts").hidden = !rollouts?.length;
  const fresh = at("rollouts").cloneNode();
  fresh.append(...(rollouts ?? []).map((it) => rollout(it, now)));
  // An unchanged one is kept with its focus and selection.
  if (!at("rollouts").isEqualNode(fresh)) at("rollouts").replaceChildren(...fresh.childNodes);
}
