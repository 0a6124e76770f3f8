// Decides which routes to poll and which view to show, whenever the address or an answer changes.
import { address, changed, otherView, place } from "./address.js";
import { showAgent } from "./agent.js";
import { Feed, credentials } from "./api.js";
import { applicationsPath, showApplications } from "./applications.js";
import { certificate, readCluster } from "./cluster.js";
import { findClusters, showClusters, sumApplications } from "./clusters.js";
import { showControlPlane } from "./control-plane.js";
import { at, fill, h, removeAllData } from "./dom.js";
import { dotted, number } from "./format.js";
import { needsLogin, showLogin, watchLogin } from "./login.js";
import { showPauses } from "./pauses.js";
import { showProblems } from "./problems.js";
import { showRollouts } from "./rollouts.js";
import { showRunner, showRuns } from "./runs.js";
import { showOwnTimeline, showTimeline, timelinePath } from "./timeline.js";
import { showTopology } from "./topology.js";
import { PHONE } from "./widgets.js";

/** Time without a keystroke after which a search begins, in milliseconds. */
const TYPING_DELAY = 150;

const feeds = {
  fleet: new Feed(update), agent: new Feed(update), applications: new Feed(update), topology: new Feed(update),
  commands: new Feed(update), runs: new Feed(update),
  // For these, the principal asks the API server.
  timeline: new Feed(update, 10_000), principals: new Feed(update, 15_000), site: new Feed(update, 10_000), argocd: new Feed(update, 60_000),
};

const VIEWS = {
  clusters: [showClusters, showProblems, showTopology],
  applications: [showApplications],
  timeline: [showTimeline],
  rollouts: [showRollouts],
  "control-plane": [showControlPlane, showRuns],
  agent: [showAgent, showOwnTimeline, (data) => showRunner(data, feeds.commands, feeds.runs)],
};

let isLoggedOut = false;
/** A new search leads to the other tab if only that one has matches. */
let isSearchNew = true;
let typing = 0;
/** The clusters of the last answer, which are read only once. */
let read = { of: null, clusters: [] };

/** Starts and stops the feeds. Returns the one without which the view shows nothing. */
function poll(here) {
  const main = here.agent ? feeds.agent : feeds.fleet;
  feeds.fleet.watch(!here.agent && "api/fleet");
  feeds.agent.watch(here.agent && `api/agents/${here.agent}`);
  const fleet = !here.agent && feeds.fleet.answer;
  const details = here.agent && feeds.agent.isCurrent && feeds.agent.answer;
  feeds.applications.watch(fleet && applicationsPath(here));
  feeds.timeline.watch((fleet || details) && timelinePath(here));
  feeds.topology.watch(fleet?.has_catalog && here.view === "clusters" && "api/topology?all=true");
  feeds.principals.watch(fleet && "api/principals");
  // A standby answers nothing else.
  feeds.site.watch((fleet?.has_site || main.failure?.status === 503) && "api/site");
  feeds.argocd.watch((fleet || details) && "api/argocd");
  for (const part of ["commands", "runs"]) feeds[part].watch(details?.has_runner && `api/agents/${here.agent}/${part}`);
  return main;
}

function collect(here) {
  const fleet = here.agent ? null : feeds.fleet.answer;
  const details = here.agent && feeds.agent.isCurrent ? feeds.agent.answer : null;
  const answer = fleet ?? details;
  const now = answer ? Date.parse(answer.now) : Date.now();
  if (fleet && read.of !== fleet) read = { of: fleet, clusters: fleet.agents.map((agent) => readCluster(agent, now)) };
  return {
    answer, fleet, details, now, clusters: fleet ? read.clusters : [],
    certificates: (fleet?.certificates ?? []).map(({ name, expiry, due }) => ({ name, ...certificate(expiry, due, now) })),
    applications: feeds.applications.answer, applicationsFailure: feeds.applications.failure,
    // The last answer can be about another cluster.
    timeline: feeds.timeline.isCurrent ? feeds.timeline.answer : null, timelineFailure: feeds.timeline.isCurrent ? feeds.timeline.failure : null,
    principals: feeds.principals.answer, principalsFailure: feeds.principals.failure,
    site: feeds.site.answer, siteFailure: feeds.site.failure, topology: feeds.topology.answer,
    argocd: answer?.principal.argocd_url ?? feeds.argocd.answer?.url,
  };
}

/** The numbers beside the tabs: of the matches during a search. */
function countMatches({ fleet, clusters, applications }, { find, group }) {
  if (!fleet) return {};
  const found = findClusters(clusters, { find, group });
  return { clusters: found.length, applications: find ? applications?.total : sumApplications(found).total, rollouts: fleet.rollouts.length };
}

function showTabs(counts, { view, find }) {
  const current = view === "agent" ? "clusters" : view;
  const tab = (name, title) => h("a", { href: otherView(name), "aria-current": name === current && "page" },
    title, counts[name] > 0 && h("span", find ? "count matches" : "count", number(counts[name])));
  const hasRollouts = feeds.fleet.answer?.rollouts.length > 0 || view === "rollouts";
  fill("tabs", tab("clusters", "Clusters"), tab("applications", "Applications"), tab("timeline", "Timeline"),
    hasRollouts && tab("rollouts", "Rollouts"), tab("control-plane", "Control plane"));
}

function explain({ status, message }, site, agent) {
  if (status === 404 && agent) return `There is no agent ${agent}`;
  if (status === 503 && site?.role === "standby") return "This site is the standby: open the page of the active site to see the fleet";
  return `Cannot get data from the principal: ${message}`;
}

function showStatus({ answer, clusters, site }, failure, { agent }) {
  const time = answer && new Date(answer.now).toLocaleTimeString();
  const why = failure && explain(failure, site, agent);
  at("notice").hidden = !why;
  fill("notice", why && `${why}.`, why && time && ` This is the state of ${time}.`);
  fill("footer", answer ? dotted(`Principal ${answer.principal.version}`, `namespace ${answer.principal.namespace}`, `updated ${time}`) : !failure && "Loading…");
  const problems = clusters.filter((it) => it.hasProblem).length;
  document.title = agent ? `${agent} · Tiphys` : problems ? `(${problems}) Tiphys` : "Tiphys";
}

/** Removes all that the previous user saw. */
function reset() {
  for (const feed of Object.values(feeds)) feed.reset();
  read = { of: null, clusters: [] };
  removeAllData();
  document.title = "Tiphys";
  for (const it of document.querySelectorAll(".view, .banner, #tabs, #finder, #leave")) it.hidden = true;
}

function update() {
  if (isLoggedOut) return;
  const here = place();
  const main = poll(here);
  const failure = main.isCurrent ? main.failure : null;
  if (needsLogin(failure)) {
    isLoggedOut = true;
    reset();
    return showLogin(failure);
  }
  const data = collect(here);
  const counts = countMatches(data, here);
  if (isSearchNew && here.find && data.fleet && feeds.applications.isCurrent) {
    isSearchNew = false;
    const other = { clusters: "applications", applications: "clusters" }[here.view];
    if (counts[here.view] === 0 && counts[other] > 0 && !(here.show || here.app || here.cluster)) return replace(otherView(other));
  }
  const view = data.answer ? here.view : failure?.status === 503 && data.site ? "control-plane" : null;
  if (data.answer || failure) at("login").hidden = true;
  at("tabs").hidden = at("finder").hidden = !at("login").hidden;
  at("leave").hidden = !at("login").hidden || credentials.get() == null;
  if (!typing && at("search").value !== (here.find ?? "")) at("search").value = here.find ?? "";
  for (const name of Object.keys(VIEWS)) at(`view-${name}`).hidden = name !== view;
  at("view-applications").setAttribute("aria-busy", !feeds.applications.isCurrent);
  at("view-timeline").setAttribute("aria-busy", !feeds.timeline.isCurrent);
  showTabs(counts, { ...here, view: view ?? here.view });
  showStatus(data, failure, here);
  showPauses(data);
  for (const show of VIEWS[view] ?? []) show(data, here);
}

/** Changes the address without an entry in the browser's history. */
function replace(hash) {
  history.replaceState(null, "", hash);
  update();
}

function search() {
  typing = 0;
  isSearchNew = true;
  const find = at("search").value;
  if (["clusters", "applications", "timeline"].includes(place().view)) return replace(changed({ find, app: null }));
  history.pushState(null, "", address({ find }));
  update();
}

watchLogin(() => {
  isLoggedOut = false;
  reset();
  update();
});
at("search").addEventListener("input", () => {
  clearTimeout(typing);
  typing = setTimeout(search, TYPING_DELAY);
});
addEventListener("change", ({ target }) => {
  if (target.dataset.sets) replace(changed({ [target.dataset.sets]: target.value }));
});
addEventListener("keydown", (event) => {
  if (event.key !== "/" || event.target.matches("input, select")) return;
  event.preventDefault();
  at("search").focus();
});
addEventListener("hashchange", ({ oldURL }) => {
  const before = place(new URL(oldURL).hash);
  isSearchNew = false;
  if (["view", "agent", "page"].some((key) => before[key] !== place()[key])) scrollTo(0, 0);
  update();
});
document.addEventListener("visibilitychange", () => Object.values(feeds).forEach((feed) => feed.refresh()));
PHONE.addEventListener("change", update);
update();
