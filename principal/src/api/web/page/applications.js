// Applications across clusters. The principal searches and pages them, because there can be tens of thousands.
import { address, changed, otherView, query } from "./address.js";
import { meter } from "./charts.js";
import { NAME_LABEL } from "./cluster.js";
import { findClusters } from "./clusters.js";
import { at, fill, h } from "./dom.js";
import { ago, counted, dotted, left, number, shortRevision, span } from "./format.js";
import { showLabels } from "./labels.js";
import { PHONE, agentLink, empty, link, pager, paging, pill, table } from "./widgets.js";

/** Parameters of the API by the names of the filters in the address. */
const SHOW = new Map(Object.entries({
  problems: { problems: true },
  degraded: { health: "Degraded" },
  missing: { health: "Missing" },
  progressing: { health: "Progressing" },
  "out-of-sync": { sync: "OutOfSync" },
  unknown: { sync: "Unknown" },
}));
const TONES = new Map(Object.entries({ Healthy: "good", Synced: "good", Progressing: "calm", Degraded: "bad", Missing: "warn", OutOfSync: "warn" }));

/** During a search, other views get the first page too: it has the number of matches, and is at hand when its tab opens. */
export function applicationsPath({ view, find, group, show, app, cluster }) {
  const { offset, size } = paging(Infinity);
  const search = { search: find, selector: group, limit: size };
  if (view !== "applications") return find && `api/applications${query(search)}`;
  const selector = [group, cluster && `${NAME_LABEL}=${cluster}`].filter(Boolean).join(",");
  return `api/applications${query({ ...search, ...SHOW.get(show), selector, group: app, offset })}`;
}

const status = (field) => (it) => pill(it[field], `${TONES.get(it[field]) ?? "dim"}${it.stale ? " stale" : ""}`);

/** The last change: which revision has replaced which, and below that by whom and when. */
function deployedCell({ revision, previous, user, automated, time, succeeded }, now) {
  const change = previous === revision ? "new parameters" : [previous, revision].filter(Boolean).map(shortRevision).join(" → ");
  const initiator = user ?? (automated && "automated sync");
  return [
    h("code", { title: [previous, revision].filter(Boolean).join(" → ") }, change),
    h("small", { title: dotted(initiator, time) }, dotted(initiator, time && ago(time, now), !succeeded && "incomplete")),
  ];
}

/** A row may have `stale`, the reason why its status is only the last known one. */
export function applicationTable(rows, argocd, { hasCluster, now = Date.now() }) {
  const inArgocd = ({ namespace, name, agent }) => h("a", {
    href: `${argocd}/applications/${encodeURIComponent(namespace)}/${encodeURIComponent(name)}`,
    target: "_blank", rel: "noopener", "aria-label": `Argo CD: ${name} on ${agent}`,
  }, "Argo CD ↗");
  const note = ({ error, reason, dependencies, waiting = [], matches, stale, health }) => [
    stale && health !== "Unknown" && h("span", "dim", `Last known status: ${stale}`),
    error && h("span", { class: "bad", title: error }, error),
    ...waiting.filter((text) => text !== error && text !== dependencies).map((text) => h("span", { title: text }, text)),
    dependencies && dependencies !== error && h("span", { class: "dim", title: dependencies }, dependencies),
    reason && reason !== error && h("span", { title: reason }, reason),
    matches && h("span", "dim", `Runs ${matches.map(shortRevision).join(", ")}`),
  ];
  const name = (it) => h("span", { title: dotted(`${it.namespace}/${it.name}, project ${it.project}`, ...(it.images ?? [])) },
    hasCluster ? link(address({ view: "applications", app: it.set ?? it.name }), it.name) : it.name);
  return table("Applications", [
    { title: "Application", class: "name", cell: name },
    hasCluster && { title: "Cluster", class: "cluster clip", cell: (it) => agentLink(it.agent) },
    { title: "Health", class: "state", cell: status("health") },
    {
      title: "For", class: "age", about: "Time since the health has changed, or since the problem began",
      cell: ({ since }) => since && h("time", { datetime: since, title: since }, span(left(since, now))),
    },
    { title: "Sync", cell: status("sync") },
    {
      title: "Revision", class: "clip", about: "The revision that the sync status refers to",
      cell: (it) => (it.revision ? h("code", { title: it.revision }, shortRevision(it.revision)) : "–"),
    },
    {
      title: "Deployed", class: "clip deployed", about: "The last sync that has changed the revision or the parameters",
      cell: (it) => it.deployed && deployedCell(it.deployed, now),
    },
    { title: "Message", class: "message", cell: note },
    argocd && { title: "Open in", class: "n out", cell: inArgocd },
  ].filter(Boolean), rows, (it) => (it.health === "Degraded" || it.error ? "failing" : null));
}

/** The states of a connected agent in which its statuses are outdated, with the reason. */
const STALE = new Map(Object.entries({ unreachable: "the cluster is unreachable", stalled: "the cluster's application controller is stalled" }));

export const staleReason = (cluster, isConnected) => (isConnected ? STALE.get(cluster?.state) : "the cluster is disconnected");

function groupCard({ name, total, problems, clusters, revisions, totalRevisions }) {
  const listed = revisions.reduce((sum, it) => ({ total: sum.total + it.total, problems: sum.problems + it.problems }), { total: 0, problems: 0 });
  const parts = revisions.flatMap((it, index) => [[it.total - it.problems, `revision-${index}`], [it.problems, "bad"]]);
  const others = [[total - listed.total - (problems - listed.problems), "dim"], [problems - listed.problems, "bad"]];
  const revision = (it, index) => h("span", `revision ${it.problems === it.total ? "failing" : `revision-${index}`}`,
    h("code", { title: it.revision }, shortRevision(it.revision)), ` × ${number(it.total)}`,
    it.problems > 0 && revisions.length > 1 && h("span", "bad", ` (${counted(it.problems, "problem")})`));
  return h("article", "card group",
    h("h3", null, link(changed({ app: name }), name),
      h("small", null, dotted(counted(clusters, "cluster"), total !== clusters && counted(total, "Application"))),
      problems ? link(changed({ app: name, show: "problems" }), pill(counted(problems, "problem"), "bad")) : pill("no problems", "good")),
    meter([...parts, ...others]),
    h("p", null, revisions.map(revision), totalRevisions > revisions.length && `${number(totalRevisions - revisions.length)} more`,
      revisions.length === 0 && "No revision reported"));
}

function showGroups({ groups = [], totalGroups }, { groups: isOpen }) {
  const few = PHONE.matches ? 2 : 6;
  const more = totalGroups > groups.length ? `Show the first ${groups.length} of ${number(totalGroups)}` : `Show all ${totalGroups}`;
  at("groups").hidden = groups.length === 0;
  fill("groups", h("div", "groups", groups.slice(0, isOpen ? Infinity : few).map(groupCard)),
    groups.length > few && link(changed({ groups: !isOpen && "all" }), isOpen ? "Show fewer" : more, "more"));
}

export function showApplications({ clusters, applications: list, applicationsFailure: failure, argocd, now }, place) {
  at("applications-show").value = SHOW.has(place.show) ? place.show : "";
  showLabels("applications-label", clusters, place.group);
  showGroups(list ?? {}, place);
  fill("applications-count", list && dotted(`${number(list.total)} on ${counted(list.clusters, "cluster")}`, list.problems && `${number(list.problems)} with problems`,
    list.unknown && `${number(list.unknown)} of them on offline or stalled clusters`),
    ["app", "cluster"].map((key) => place[key] && h("a", { href: changed({ [key]: null }), class: "chip", title: "Remove this filter" }, `${place[key]} ✕`)));
  const error = failure && h("p", "empty bad", `Cannot list Applications: ${failure.message}`);
  if (!list) return fill("applications", error || empty("Loading…"));
  const outdated = new Map(clusters.filter((it) => STALE.has(it.state)).map((it) => [it.name, it]));
  const rows = list.items.map((it) => ({ ...it, stale: staleReason(outdated.get(it.agent), it.connected) }));
  fill("applications", error, rows.length ? [applicationTable(rows, argocd, { hasCluster: true, now }), pager(paging(list.total))] : none(list, clusters, place));
}

function none({ total }, clusters, { find, group, show, app, cluster }) {
  if (total) return empty("This page is empty. ", link(changed({}), "Go to the first page"));
  if (!(find || group || show || app || cluster)) return empty("No Application runs on an agent's cluster yet.");
  const found = find ? findClusters(clusters, { find, group }).length : 0;
  return empty("No Application matches. ", found > 0 && link(otherView("clusters"), `Show ${counted(found, "cluster")}`));
}
