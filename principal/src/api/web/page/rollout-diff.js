// The differences that the newest change of a rollout makes. They are requested only while the address names that rollout.
import { changed, place } from "./address.js";
import { credentials, post } from "./api.js";
import { at, h } from "./dom.js";
import { counted, number } from "./format.js";
import { link } from "./widgets.js";

const ID = "rollout-diff";
const MAX_NAMES = 5;
/** Time between two requests while the principal renders, in milliseconds. */
const INTERVAL = 1000;

/** The open diff with the login that has requested it, and the last `answer` or `failure`. */
let opened = null;

function field({ path, lines, isVolatile }) {
  return h("pre", null, path, isVolatile && h("span", "dim", " (changes with every commit)"),
    lines.map((line) => h("span", line.startsWith("+") ? "good" : "bad", `\n  ${line}`)));
}

function resource({ name, effect, fields, omittedLines: omitted }) {
  return [
    h("p", null, name, " ", h("small", null, effect)),
    fields.map(field),
    omitted > 0 && h("p", "dim", `${counted(omitted, "line")} not shown`),
  ];
}

function group({ applications, spec, resources, problem }) {
  const more = applications.length - MAX_NAMES;
  return [
    h("h4", null, applications.slice(0, MAX_NAMES).join(", "), more > 0 && ` and ${number(more)} more`),
    [spec, ...resources].map(resource),
    problem ? h("p", "warn", `The manifests are not compared: ${problem}`) : !resources.length && h("p", "dim", "The manifests are the same."),
  ];
}

function content({ name, answer, failure }) {
  if (failure?.status === 401) {
    return h("p", "dim", "Differences show the contents of repositories, so they need a login. Open this page with ", h("code", null, "tiphys dashboard"), ".");
  }
  if (failure) {
    return h("p", "bad", `Cannot show the differences: ${failure.message}. Try `, h("code", null, `tiphys rollout diff ${name}`), ".");
  }
  if (!answer) return h("p", "dim", "Rendering…");
  return [
    answer.groups.map(group),
    answer.pending > 0 && h("p", "dim", `Rendering ${counted(answer.pending, "Application")}…`),
    !answer.pending && !answer.groups.length && h("p", "dim", "All Applications keep their accepted specs."),
  ];
}

const view = (diff) => h("div", { id: ID }, h("p", null, link(changed({ diff: null, page: place().page }), "Hide what changes")), content(diff));

async function load(diff) {
  const { answer, failure } = await post(`api/rollouts/${encodeURIComponent(diff.name)}/diff?change=${diff.change}`);
  if (opened !== diff) return;
  // The element is gone after a logout, and the answer must not outlive that.
  if (!at(ID)) {
    opened = null;
    return;
  }
  Object.assign(diff, { answer, failure });
  at(ID).replaceWith(view(diff));
  if (answer?.pending) setTimeout(() => opened === diff && load(diff), INTERVAL);
}

/** A link that opens the differences of a rollout's change, or those differences. */
export function rolloutDiff(name, change) {
  const { diff: shown, page } = place();
  if (opened && opened.name !== shown) opened = null;
  if (!change) return null;
  if (shown !== name) return h("p", null, link(changed({ diff: name, page }), "See what changes"));
  if (opened?.change !== change.number || opened.login !== credentials.get()) {
    opened = { name, change: change.number, login: credentials.get() };
    load(opened);
  }
  return view(opened);
}
