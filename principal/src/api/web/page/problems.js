// Entries for the lists of problems: first those that last, then recent errors.
import { address } from "./address.js";
import { tone } from "./cluster.js";
import { sumApplications } from "./clusters.js";
import { siteState } from "./control-plane.js";
import { ago, counted, expires, number, span } from "./format.js";
import { fillList } from "./widgets.js";

/** Problems of clusters that are listed one by one. */
const MAX_LISTED = 20;

/** One entry for all Applications with problems, if there are any. */
export function ofApplications({ problems, degraded, outOfSync, unknown }, href) {
  const kinds = [
    degraded && `${number(degraded)} degraded`,
    outOfSync && `${number(outOfSync)} out of sync`,
    unknown && `${number(unknown)} in an unknown state on offline or stalled clusters`,
  ].filter(Boolean);
  const hasOthers = problems > degraded + outOfSync + unknown;
  const text = [...kinds, ...(hasOthers ? [`${kinds.length ? "others " : ""}missing resources, stuck or with errors`] : [])].join(", ");
  return problems ? [{ title: counted(problems, "Application"), href, text, aside: "now", tone: degraded ? "bad" : "warn" }] : [];
}

function ofState({ state, behind, since, clusterProblem, stall, refusal }) {
  if (state === "stuck" || state === "slow") return { text: "does not acknowledge a change", aside: `for ${span(behind)}` };
  if (state === "unreachable") return { text: clusterProblem?.startsWith("its runner") ? clusterProblem : `cannot use its API server: ${clusterProblem}` };
  if (state === "stalled") return { text: `its application controller is stalled: ${stall}` };
  if (state === "refused") return { text: `refused: ${refusal}` };
  if (state !== "away") return null;
  return since == null ? { text: "has not connected since the principal started" } : { text: "disconnected", aside: `for ${span(since)}` };
}

const ofCertificate = (it) => it.isDue && { text: "certificate has not been renewed", aside: expires(it.expiry), tone: tone.expiry(it) };

/** The reasons that `tiphys agent upgrade` ends. */
function ofArgoCd({ name, argocdProblems }) {
  return argocdProblems.map(({ message }) => ({ text: `${message}; for the remedy, run tiphys status ${name}`, tone: "warn" }));
}

export function ofCluster(cluster) {
  const entry = (it) => ({ title: cluster.name, href: `#/agents/${cluster.name}`, aside: "now", tone: tone.state(cluster), ...it });
  return [ofState(cluster), ofCertificate(cluster), ...ofArgoCd(cluster)].filter(Boolean).map(entry);
}

export const recent = (errors, now) => errors.map(({ agent, what, times, last }) => ({
  title: agent, href: `#/agents/${agent}`, text: times > 1 ? `${what} (${times} times)` : what, aside: ago(last, now),
}));

function ofControlPlane({ principals, site, certificates, now }) {
  const [text, style] = site ? siteState(site, now) : [];
  return [
    ...(principals ?? []).filter((it) => it.state !== "running").map((it) => ({ text: `principal ${it.name} is ${it.state}` })),
    site && style !== "good" && { text, tone: style },
    ...certificates.map((it) => it.isDue && { ...ofCertificate(it), text: `certificate ${it.name} has not been renewed` }),
  ].filter(Boolean).map((it) => ({ title: "Control plane", href: "#/control-plane", aside: "now", tone: "bad", ...it }));
}

export function showProblems(data) {
  const { fleet, clusters, now } = data;
  const lasting = clusters.filter((it) => it.hasProblem).sort((a, b) => a.rank - b.rank).flatMap(ofCluster);
  const more = lasting.splice(MAX_LISTED).length;
  const failed = fleet.rollouts.filter((it) => it.problem || it.state === "rejected").length;
  const broken = fleet.rollouts.filter((it) => it.accepted.broken.length > 0).length;
  const applications = address({ view: "applications", show: "problems" });
  fillList("problems", [
    ...ofApplications(sumApplications(clusters), applications),
    fleet.strays > 0 && { title: counted(fleet.strays, "Application"), href: applications, text: "not for any known cluster", aside: "now", tone: "bad" },
    ...ofControlPlane(data),
    failed > 0 && { title: counted(failed, "rollout"), href: "#/rollouts", text: "rejected or not ready", aside: "now", tone: "bad" },
    broken > 0 && { title: counted(broken, "rollout"), href: "#/rollouts", text: "accepted, but broken on some clusters", aside: "now", tone: "bad" },
    ...lasting,
    more > 0 && { title: `${number(more)} more`, href: address({ show: "problems" }) },
    ...recent(fleet.problems, now),
  ].filter(Boolean), "None since the principal started.");
}
