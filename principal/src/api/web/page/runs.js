// Shows runs of remote commands, and the commands of one agent. The page never has their output.
import { at, items, left, span } from "./view.js";

const when = (time, now) => `${span(-left(time, now))} ago`;
const who = (run, reason) => [run.by, run.approved_by && `approved by ${run.approved_by}`, reason].filter(Boolean).join(" · ");

export function showRuns(runs, now) {
  at("with-runs").hidden = !runs?.length;
  items(at("runs"), (runs ?? []).map((run) => {
    const { finished = 0, ...others } = run.counts;
    const counts = Object.entries({ ok: finished - run.failed, failed: run.failed, ...others }).filter(([, count]) => count);
    return {
      title: `${run.command} ${run.id}`,
      text: `${run.invalid_signature ? "INVALID SIGNATURE, not proven: " : ""}${who(run, run.reason)} · ${when(run.created, now)}`,
      aside: counts.map(([state, count]) => `${count} ${state}`).join(" · "),
      style: run.invalid_signature || run.failed || others.unknown ? "bad" : finished === run.total ? "" : "warn",
    };
  }), "");
}

/** `commands` and `runs` are the answers of the agent's runner, with their status. */
export function showRunner({ commands, runs }, now) {
  at("with-runner").hidden = !commands;
  if (!commands) return;
  const list = ({ answer }) => (Array.isArray(answer) ? answer : []);
  const none = ({ answer }) => answer?.message ?? answer?.error ?? "None.";
  items(at("commands"), list(commands).map((it) => ({
    title: it.name,
    text: it.problem ?? it.about,
    aside: it.problem ? "broken" : [it.read_only && "read-only", it.approval && "approval", it.session && "session"].filter(Boolean).join(" · "),
    style: it.problem ? "bad" : "",
  })), none(commands));
  items(at("own-runs"), list(runs).slice(0, 20).map((run) => {
    const { state, exit_code: code } = run.outcome;
    return {
      title: `${run.order.command} ${run.id}`,
      text: `${who(run, run.order.reason)} · ${when(run.created, now)}`,
      aside: state === "finished" ? (code ? `exit ${code}` : "ok") : state,
      style: state !== "finished" ? "warn" : code ? "bad" : "",
    };
  }), none(runs));
}
