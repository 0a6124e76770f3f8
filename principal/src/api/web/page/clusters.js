// The table of clusters, and the figures above it.
import { address, changed, otherView } from "./address.js";
import { meter, sparkline } from "./charts.js";
import { applicationParts, isDisconnected, tone } from "./cluster.js";
import { controlPlaneTile } from "./control-plane.js";
import { at, fill, h } from "./dom.js";
import { counted, number, span, until } from "./format.js";
import { showLabels } from "./labels.js";
import { agentLink, empty, link, onPage, pager, paging, pill, table, tile } from "./widgets.js";

/** Filters by their names in the address. */
const SHOW = new Map(Object.entries({
  problems: (it) => it.hasProblem,
  away: isDisconnected,
  sleeping: (it) => it.state === "sleeping",
  connected: (it) => it.isConnected,
  degraded: (it) => it.degraded > 0,
  "out-of-sync": (it) => it.outOfSync > 0,
  waiting: (it) => it.outbox > 0,
}));

const count = (key, ifAny = "") => ({ key, cell: (it) => number(it[key]), tone: (it) => (it[key] ? ifAny : "dim zero") });

/** `key` is the field by which a column sorts; `isDown` if it begins with the largest. */
const COLUMNS = [
  { key: "name", title: "Cluster", class: "name", cell: (it) => agentLink(it.name) },
  {
    key: "state", title: "State", class: "state", cell: (it) => pill(it.stateText, tone.state(it)),
    about: "Clusters with problems come first. slow: a change has been unacknowledged for 10 s; stuck: for 5 minutes; unreachable: the agent cannot use its API server; stalled: the application controller does not answer; sleeping: disconnected within its own grace period",
  },
  { key: "since", title: "Since", class: "n wide", isDown: true, cell: (it) => span(it.since), about: "Time since the agent connected or disconnected" },
  {
    key: "synced", title: "Synced", class: "synced", about: "Applications that match their source, and all",
    cell: (it) => [meter(applicationParts(it)), `${it.synced}/${it.total}`],
  },
  { ...count("outOfSync", "warn"), title: "Out of sync", class: "n", isDown: true, about: "Applications that differ from their source" },
  { ...count("degraded", "bad"), title: "Degraded", class: "n", isDown: true, about: "Applications with a resource that has failed" },
  { key: "lag", title: "Lag", class: "n wide", isDown: true, cell: (it) => span(it.lag), tone: tone.lag, about: "Time until the last change was acknowledged" },
  { ...count("outbox"), title: "Queued", class: "n", isDown: true, about: "Changes that the agent has not acknowledged" },
  {
    key: "behind", title: "Oldest", class: "n widest", isDown: true, about: "Age of the oldest queued change",
    cell: (it) => (it.behind ? span(it.behind) : "–"), tone: tone.behind,
  },
  { ...count("repaired"), title: "Resynced", class: "n widest", isDown: true, about: "Resources that a resync sent again. A few after a reconnect are normal." },
  {
    key: "mode", title: "Mode", class: "dim wide", cell: (it) => it.mode || "–",
    about: "managed: Applications are created at the control plane; autonomous: on the cluster",
  },
  { key: "version", title: "Version", class: "dim clip widest", cell: (it) => it.version || "–", about: "Version of the agent" },
  { key: "argocdVersion", title: "Argo CD", class: "dim clip extra", cell: (it) => it.argocdVersion || "–", about: "Version of the application controller" },
  { key: "kubernetesVersion", title: "Kubernetes", class: "dim extra", cell: (it) => it.kubernetesVersion || "–" },
  { key: "expiry", title: "Certificate", class: "n wide", cell: (it) => until(it.expiry), tone: tone.expiry, about: "When the agent's certificate expires" },
];

const withLabel = (clusters, label) => (label ? clusters.filter((it) => it.labels.includes(label)) : clusters);

export function findClusters(clusters, { find = "", group, show }) {
  const words = find.toLowerCase().split(/\s+/).filter(Boolean);
  const matches = (it) => {
    const text = [it.name, it.mode, it.version, it.argocdVersion, it.kubernetesVersion, ...it.labels].join(" ").toLowerCase();
    // "connected" must not find the disconnected ones.
    return words.every((word) => text.includes(word) || it.state.startsWith(word) || it.stateText.startsWith(word));
  };
  const shown = withLabel(clusters, group).filter(SHOW.get(show) ?? (() => true));
  return words.length ? shown.filter(matches) : shown;
}

/** Clusters without a value come last in both directions. */
function byField(field, isDown) {
  const order = (x, y) => (x < y ? -1 : x > y ? 1 : 0);
  return (a, b) => (a[field] == null) - (b[field] == null) || order(a[field], b[field]) * (isDown ? -1 : 1) || order(a.name, b.name);
}

export function showClusters(data, place) {
  const { clusters, applications } = data;
  const sort = COLUMNS.some(({ key }) => key === place.sort) ? place.sort : "state";
  const found = findClusters(clusters, place).sort(byField(sort === "state" ? "rank" : sort, place.down));
  const columns = COLUMNS.map((column) => {
    const isSorted = column.key === sort;
    const href = changed({ sort: column.key, down: (isSorted ? !place.down : column.isDown) && "1" });
    return { ...column, sort: { href, order: isSorted && (place.down ? "descending" : "ascending") } };
  });
  const page = paging(found.length);
  const elsewhere = place.find && applications?.total > 0 && link(otherView("applications"), `Show ${counted(applications.total, "Application")}`);
  const none = clusters.length
    ? empty("No cluster matches. ", elsewhere)
    : empty("No cluster is registered yet. Add one with ", h("code", null, "tiphys agent add NAME"), ".");
  fill("clusters", found.length ? [table("Clusters", columns, onPage(found, page)), pager(page)] : none);
  fill("clusters-count", found.length === clusters.length ? number(found.length) : `${number(found.length)} of ${number(clusters.length)}`);
  at("clusters-show").value = SHOW.has(place.show) ? place.show : "";
  showLabels("clusters-label", clusters, place.group);
  fill("figures", figures(withLabel(clusters, place.group), data, place), controlPlaneTile(data));
}

export function sumApplications(clusters) {
  const sum = (field) => clusters.reduce((total, it) => total + it[field], 0);
  return Object.fromEntries(["total", "synced", "outOfSync", "degraded", "problems", "unknown"].map((field) => [field, sum(field)]));
}

/** `to` gives the address of a filter. */
export function applicationsTile(counts, to) {
  const { total, synced, degraded, outOfSync, problems } = counts;
  return tile({
    id: to.id, label: "Applications synced", value: [number(synced), h("small", null, `/${number(total)}`)], chart: meter(applicationParts(counts)),
    notes: [
      degraded > 0 && link(to.show("degraded"), `${number(degraded)} degraded`, "bad"),
      outOfSync > 0 && link(to.show("out-of-sync"), `${number(outOfSync)} out of sync`, "warn"),
      degraded + outOfSync === 0 && (problems ? link(to.show("problems"), `${number(problems)} with problems`, "warn") : "no problems"),
    ],
  });
}

function figures(clusters, { fleet: { history }, certificates }, { group }) {
  const connected = clusters.filter(SHOW.get("connected"));
  const disconnected = clusters.filter(isDisconnected).length;
  const sleeping = clusters.filter(SHOW.get("sleeping")).length;
  const most = (field) => connected.reduce((worst, it) => (it[field] > (worst[field] ?? 0) ? it : worst), {});
  const [slowest, oldest] = [most("lag"), most("behind")];
  const queued = clusters.reduce((total, it) => total + it.outbox, 0);
  const expiring = [...clusters, ...certificates].filter((it) => it.expiry != null);
  const [first = {}] = expiring.sort((a, b) => b.isDue - a.isDue || a.expiry - b.expiry);
  // The history is that of all clusters, and only the port of the web page has one.
  const line = (values, text) => !group && sparkline(values,
    `Last ${span((values.length - 1) * history.interval_seconds)}: ${text(Math.min(...values))} to ${text(Math.max(...values))}`);
  const to = (view, show) => address({ view, group, show });
  return [
    tile({
      id: "connected", label: "Clusters connected", value: [number(connected.length), h("small", null, `/${number(clusters.length)}`)],
      chart: line(history.connected, number) || meter([[connected.length, "good"], [clusters.length - connected.length - disconnected, "dim"], [disconnected, "bad"]]),
      notes: [
        disconnected > 0 && link(to("clusters", "away"), `${number(disconnected)} disconnected`, "bad"),
        sleeping > 0 && link(to("clusters", "sleeping"), `${number(sleeping)} sleeping`),
        disconnected + sleeping === 0 && "none disconnected",
      ],
    }),
    applicationsTile(sumApplications(clusters), { id: "synced", show: (show) => to("applications", show) }),
    tile({
      id: "queued", label: "Queued changes", value: number(queued), tone: oldest.behind && tone.behind(oldest), about: "Changes that agents have not acknowledged",
      notes: [
        queued ? link(to("clusters", "waiting"), `for ${counted(clusters.filter(SHOW.get("waiting")).length, "cluster")}`) : "all delivered",
        oldest.behind >= 1 && `oldest ${span(oldest.behind)}`,
      ],
    }),
    tile({
      id: "lag", label: "Lag", value: span(slowest.lag), tone: tone.lag(slowest), chart: line(history.lag_seconds, span),
      about: "Time until the slowest connected agent acknowledged its last change", notes: [slowest.name ? `slowest: ${slowest.name}` : "no recent change"],
    }),
    tile({
      id: "expiry", label: "Certificate expiry", value: until(first.expiry), tone: tone.expiry(first), notes: [first.name],
      about: "The next certificate of an agent or of the principal to expire",
    }),
  ];
}
