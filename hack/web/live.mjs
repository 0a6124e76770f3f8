// Checks against a real installation, in which they cause the states that the page shows. Each builds on those before it.
import assert from "node:assert/strict";
import { stat } from "node:fs/promises";
import { join } from "node:path";

import { check, until, untilEqual } from "./check.mjs";
import { ADA, AGENTS, ARGOCD, FAILURE, IMAGE, REVISIONS, application } from "./fleet.mjs";
import { DESKTOP, PHONE } from "./viewer.mjs";

const REFUSED = /^error: Failed to load resource: the server responded with a status of 401/;
const NAMES = AGENTS.map(({ name }) => name);
/** Maximum size of a picture for the docs, in bytes. */
const LARGEST = 300_000;

/** `meanwhile` runs while a timer of the principal expires. It gets a real answer of /api/fleet. */
export async function checkLive({ fleet, open, pictures, meanwhile }) {
  const viewer = await open(fleet.url, { scale: pictures ? 1.5 : 1 });
  const { page } = viewer;
  const opened = await page.evaluate(() => performance.timeOrigin);
  const ask = (path) => page.evaluate(async (url) => (await fetch(url, { headers: { Authorization: sessionStorage[sessionStorage.key(0)] } })).json(), path);

  await checkFirstLogin(viewer);
  await checkClusters(viewer, fleet);
  await checkApplications(viewer);
  if (pictures) await takePictures(viewer, fleet, pictures);
  await checkFilters(viewer);

  // An agent is slow after 10 s.
  fleet.signal("eu-porto", "SIGSTOP");
  await fleet.apply("control", [application("eu-porto", "guestbook", "v2")]);
  await meanwhile(await ask("api/fleet"));
  await check("hanging agent is slow", async () => {
    await viewer.untilState("eu-porto", "slow");
    assert.deepEqual((await viewer.clusterNames()).slice(0, 5), ["eu-bergen", "ap-osaka", "eu-oslo", "eu-porto", "eu-turku"]);
    fleet.signal("eu-porto", "SIGCONT");
    await viewer.untilState("eu-porto", "connected");
  });
  await checkIncidents(viewer, fleet);
  await checkLaterLogins(viewer, fleet);

  await check("page sends only GET requests to principal", async () => {
    assert.equal(await page.evaluate(() => performance.timeOrigin), opened, "the page was loaded again");
    for (const request of viewer.requests) {
      assert.equal(request.method(), "GET");
      assert(request.url().startsWith(fleet.url) || request.url().startsWith("data:"), request.url());
    }
    const headers = { Authorization: `Bearer ${await fleet.token()}` };
    for (const method of ["POST", "PUT", "PATCH", "DELETE"]) {
      for (const path of ["", "api/fleet", "api/applications"]) {
        assert.equal((await fetch(`${fleet.url}${path}`, { method, headers })).status, 405, `${method} ${path}`);
      }
    }
  });
  await check("content security policy blocks foreign content", async () => {
    assert.deepEqual(viewer.violations, []);
    await page.evaluate(() => {
      const image = Object.assign(document.createElement("img"), { src: `${location.origin}/image.png` });
      document.body.append(image, Object.assign(document.createElement("script"), { textContent: "globalThis.ran = true" }));
    });
    await untilEqual(() => viewer.violations.length, 2);
    assert.equal(await page.evaluate(() => globalThis.ran), undefined);
  });
}

async function checkFirstLogin(viewer) {
  const { page } = viewer;
  await check("visitor sees only the login", async () => {
    await page.getByLabel("User").waitFor();
    assert.equal(await page.locator(".view:visible, #tabs:visible, #search:visible").count(), 0);
    viewer.expectConsole(REFUSED);
    await viewer.expectAccessible();
  });
  await check("wrong password is refused", async () => {
    await viewer.logIn({ ...ADA, password: "wrong" });
    await page.getByText("is wrong").waitFor();
    assert.equal(await page.getByLabel("Password").inputValue(), "");
    assert.equal(await page.evaluate(() => sessionStorage.length), 0);
    viewer.expectConsole(REFUSED);
  });
  await check("correct password shows empty fleet", async () => {
    await viewer.logIn(ADA);
    await page.getByText("No cluster is registered").waitFor();
    await page.getByText("None since the principal started").waitFor();
    viewer.expectConsole();
  });
}

async function checkClusters(viewer, fleet) {
  const { page } = viewer;
  await check("registered clusters are disconnected at first", async () => {
    await fleet.populate();
    await viewer.until(() => viewer.figure("connected"), ["0/10", "10 disconnected"]);
    await viewer.shows("#problems li", /eu-oslo.*has not connected/);
  });
  await check("page refreshes by itself", async () => {
    for (const name of NAMES) fleet.startAgent(name);
    await fleet.setStatuses();
    await untilEqual(() => viewer.figure("connected"), ["10/10", "none disconnected"]);
  });
  await check("clusters have all their columns", async () => {
    const [, version] = (await page.locator("#footer").textContent()).split(" ");
    for (const { name, mode, days } of AGENTS) {
      // Here the principal sends autonomous agents nothing that they acknowledge, so they show no lag.
      if (mode === "managed") await viewer.until(async () => / m?s$/.test((await viewer.cluster(name)).lag));
      await viewer.until(async () => /^v1\.\d+\.\d+$/.test((await viewer.cluster(name)).kubernetes));
      const shown = await viewer.cluster(name);
      // These agents do not check an application controller, so they know no version of Argo CD.
      assert.deepEqual([shown.mode, shown.version, shown["argo cd"]], [mode, version, "–"]);
      assert(Math.abs(shown.certificate.match(/^in (\d+) d$/)[1] - days) <= 1, `${name}: ${shown.certificate}`);
    }
  });
  await check("Applications are counted and listed as problems", async () => {
    // The agent ap-osaka refused one Application, which the principal marks as degraded.
    await viewer.until(() => viewer.figure("synced"), ["26/28", "2 degraded", "1 out of sync"]);
    const { synced, degraded } = await viewer.cluster("eu-oslo");
    assert.deepEqual([synced, degraded], ["3/3", "1"]);
    assert.match(await page.locator("#problems li").first().textContent(), /^3 Applications2 degraded, 1 out of sync/);
    await viewer.shows("#problems li", /ap-osaka.*refused.*billing/);
  });
  await check("killed agent is disconnected and its changes wait", async () => {
    await fleet.stop("eu-bergen", "SIGKILL");
    await viewer.untilState("eu-bergen", "disconnected");
    await fleet.apply("control", ["billing", "metrics"].map((app) => application("eu-bergen", app, "v2")));
    await viewer.until(async () => (await viewer.cluster("eu-bergen")).queued, "2");
    assert.deepEqual(await viewer.figure("connected"), ["9/10", "1 disconnected"]);
    await viewer.shows("#problems li", /eu-bergen.*disconnected/);
    viewer.expectConsole();
  });
}

async function checkApplications(viewer) {
  const { page } = viewer;
  const places = async () => (await viewer.rows("applications")).map((row) => `${row.application}@${row.cluster}`);
  await check("search finds the broken guestbook", async () => {
    await viewer.search("Guestbook");
    await untilEqual(async () => (await places()).length, AGENTS.length);
    assert.equal(viewer.hash, "#/applications?find=Guestbook");
    const rows = await viewer.rows("applications");
    const { cluster, health, revision, message } = rows[0];
    assert.deepEqual([cluster, health, revision, message], ["eu-oslo", "Degraded", REVISIONS.new.slice(0, 7), FAILURE]);
    assert.match(`${rows[0].for}, ${rows[0].deployed}`, /^\d+ min, 4f9c2e7 → b71d03aalice · \d+ min ago$/);
    assert.deepEqual(rows.filter((row) => row.message.startsWith("Last known")).map((row) => row.cluster), ["eu-bergen"]);
    assert.equal(await page.getByRole("link", { name: "Argo CD: guestbook on eu-oslo" }).getAttribute("href"), `${ARGOCD}/applications/eu-oslo/guestbook`);
    assert.match(await page.locator("#groups").textContent(), /^guestbook10 clusters1 problem4f9c2e7 × 8b71d03a × 2 \(1 problem\)$/);
    await viewer.expectAccessible();
    await viewer.expectFit();
  });
  await check("image leads to its Application on all clusters", async () => {
    await viewer.search("frontend:1.5");
    await untilEqual(async () => (await viewer.rows("applications")).map((row) => row.message), [`${FAILURE}Runs ${IMAGE}`]);
    await page.locator("#applications").getByRole("link", { name: "guestbook", exact: true }).click();
    await untilEqual(async () => (await places()).length, AGENTS.length);
  });
  await check("Applications are filtered by revision, label, status", async () => {
    await viewer.search(REVISIONS.new.slice(0, 5));
    await untilEqual(places, ["guestbook@eu-oslo", "guestbook@ap-perth"]);
    await page.getByLabel("Applications by cluster label").selectOption("region=ap");
    await untilEqual(places, ["guestbook@ap-perth"]);
    await viewer.go("#/");
    await page.locator("#synced").getByRole("link", { name: "2 degraded" }).click();
    await untilEqual(places, ["billing@ap-osaka", "guestbook@eu-oslo"]);
    await page.getByLabel("Applications by status").selectOption("problems");
    await untilEqual(places, ["billing@ap-osaka", "guestbook@eu-oslo", "metrics@eu-turku"]);
  });
  await check("cluster's page lists its Applications", async () => {
    await page.locator("#applications").getByRole("link", { name: "eu-oslo", exact: true }).click();
    await untilEqual(async () => (await viewer.rows("own-applications")).map((row) => row.revision), ["b71d03a", "4f9c2e7", "4f9c2e7"]);
    assert.match(await page.locator("#errors li").first().textContent(), /^1 Application1 degraded/);
    await viewer.expectAccessible();
    await viewer.expectFit();
    await page.locator("#facts").getByRole("link", { name: "1 degraded" }).click();
    await untilEqual(places, ["guestbook@eu-oslo"]);
    await page.getByRole("link", { name: "Control plane" }).click();
    await viewer.shows("#principals tr", /This principalrunning9/);
    await page.getByText("No standby is configured").waitFor();
    await viewer.go("#/");
    viewer.expectConsole();
  });
}

async function takePictures(viewer, fleet, directory) {
  // Otherwise the lag is that of the first sync, during which all processes started.
  for (const { name } of AGENTS.filter(({ mode }) => mode === "managed")) await fleet.apply("control", [application(name, "metrics", "v2")]);
  await viewer.until(async () => (await viewer.figure("queued"))[0], "2");
  for (const [name, hash, selector, height] of [
    ["web-applications.png", "#/applications?find=guestbook", "#groups:has-text('10 clusters'):not(:has-text('billing'))", 640],
    ["web-light.png", "#/", "#clusters", 780],
  ]) {
    await viewer.go(hash);
    await viewer.page.locator(selector).waitFor();
    const path = join(directory, name);
    await viewer.picture(path, { width: 1200, height });
    const { size } = await stat(path);
    assert(size <= LARGEST, `${name} has ${size} bytes`);
  }
}

async function checkFilters(viewer) {
  const { page } = viewer;
  const shown = () => viewer.clusterNames();
  const sorted = async () => (await shown()).sort();
  const european = NAMES.filter((name) => name.startsWith("eu-"));
  await check("labels of cluster Secrets become groups", async () => {
    await page.getByLabel("Clusters by label").selectOption({ label: "region=eu (5, 3 with problems)" });
    assert.deepEqual(await sorted(), european);
    assert.equal((await viewer.figure("synced"))[0], "14/15");
    await page.getByLabel("Clusters by label").selectOption("");
  });
  await check("clusters are found and sorted", async () => {
    await viewer.search("eu- managed");
    await untilEqual(sorted, european);
    await viewer.search("disconnected");
    await untilEqual(shown, ["eu-bergen"]);
    await viewer.search("nothing");
    await page.getByText("No cluster matches").waitFor();
    await viewer.search("");
    await untilEqual(sorted, NAMES);
    // The certificate of us-austin expires in a week, but has been issued for no longer.
    await page.getByLabel("Clusters by state").selectOption("problems");
    assert.deepEqual(await sorted(), ["ap-osaka", "eu-bergen", "eu-oslo", "eu-turku"]);
    await viewer.go("#/?show=degraded&sort=name&down=1");
    await untilEqual(shown, ["eu-oslo", "ap-osaka"]);
    await page.getByLabel("Clusters by state").selectOption("");
    assert.deepEqual(await shown(), NAMES.toReversed());
    await page.getByRole("link", { name: "Certificate", exact: true }).click();
    await untilEqual(async () => (await shown())[0], "us-austin");
    await viewer.go("#/");
  });
  await check("page fits all screens and has enough contrast", async () => {
    await viewer.expectFit([320, 390, 640, 768, 960, 1024, 1200, 1920]);
    assert(await page.locator("#clusters .scroll").evaluate((it) => it.scrollWidth <= it.clientWidth), "the table scrolls sideways");
    for (const [colorScheme, size] of [["dark", PHONE], ["dark", DESKTOP], ["light", DESKTOP]]) {
      await page.emulateMedia({ colorScheme });
      await viewer.resize(size);
      await viewer.expectAccessible();
    }
    viewer.expectConsole();
  });
}

async function checkIncidents(viewer, fleet) {
  await check("pause names its clusters until it ends", async () => {
    await fleet.command("fleet", "pause", "--agent=eu-turku", "--reason=bad \u202eimages", "--for=2h");
    await viewer.shows("#paused", /1 of 10 clusters is paused: eu-turku.*bad \ufffdimages \(agent=eu-turku\).*ends in/s);
    await fleet.command("fleet", "resume", "--agent=eu-turku");
    await viewer.until(() => viewer.page.locator("#paused").isHidden());
  });
  await check("timeline has the pause and the outage", async () => {
    const { page } = viewer;
    const events = async (id) => (await viewer.rows(id)).map((row) => row.event.replace(/ until .*/, ""));
    await page.getByRole("link", { name: "Timeline", exact: true }).click();
    await page.getByLabel("Entries by kind").selectOption("pause");
    await viewer.until(() => events("timeline"), ["resumed eu-turku", "paused eu-turku"]);
    await viewer.search("images");
    await untilEqual(() => events("timeline"), ["paused eu-turku"]);
    await viewer.go("#/timeline");
    await viewer.shows("#timeline tr", /eu-bergen.*disconnected/);
    await viewer.expectAccessible();
    await viewer.expectFit();
    await viewer.go("#/agents/eu-turku");
    await viewer.until(async () => (await events("own-timeline")).includes("paused this cluster"));
    await viewer.go("#/");
  });
  await check("resynced resources are counted", async () => {
    await fleet.stop("us-fargo");
    await viewer.untilState("us-fargo", "disconnected");
    const { resynced } = await viewer.cluster("us-fargo");
    await fleet.kubectl("clusters", "--namespace=us-fargo", "delete", "application", "guestbook");
    fleet.startAgent("us-fargo");
    await viewer.until(async () => Number((await viewer.cluster("us-fargo")).resynced) > Number(resynced));
  });
  await check("revoked agent is shown with the reason", async () => {
    await fleet.command("blocklist", "tls", "add", "--file", await fleet.certificate("eu-riga"), "--reason=stolen with the machine");
    await viewer.shows("#problems li", /eu-riga.*stolen with the machine/);
    // The agent would reconnect again and again.
    await fleet.stop("eu-riga", "SIGKILL");
  });
}

async function checkLaterLogins(viewer, fleet) {
  const { page } = viewer;
  await check("logout removes credentials and data", async () => {
    await page.getByRole("button", { name: "Log out" }).click();
    await page.getByLabel("User").waitFor();
    assert.equal(await page.evaluate(() => sessionStorage.length), 0);
    assert.doesNotMatch(await page.content(), /eu-oslo|guestbook|bad .images/);
    viewer.expectConsole(REFUSED);
    await viewer.logIn(ADA);
    await viewer.untilState("eu-oslo", "connected");
  });
  await check("restarted principal may ask for a token", async () => {
    await fleet.stop("principal", "SIGKILL");
    await viewer.shows("#notice", /Cannot get data from the principal.*This is the state of/);
    assert.equal((await viewer.clusterNames()).length, AGENTS.length, "the last known state is no longer shown");
    await fleet.startPrincipal(["--web-auth=kubernetes"]);
    await viewer.shows("#login label", "Token");
    await page.getByLabel("Token").fill("wrong");
    await page.getByRole("button", { name: "Log in" }).click();
    await page.getByText("is wrong").waitFor();
    await page.getByLabel("Token").fill(await fleet.token());
    await page.getByRole("button", { name: "Log in" }).click();
    await until("the clusters", async () => (await viewer.clusterNames()).length === AGENTS.length);
    // The agent of eu-bergen was killed before the restart.
    await viewer.until(async () => /^\d/.test((await viewer.cluster("eu-bergen")).since));
    for (const line of viewer.said.splice(0)) assert.match(line, /^error: Failed to load resource/);
  });
}
