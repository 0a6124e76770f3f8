// One agent of the API, as the views show and sort it.
import { left } from "./format.js";

/** The label by which selectors name agents. */
export const NAME_LABEL = "argocd-agent.argoproj-labs.io/agent-name";
const SLOW_SECONDS = 10;
/** States that are no problem. Those that are not listed here or below are warnings. */
const CALM = { connected: "good", paused: "calm", held: "calm", advisory: "calm", dormant: "calm", sleeping: "calm" };
const BAD = ["away", "refused", "unreachable", "stalled", "stuck"];

/** True for an agent that should be connected, and is not. */
export const isDisconnected = ({ state }) => state === "away" || state === "refused";

export const tone = {
  state: ({ state }) => CALM[state] ?? (BAD.includes(state) ? "bad" : "warn"),
  expiry: ({ expiry, isDue }) => (expiry == null ? "dim" : expiry < 0 ? "bad" : isDue ? "warn" : ""),
  lag: ({ lag }) => (lag > SLOW_SECONDS ? "warn" : lag == null ? "dim" : ""),
  behind: ({ state, behind }) => (state === "stuck" ? "bad" : state === "slow" ? "warn" : behind ? "" : "dim"),
};

/** Seconds until a certificate expires, and whether it should have been renewed. */
export const certificate = (expiry, due, now) => ({ expiry: left(expiry, now), isDue: due != null && left(due, now) < 0 });

export function readCluster(agent, now) {
  const { name, mode, version, outbox, repaired, refusal } = agent;
  // The API calls a sleeping cluster `away`, too, but its absence is expected.
  const state = agent.is_sleeping ? "sleeping" : agent.state;
  const { expiry, isDue } = certificate(agent.certificate_expiry, agent.certificate_due, now);
  const { total, synced, out_of_sync: outOfSync, degraded, problems, unknown = 0 } = agent.applications;
  const since = left(agent.connected_since ?? agent.disconnected_since, now);
  const labels = Object.entries(agent.labels).map(([key, value]) => `${key}=${value}`);
  const stateText = { away: "disconnected", held: "partly-paused" }[state] ?? state;
  const argocdProblems = agent.argocd_problems ?? [];
  // The worst first.
  const problem = [isDisconnected({ state }), BAD.includes(state), degraded > 0, !CALM[state], problems > 0, isDue || argocdProblems.length > 0].indexOf(true);
  return {
    name, state, stateText, mode, version, outbox, repaired, refusal, expiry, isDue, labels,
    argocdProblems, argocdVersion: agent.argocd_version, kubernetesVersion: agent.kubernetes_version,
    total, synced, outOfSync, degraded, problems, unknown,
    isConnected: agent.connected_since != null, since: since == null ? null : -since,
    lag: agent.lag_seconds, behind: agent.behind_seconds, clusterProblem: agent.cluster_problem, stall: agent.stall,
    hasProblem: problem >= 0, rank: problem >= 0 ? problem : state === "connected" ? 7 : 6,
  };
}

/** Parts of a meter for the Applications of a cluster, or of several. An Application can be both synced and degraded. */
export function applicationParts({ total, synced, degraded, problems }) {
  const fine = Math.min(synced, total - problems);
  return [[fine, "good"], [total - problems - fine, "dim"], [problems - degraded, "warn"], [degraded, "bad"]];
}
