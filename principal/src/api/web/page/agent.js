// The page of one cluster. It needs only /api/agents/NAME, because a user may have the permission for this agent alone.
import { address } from "./address.js";
import { applicationTable, staleReason } from "./applications.js";
import { readCluster, tone } from "./cluster.js";
import { applicationsTile } from "./clusters.js";
import { fill, h } from "./dom.js";
import { dotted, number, span, until } from "./format.js";
import { ofApplications, ofCluster, recent } from "./problems.js";
import { empty, fillList, link, onPage, pager, paging, pill, tile } from "./widgets.js";

export function showAgent({ details: { agent, applications, waiting, problems }, argocd, now }) {
  const it = readCluster(agent, now);
  const ownApplications = (show) => address({ view: "applications", cluster: it.name, show });
  fill("agent", h("h2", null, link("#/", "Clusters"), " / ", it.name), pill(it.stateText, tone.state(it)),
    h("span", "dim", dotted(it.since != null && `${it.isConnected ? "connected for" : "for"} ${span(it.since)}`, it.mode)),
    it.labels.map((label) => link(address({ group: label }), label, "chip")));
  fill("facts",
    applicationsTile(it, { show: ownApplications }),
    tile({ label: "Queued changes", value: number(it.outbox), tone: it.behind && tone.behind(it), notes: [it.behind > 0 && `oldest ${span(it.behind)}`] }),
    tile({ label: "Lag", value: span(it.lag), tone: tone.lag(it), about: "Time until it acknowledged its last change" }),
    tile({ label: "Resynced", value: number(it.repaired), about: "Resources that a resync sent again. A few after a reconnect are normal." }),
    tile({ label: "Certificate expiry", value: until(it.expiry), tone: tone.expiry(it) }),
    tile({
      label: "Agent version", value: it.version || "–", about: it.version,
      notes: [it.argocdVersion && `Argo CD ${it.argocdVersion}`, it.kubernetesVersion && `Kubernetes ${it.kubernetesVersion}`],
    }));
  const page = paging(applications.length);
  const rows = onPage(applications, page).map((row) => ({ ...row, agent: it.name, stale: staleReason(it, it.isConnected) }));
  fill("listed", applications.length < it.total ? link(ownApplications(), `${applications.length} of ${number(it.total)}`) : number(it.total));
  fill("own-applications", rows.length ? [applicationTable(rows, argocd, { hasCluster: false, now }), pager(page)] : empty("This cluster has no Applications."));
  const own = [...ofCluster(it), ...recent(problems, now)].map((entry) => ({ ...entry, title: null }));
  fillList("errors", [...ofApplications(it), ...own], "None since the principal started.");
  fillList("changes", waiting.map(({ what, age_seconds: age }) => ({ text: what, aside: span(age) })), "None.");
}
