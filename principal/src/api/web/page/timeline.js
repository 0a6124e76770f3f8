// The timeline of the fleet, and its newest entries on the page of a cluster. The principal searches and pages it.
import { address, changed, query } from "./address.js";
import { NAME_LABEL } from "./cluster.js";
import { at, fill, h } from "./dom.js";
import { ago, counted, number } from "./format.js";
import { showLabels } from "./labels.js";
import { agentLink, empty, link, pager, paging, pill, table } from "./widgets.js";

const KINDS = ["deployment", "failure", "outage", "pause", "rollout", "deletion"];
/** The number of entries on the page of a cluster. */
const OWN_ENTRIES = 10;
/** An entry about more clusters than this shows their number. */
const MAX_NAMED = 3;

const clock = new Intl.DateTimeFormat(undefined, { dateStyle: "medium", timeStyle: "medium" });

/** Returns the route that the view needs, or null if it shows no timeline. */
export function timelinePath({ view, agent, find, group, show, cluster }) {
  if (agent) return `api/agents/${agent}/timeline?limit=${OWN_ENTRIES}`;
  if (view !== "timeline") return null;
  const { offset, size } = paging(Infinity);
  const selector = [group, cluster && `${NAME_LABEL}=${cluster}`].filter(Boolean).join(",");
  return `api/timeline${query({ search: find, kind: KINDS.includes(show) && show, selector, limit: size, offset })}`;
}

function clustersOf({ agents, clusters }) {
  if (clusters <= MAX_NAMED) return agents.map((name, index) => [index > 0 && ", ", agentLink(name)]);
  return h("span", { title: agents.join(", ") + (clusters > agents.length ? " …" : "") }, counted(clusters, "cluster"));
}

function subjectOf({ kind, subject }) {
  return subject && [h("b", null, link(kind === "rollout" ? "#/rollouts" : address({ view: "applications", app: subject }), subject)), " "];
}

function timelineTable(entries, now, { hasCluster }) {
  const event = (it) => [h("div", { title: it.revision }, subjectOf(it), it.message), it.detail && h("span", { class: "dim", title: it.detail }, it.detail)];
  return table("Timeline", [
    { title: "Time", class: "dim", cell: (it) => h("time", { datetime: it.time, title: ago(it.time, now) }, clock.format(Date.parse(it.time))) },
    { title: "Kind", cell: (it) => pill(it.kind, it.isProblem ? "bad" : "calm") },
    hasCluster && { title: "Clusters", class: "clip", cell: clustersOf },
    { title: "Event", class: "message", cell: event },
    { title: "By", class: "clip", cell: (it) => it.by },
  ].filter(Boolean), entries, (it) => (it.isProblem ? "failing" : null));
}

/** The reasons why entries are missing or outdated. */
function troubles(timeline, failure) {
  const texts = [failure && `Cannot read the timeline: ${failure.message}`, ...(timeline?.warnings ?? [])];
  return texts.filter(Boolean).map((text) => h("p", "empty bad", text));
}

export function showTimeline({ clusters, timeline, timelineFailure: failure, now }, { find, group, show, cluster }) {
  at("timeline-show").value = KINDS.includes(show) ? show : "";
  showLabels("timeline-label", clusters, group);
  fill("timeline-count", timeline && number(timeline.total),
    cluster && h("a", { href: changed({ cluster: null }), class: "chip", title: "Remove this filter" }, `${cluster} ✕`));
  if (!timeline) return fill("timeline", troubles(timeline, failure), !failure && empty("Loading…"));
  const none = timeline.total
    ? empty("This page is empty. ", link(changed({}), "Go to the first page"))
    : empty(find || group || show || cluster ? "No entry matches." : "Nothing has been recorded yet.");
  fill("timeline", troubles(timeline, failure),
    timeline.items.length ? [timelineTable(timeline.items, now, { hasCluster: true }), pager(paging(timeline.total))] : none);
}

export function showOwnTimeline({ timeline, timelineFailure: failure, now }, { agent }) {
  const entries = timeline?.items ?? [];
  fill("own-timeline-all", link(address({ view: "timeline", cluster: agent }), "All entries, with rollouts"));
  fill("own-timeline", troubles(timeline, failure), entries.length
    ? timelineTable(entries, now, { hasCluster: false })
    : !failure && empty(timeline ? "Nothing has been recorded yet." : "Loading…"));
}
