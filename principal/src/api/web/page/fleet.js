// Shows the data of /api/fleet, or of one agent, and updates it every few seconds while the page is visible.
import { showAgent } from "./agent.js";
import { showRollouts } from "./rollouts.js";
import { showRunner, showRuns } from "./runs.js";
import { showTopology } from "./topology.js";
import { isAway, at, certificate, element, items, left, present, problems, read, span, tone, until } from "./view.js";

const EVERY = 5000;
const KEY = "tiphys-authorization";

/** The last answer of the principal. */
let fleet = null;
let timer = 0;
let asking = false;
const rows = new Map();

/** Agents that are listed one by one among the problems. */
const MAX_PRESENT = 20;

/** The filters of the table, by their names in the address. */
const SHOW = {
  problems: (a) => a.trouble,
  away: isAway,
  connected: (a) => a.up,
  degraded: (a) => a.degraded > 0,
  "out-of-sync": (a) => a.outOfSync > 0,
  waiting: (a) => a.outbox > 0,
};

/** Filter and order of the table. The address has them, as in #/?show=away&sort=since, so that it can be passed on. */
const view = () => Object.fromEntries(new URLSearchParams(location.hash.split("?")[1]));

function address(changes) {
  const entries = Object.entries({ ...view(), ...changes }).filter(([, value]) => value);
  return entries.length ? `#/?${new URLSearchParams(entries)}` : "#";
}

function choose(changes) {
  history.replaceState(null, "", address(changes));
  if (fleet) show();
}

function compare(a, b, by, down) {
  const [x, y] = by === "state" ? [a.rank, b.rank] : [a[by], b[by]];
  let order;
  if (x == null || y == null) order = (x == null) - (y == null);
  else order = (x < y ? -1 : x > y ? 1 : 0) * (down ? -1 : 1);
  return order || (a.name < b.name ? -1 : 1);
}

const CELLS = [
  ["state", "", (a) => a.state, (a) => `state ${tone.state(a)}`],
  ["name", "", (a) => a.name, () => "name"],
  ["synced", "synced", (a) => `${a.synced}/${a.total}`, (a) => `n ${tone.synced(a)}`],
  ["outOfSync", "out of sync", (a) => String(a.outOfSync), (a) => `n ${tone.outOfSync(a.outOfSync)}`],
  ["degraded", "degraded", (a) => String(a.degraded), (a) => `n ${tone.degraded(a.degraded)}`],
  ["mode", "", (a) => a.mode || "–", () => "dim"],
  ["since", "since", (a) => span(a.since), () => "n"],
  ["lag", "lag", (a) => span(a.lag), (a) => `n ${tone.lag(a.lag)}`],
  ["outbox", "waiting", (a) => String(a.outbox), (a) => `n ${a.outbox ? "" : "dim"}`],
  ["behind", "oldest", (a) => (a.behind ? span(a.behind) : "–"), (a) => `n ${tone.behind(a)}`],
  ["repaired", "repaired", (a) => String(a.repaired), (a) => `n ${a.repaired ? "" : "dim"}`],
  ["version", "", (a) => a.version || "–", () => "version"],
  ["expiry", "certificate", (a) => until(a.expiry), (a) => `n ${tone.expiry(a)}`],
];

function row(agent) {
  let tr = rows.get(agent.name);
  if (!tr) {
    tr = document.createElement("tr");
    for (const [value, label] of CELLS) {
      const td = document.createElement("td");
      if (label) td.dataset.label = label;
      if (value === "name") {
        const a = element("a", "");
        a.href = `#/agents/${agent.name}`;
        td.append(a);
      }
      tr.append(td);
    }
    rows.set(agent.name, tr);
  }
  CELLS.forEach(([, , text, style], index) => {
    const td = tr.children[index];
    const value = text(agent);
    const name = style(agent).trim();
    if (td.textContent !== value) { (td.firstElementChild || td).textContent = value; td.title = value; }
    if (td.className !== name) td.className = name;
  });
  return tr;
}

function figure(id, text, style) {
  at(id).textContent = text;
  at(id).className = style || "";
}

// Draws the history, at most an hour, from left to right.
function line(id, values, text) {
  const last = values.length - 1;
  const [low, high] = [Math.min(...values), Math.max(...values)];
  const y = (value) => (high > low ? 22 - (20 * (value - low)) / (high - low) : 12);
  const points = values.map((value, index) => `${((120 * index) / Math.max(last, 1)).toFixed(1)},${y(value).toFixed(1)}`);
  const [title, polyline] = at(id).children;
  polyline.setAttribute("points", points.join(" "));
  title.textContent = `Last ${span(last * fleet.history.interval_seconds)}: ${text(low)} to ${text(high)}`;
}

// Offers the labels of the agents' cluster Secrets that some agents have in common. Returns the selected one.
function group(agents) {
  const groups = new Map();
  for (const agent of agents) {
    for (const label of agent.labels) {
      if (!groups.has(label)) groups.set(label, []);
      groups.get(label).push(agent);
    }
  }
  const key = (label) => label.split("=")[0];
  const isCommon = ([, members]) => members.length > 1 && members.length < agents.length;
  const common = new Set([...groups].filter(isCommon).map(([label]) => key(label)));
  const select = at("group");
  const chosen = view().group ?? "";
  const fresh = select.cloneNode();
  fresh.append(new Option(`All ${agents.length} agents`, ""));
  for (const [label, members] of [...groups].sort(([a], [b]) => (a < b ? -1 : 1))) {
    if (!common.has(key(label)) && label !== chosen) continue;
    const trouble = members.filter((a) => a.trouble).length;
    fresh.append(new Option(`${label} (${members.length}${trouble ? `, ${trouble} with problems` : ""})`, label));
  }
  fresh.hidden = fresh.length < 2;
  select.hidden = fresh.hidden;
  // An open list stays open while it is unchanged.
  if (!select.isEqualNode(fresh)) select.replaceChildren(...fresh.childNodes);
  select.value = groups.has(chosen) ? chosen : "";
  return select.value;
}

function table(agents) {
  const { find = "", show: only, sort: by = "state", down } = view();
  const words = find.toLowerCase().split(/\s+/).filter(Boolean);
  at("filter").value = find;
  at("only").value = Object.hasOwn(SHOW, only) ? only : "";
  const isShown = SHOW[at("only").value] ?? (() => true);
  for (const link of document.querySelectorAll("a[data-show]")) link.href = address({ show: link.dataset.show, find: "" });
  const shown = agents.filter((a) => {
    const text = `${a.name} ${a.mode} ${a.version} ${a.state}`.toLowerCase();
    return isShown(a) && words.every((word) => text.includes(word));
  }).sort((a, b) => compare(a, b, by, down));
  const body = document.querySelector("#agents tbody");
  const wanted = shown.map(row);
  // Rows are moved only if their order changed, to keep the selection and the scroll position.
  wanted.forEach((tr, index) => {
    if (body.children[index] !== tr) body.insertBefore(tr, body.children[index] || null);
  });
  while (body.children.length > wanted.length) body.lastChild.remove();
  const names = new Set(agents.map((a) => a.name));
  for (const name of rows.keys()) if (!names.has(name)) rows.delete(name);
  at("shown").textContent = shown.length === agents.length ? String(agents.length) : `${shown.length} of ${agents.length}`;
  at("none").hidden = shown.length > 0;
  at("none").textContent = agents.length ? "No agent matches." : "No agent is registered or has connected.";
  for (const th of document.querySelectorAll("#agents th")) {
    const active = th.firstElementChild.dataset.by === by;
    if (active) th.setAttribute("aria-sort", down ? "descending" : "ascending");
    else th.removeAttribute("aria-sort");
  }
}

function show() {
  at("version").textContent = `${fleet.principal.version} · ${fleet.principal.namespace}`;
  at("entrance").hidden = true;
  at("fleet").hidden = fleet.agents == null;
  at("agent").hidden = fleet.agent == null;
  at("leave").hidden = sessionStorage.getItem(KEY) == null;
  say(`as of ${clock()}`);
  if (fleet.agent) {
    showAgent(fleet);
    showRunner(fleet, Date.parse(fleet.now));
    document.title = `${fleet.agent.name} · Tiphys`;
  } else {
    showFleet();
  }
}

function showFleet() {
  const now = Date.parse(fleet.now);
  const all = fleet.agents.map((agent) => read(agent, now));
  const label = group(all);
  const agents = label ? all.filter((a) => a.labels.includes(label)) : all;
  const up = agents.filter(SHOW.connected);
  const sum = (of) => agents.reduce((total, a) => total + a[of], 0);
  const most = (of) => Math.max(0, ...up.map((a) => a[of]));
  const away = agents.filter(SHOW.away).length;
  const own = fleet.certificates.map((c) => ({ name: c.name, ...certificate(c.expiry, c.due, now) }));
  const ends = [...agents, ...own].filter((it) => it.expiry != null);
  const [first = {}] = ends.sort((a, b) => b.isDue - a.isDue || a.expiry - b.expiry);
  const [oldest = {}] = [...up].sort((a, b) => b.behind - a.behind);
  figure("synced", `${sum("synced")}/${sum("total")}`, sum("total") ? "" : "dim");
  figure("out-of-sync", sum("outOfSync"), tone.outOfSync(sum("outOfSync")));
  figure("degraded", sum("degraded"), tone.degraded(sum("degraded")));
  figure("connected", up.length, up.length ? "good" : "dim");
  figure("away", away, away ? "bad" : "dim");
  figure("lag", span(most("lag")), tone.lag(most("lag")));
  figure("waiting", sum("outbox"));
  figure("behind", oldest.behind ? span(oldest.behind) : "–", tone.behind(oldest));
  figure("repaired", sum("repaired"));
  figure("expires", until(first.expiry), tone.expiry(first));
  line("connections", fleet.history.connected, String);
  line("lags", fleet.history.lag_seconds, span);
  table(agents);
  showRollouts(fleet.rollouts, now);
  showTopology(fleet.topology, now);
  showRuns(fleet.runs, now);
  at("paused").hidden = fleet.pauses.length === 0;
  at("of-pauses").textContent = pausedPart(fleet.agents);
  const pauses = fleet.pauses.map((pause) => ({
    title: pause.updated_by,
    text: [pause.reason, pause.selector && `(${pause.selector.replaceAll(NAME_LABEL, "agent")})`].filter(Boolean).join(" "),
    aside: `for ${span(-left(pause.timestamp, now))}` + (pause.until ? `, ends ${until(left(pause.until, now))}` : ""),
  }));
  const late = fleet.agents.filter((a) => a.command !== "running" && ["pausing", "away"].includes(a.pause)).map((a) => a.name);
  const names = late.slice(0, 5).join(", ") + (late.length > 5 ? " …" : "");
  items(at("pauses"), late.length ? [...pauses, { title: `Not paused yet: ${late.length}`, text: names, aside: "" }] : pauses, "");
  const lasting = all.flatMap(present);
  const more = lasting.splice(MAX_PRESENT).length;
  if (more) lasting.push({ title: `${more} more`, link: "#/?show=problems", text: "", aside: "" });
  items(at("problems"), [...lasting, ...problems(fleet.problems, now)], "None since the principal started.");
  items(at("certificates"), own.map((c) => ({ text: c.name, aside: until(c.expiry), style: tone.expiry(c) })), "It serves without TLS.");
  const trouble = all.filter(SHOW.problems).length;
  document.title = trouble ? `(${trouble}) Tiphys` : "Tiphys";
}

const NAME_LABEL = "argocd-agent.argoproj-labs.io/agent-name";

// Says how many clusters are paused or shut down, and names them if they are few.
function pausedPart(agents) {
  const part = (command, state) => {
    const names = agents.filter((a) => a.command === command).map((a) => a.name);
    if (names.length === 0) return "";
    if (names.length === agents.length) return `The fleet is ${state}`;
    const which = names.length <= 3 ? `: ${names.join(", ")}` : "";
    return `${names.length} of ${agents.length} clusters ${names.length === 1 ? "is" : "are"} ${state}${which}`;
  };
  return [part("pause", "paused"), part("shutdown", "shut down")].filter(Boolean).join(" · ") || "Pauses";
}

const clock = () => new Date(fleet.now).toLocaleTimeString();

function say(text, style) {
  at("moment").textContent = text;
  at("moment").className = style || "";
}

// Shows the login form, and removes all data that the previous user saw.
function login(answer) {
  const tried = sessionStorage.getItem(KEY) != null;
  forget();
  fleet = null;
  rows.clear();
  for (const it of document.querySelectorAll("#agents tbody, #group, #facts, #rollouts, #graph, ul, #name, #labels")) it.replaceChildren();
  document.title = "Tiphys";
  at("version").textContent = "";
  at("fleet").hidden = at("agent").hidden = at("leave").hidden = true;
  at("entrance").hidden = false;
  at("basic").hidden = answer.scheme !== "Basic";
  at("bearer").hidden = answer.scheme !== "Bearer";
  for (const field of at("login").querySelectorAll("input")) field.disabled = field.closest("[hidden]") != null;
  at("enter").disabled = false;
  at("why").textContent = tried ? answer.error : "";
  say("");
  at(answer.scheme === "Bearer" ? "token" : tried ? "password" : "user").focus();
}

function forget() {
  sessionStorage.removeItem(KEY);
}

// The path of the data for the address that the browser shows.
function path() {
  const [, agent] = location.hash.match(/^#\/agents\/([a-z0-9-]+)$/) || [];
  return agent ? `api/agents/${agent}` : "api/fleet";
}

async function ask() {
  clearTimeout(timer);
  if (document.hidden || asking) return;
  asking = true;
  const authorization = sessionStorage.getItem(KEY);
  const asked = path();
  const heard = await hear(asked, authorization);
  if (heard.answer.has_runner) {
    // A runner that hangs must not hold up the rest of the page.
    const of = (part) => hear(`${asked}/${part}`, authorization, 2000);
    [heard.answer.commands, heard.answer.runs] = await Promise.all([of("commands"), of("runs")]);
  }
  if (heard.answer.has_catalog) heard.answer.topology = (await hear("api/topology?all=true", authorization, 2000)).answer;
  asking = false;
  // The user has logged in or out or opened another view in the meantime.
  if (authorization !== sessionStorage.getItem(KEY) || asked !== path()) return ask();
  if (heard.status === 401 || heard.status === 403) return login(heard.answer);
  timer = setTimeout(ask, EVERY);
  if (heard.status === 200 && heard.answer.now) {
    fleet = heard.answer;
    show();
  } else {
    at("enter").disabled = false;
    const missing = heard.status === 404;
    const why = missing ? "There is no such agent" : `The principal does not answer: ${heard.answer.error}`;
    say(`${why}${fleet ? `; this was at ${clock()}` : ""}`, "stale");
  }
}

async function hear(path, authorization, patience = 20000) {
  const headers = { "X-Tiphys-Page": "1" };
  if (authorization) headers.Authorization = authorization;
  try {
    const response = await fetch(path, { headers, cache: "no-store", signal: AbortSignal.timeout(patience) });
    const answer = await response.json().catch(() => ({ error: `status ${response.status}` }));
    return { status: response.status, answer };
  } catch (error) {
    return { status: 0, answer: { error: error.message } };
  }
}

function base64(text) {
  return btoa(String.fromCharCode(...new TextEncoder().encode(text)));
}

at("login").addEventListener("submit", (event) => {
  event.preventDefault();
  const proof = at("basic").hidden
    ? `Bearer ${at("token").value.trim()}`
    : `Basic ${base64(`${at("user").value}:${at("password").value}`)}`;
  at("password").value = at("token").value = "";
  sessionStorage.setItem(KEY, proof);
  at("why").textContent = "";
  at("enter").disabled = true;
  ask();
});
at("leave").addEventListener("click", () => {
  forget();
  ask();
});
at("filter").addEventListener("input", ({ target }) => choose({ find: target.value }));
at("only").addEventListener("change", ({ target }) => choose({ show: target.value }));
at("group").addEventListener("change", ({ target }) => choose({ group: target.value }));
document.querySelector("#agents thead").addEventListener("click", (event) => {
  const wanted = event.target.dataset.by;
  if (!wanted) return;
  const { sort = "state", down } = view();
  const isDown = wanted === sort ? !down : !["state", "name", "mode", "version", "expiry", "synced"].includes(wanted);
  choose({ sort: wanted, down: isDown && "1" });
});
addEventListener("hashchange", ask);
document.addEventListener("visibilitychange", ask);
ask();
