// Shows the data of /api/agents/NAME.
import { at, element, items, present, problems, read, span, tone, until } from "./view.js";

const HEALTH = { Healthy: "", Degraded: "bad" };

function application(it, argocd) {
  const style = HEALTH[it.health] ?? "warn";
  return {
    title: it.name,
    link: argocd && `${argocd}/applications/${encodeURIComponent(it.namespace)}/${encodeURIComponent(it.name)}`,
    text: it.error || "",
    aside: `${it.sync} · ${it.health}`,
    style: style || (it.sync === "Synced" ? "" : "warn"),
  };
}

export function showAgent({ now: time, principal, agent, applications, waiting, problems: errors }) {
  const now = Date.parse(time);
  const a = read(agent, now);
  at("name").textContent = a.name;
  at("labels").textContent = [a.mode, ...a.labels].filter(Boolean).join(" · ");
  const since = agent.connected_since || agent.disconnected_since;
  at("facts").replaceChildren(...[
    [`${a.synced}/${a.total}`, "synced", tone.synced(a)],
    [a.outOfSync, "out of sync", tone.outOfSync(a.outOfSync)],
    [a.degraded, "degraded", tone.degraded(a.degraded)],
    [span(a.since), a.state, tone.state(a), since && `Since ${new Date(since).toLocaleString()}`],
    [span(a.lag), "lag", tone.lag(a.lag), "Time until it acknowledged its last change"],
    [a.outbox, "changes waiting", a.outbox ? "" : "dim", "Changes that it has not acknowledged yet"],
    [a.behind ? span(a.behind) : "–", "oldest of these", tone.behind(a)],
    [a.repaired, "repaired", "", "Resources that differed in comparisons and were sent again. A few after a reconnect are normal."],
    [a.version || "–", "agent's version"],
    [until(a.expiry), "certificate ends", tone.expiry(a)],
  ].map(([value, label, style, title]) => {
    const tile = element("div", "");
    tile.title = title || value;
    tile.append(element("b", value, style), element("span", label));
    return tile;
  }));
  at("listed").textContent = applications.length < a.total ? `${applications.length} of ${a.total}` : a.total;
  items(at("applications"), applications.map((it) => application(it, principal.argocd_url)), "It has none.");
  const listed = [...present(a), ...problems(errors, now)];
  items(at("errors"), listed.map((it) => ({ ...it, title: null })), "None since the principal started.");
  items(at("changes"), waiting.map((it) => ({ text: it.what, aside: span(it.age_seconds) })), "None.");
}
