// Checks with made-up answers of the API, for states that are too large or too slow to cause.
import assert from "node:assert/strict";

import { check, until, untilEqual } from "./check.mjs";
import { ARGOCD, REVISIONS } from "./fleet.mjs";
import { DESKTOP, PHONE } from "./viewer.mjs";

const [CLUSTERS, APPLICATIONS] = [5000, 50_000];
const MARKUP = '<img id="injected" src="x"> & <b>bold</b>';
const APPROVAL = "tiphys rollout vote shop yes --as qa --change 7 --wave stores";
const many = (length, make) => Array.from({ length }, (_, index) => make(index));
const clusterName = (index) => `store-${String(index % CLUSTERS).padStart(4, "0")}`;

/** Answers by route, as the metrics port of a large fleet gives them: without history, runs and the address of Argo CD. */
export function largeFleet(template) {
  const { now } = template;
  const healthy = template.agents.find((it) => it.state === "connected" && !it.applications.problems);
  const agent = (index) => ({
    ...healthy, name: clusterName(index), labels: { region: `r${index % 40}`, rack: `k${index % 2000}`, note: MARKUP },
    applications: { total: 10, synced: 10, out_of_sync: 0, degraded: Number(index < 120), problems: Number(index < 120) + Number(index === 157), unknown: Number(index === 157) },
    ...(index % 50 === 7 && { state: "away", connected_since: null, disconnected_since: now }),
  });
  const row = (index) => ({
    agent: clusterName(index), connected: index % 50 !== 7, namespace: "argocd", name: `app-${Math.floor(index / CLUSTERS)}`, project: "default",
    sync: "Synced", health: index < 120 ? "Degraded" : "Healthy", revision: `${REVISIONS.old},1.2.3`, error: index < 120 ? `${MARKUP} ${"x".repeat(250)}` : null,
  });
  const revisions = many(5, (index) => ({ revision: `1.${index}.0`, total: 1500 >> index, problems: index ? 0 : 2 }));
  const group = (index) => ({ name: `app-${index}`, total: CLUSTERS, problems: 2, clusters: CLUSTERS, revisions, totalRevisions: 40 });
  const vote = (index) => ({ agent: clusterName(index), vote: index ? "yes" : "no", reason: index ? "" : MARKUP, revision: "1.2.3", is_scout: false });
  const wave = { name: "stores", state: "open", quorum: CLUSTERS, approvers: [], overridden_by: null, clusters: many(CLUSTERS, vote) };
  const accepted = { change: 6, late: 40, waiting_for: MARKUP, broken: many(120, (index) => ({ agent: clusterName(index), reason: "Degraded" })) };
  const pastChange = (index) => ({
    number: 7 - index, summary: "1.2.2 → 1.2.3", state: index ? "accepted" : "progressing", ended: index ? now : null,
    approvals: [{ wave: "canary", approver: "qa", user: "ada", time: now }], hotfix: index === 1 ? { user: "bob", time: now, reason: MARKUP } : null,
  });
  const rollout = {
    name: "shop", state: "progressing", change: { number: 7, summary: MARKUP, since: now }, waves: [wave], accepted, history: many(7, pastChange),
    newer: "1.2.2 → 1.2.4 waits for the end of change 7", remedies: [{ purpose: "approve", command: APPROVAL }],
  };
  const replica = (name, state) => ({ name, state, address: "10.0.0.1:8444", agents: "2450", started: now });
  const fleet = {
    ...template, principal: { ...template.principal, argocd_url: null }, agents: many(CLUSTERS, agent), has_site: true, has_catalog: true, runs: [],
    history: { interval_seconds: 30, connected: [], lag_seconds: [] },
    problems: [{ agent: null, what: MARKUP, times: 1, last: now }],
    rollouts: [rollout],
  };
  return {
    fleet: () => fleet,
    applications: (query) => ({
      total: APPLICATIONS, problems: 120, clusters: CLUSTERS, groups: many(50, group), totalGroups: 400,
      items: many(Number(query.get("limit")), (index) => row(index + Number(query.get("offset")))),
    }),
    timeline: (query) => ({
      total: APPLICATIONS, warnings: [],
      items: many(Number(query.get("limit")), (index) => ({
        time: now, lastTime: now, kind: "failure", isProblem: true, subject: `app-${index + Number(query.get("offset"))}`, message: "became Degraded",
        detail: MARKUP, revision: "", by: MARKUP, clusters: CLUSTERS, agents: many(50, clusterName),
      })),
    }),
    argocd: () => ({ url: `${ARGOCD}/from-settings` }),
    topology: () => ({ edges: many(100, (index) => ({ from: clusterName(index), to: clusterName(index + 3), weight: 0.5, lastUsed: now })) }),
    principals: () => [replica("principal-a", "running"), replica("principal-b", "running"), replica("principal-c", "silent")],
    site: () => ({
      role: "active", term: 1, since: now, by: "",
      status: { time: now, otherAddress: "standby.example.com:8443", otherSeen: now, other: { role: "standby", term: 1, takesOver: true } },
    }),
  };
}

/** A function of `answers` returns the JSON, or a failure with its `code`. */
export const serve = (answers) => async (route) => {
  const { pathname, searchParams } = new URL(route.request().url());
  const json = await answers[pathname.slice("/api/".length)]?.(searchParams) ?? { code: 404, message: "not found" };
  await route.fulfill({ json, status: json.code ?? 200 });
};

/** `template` is a real answer of /api/fleet. */
export async function checkMocked(open, template) {
  const answers = largeFleet(template);
  const viewer = await open(serve(answers));
  const { page } = viewer;
  const first = async (id) => (await viewer.rows(id))[0]?.cluster;

  await check("problems stand above the clusters", async () => {
    await viewer.shows("#problems li", /store-0007disconnected/);
    const top = async (id) => (await page.locator(id).boundingBox()).y;
    assert(await top("#problems") < await top("#clusters"));
  });
  await check("principals and standby are shown with their state", async () => {
    await untilEqual(() => viewer.figure("control-plane"), ["2", "1 not responding", "standby connected"]);
    await page.getByRole("link", { name: "standby connected" }).click();
    await untilEqual(async () => (await viewer.rows("principals")).map((row) => row.state), ["running", "running", "silent"]);
    assert.match(await page.locator("#sites").textContent(), /standby\.example\.com.*Failoverautomatic/);
    await viewer.expectAccessible();
  });
  await check("large fleet has few elements and a short page", async () => {
    const measured = [];
    for (const view of ["clusters", "applications", "timeline", "rollouts", "control-plane"]) {
      await viewer.go(`#/${view}`);
      await page.locator(`#view-${view}`).waitFor();
      await viewer.resize(DESKTOP);
      const elements = await page.locator(`#view-${view} *`).count();
      await viewer.resize(PHONE);
      const height = await page.evaluate(() => document.documentElement.scrollHeight);
      assert(elements < 2000 && height < 3 * PHONE.height, `${view} has ${elements} elements, and ${height} pixels on a phone`);
      await viewer.expectFit([320]);
      measured.push(`${view}: ${elements} elements, ${height} px`);
    }
    return measured.join("; ");
  });
  await check("Applications of offline clusters are called unknown", async () => {
    const summary = await page.locator("#problems li").first().textContent();
    assert.match(summary, /^121 Applications120 degraded, 1 in an unknown state on offline or stalled clustersnow$/);
  });
  await check("text of users stays text", async () => {
    for (const id of ["problems", "applications", "timeline", "rollouts"]) assert((await page.locator(`#${id}`).textContent()).includes(MARKUP), id);
    assert.equal(await page.locator("#injected").count(), 0);
    assert.deepEqual(viewer.violations, []);
  });
  await check("rollout shows broken clusters, commands and decisions", async () => {
    await viewer.go("#/rollouts");
    await page.getByText("Change 6 is accepted, but broken on 120 clusters: store-0000 (Degraded)").waitFor();
    assert.equal(await page.locator(".remedy code").textContent(), APPROVAL);
    const text = await page.locator("#rollouts").textContent();
    for (const part of ["has yet to reach 40 clusters", "Newer: 1.2.2 → 1.2.4", "canary: qa (ada)", "hotfix by bob", "shows all 7"]) {
      assert(text.includes(part), part);
    }
    assert.match(await page.locator("#problems").textContent(), /1 rolloutaccepted, but broken/);
    await viewer.expectAccessible();
  });
  await check("timeline counts clusters and has pages", async () => {
    await viewer.go("#/timeline?page=2");
    await untilEqual(async () => (await viewer.rows("timeline"))[0]?.event, `app-50 became Degraded${MARKUP}`);
    assert.equal((await viewer.rows("timeline"))[0].clusters, "5,000 clusters");
    await viewer.go("#/rollouts");
  });
  await check("pages lead through clusters and Applications", async () => {
    await viewer.go("#/applications");
    await page.getByRole("link", { name: "Next" }).click();
    await untilEqual(() => first("applications"), "store-0050");
    const href = await page.getByRole("link", { name: "Argo CD: app-0 on store-0050" }).getAttribute("href");
    assert.equal(href, `${ARGOCD}/from-settings/applications/argocd/app-0`);
    await viewer.go("#/?sort=name&page=9999");
    await untilEqual(() => first("clusters"), "store-4950");
    const milliseconds = await page.evaluate(() => {
      const begin = performance.now();
      document.getElementById("clusters-show").dispatchEvent(new Event("change", { bubbles: true }));
      return document.body.offsetHeight && performance.now() - begin;
    });
    viewer.expectConsole();
    return `an update takes ${Math.round(milliseconds)} ms`;
  });
  await check("hanging routes do not block the search", async () => {
    let hanging = 0;
    answers.fleet = answers.applications = () => new Promise(() => { hanging += 1; });
    await viewer.until(() => hanging > 0);
    await viewer.search("store-4711");
    await untilEqual(() => viewer.clusterNames(), ["store-4711"]);
    await until("the search for Applications", () => hanging > 1);
  });
  await check("standby shows its site, and no login", async () => {
    const { status, ...record } = answers.site();
    const now = new Date().toISOString();
    answers.fleet = () => ({ code: 503, message: "this site is on standby" });
    answers.site = () => ({ ...record, role: "standby", status: { ...status, time: now, otherSeen: now, inSync: now, resources: 12, other: { role: "active", term: 1 } } });
    await page.reload();
    await page.getByText("This site is the standby").waitFor();
    assert.match(await page.locator("#sites").innerText(), /standby in sync.*12 resources/s);
    answers.fleet = () => ({ code: 403, message: "ada may not get /tiphys/fleet" });
    await page.reload();
    await page.getByText("ada may not get").waitFor();
    assert(await page.locator("#login").isHidden());
    for (const line of viewer.said) assert.match(line, /^error: Failed to load resource/);
  });
  await viewer.close();
}
