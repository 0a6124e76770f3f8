// Tests the principal's web page in a real browser, and causes the states that it shows. Started by hack/web.sh.
import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { stat } from "node:fs/promises";
import { join } from "node:path";
import { parseArgs, promisify } from "node:util";

import { ADA, AGENTS, ARGOCD, BOB, Fleet, application, clusterSecret, until } from "./fleet.mjs";
import { Viewer } from "./viewer.mjs";

const { values: options } = parseArgs({ options: { stay: { type: "boolean" }, pictures: { type: "string" } } });
const { TIPHYS: tiphys, CHROMIUM: chromium } = process.env;
const run = promisify(execFile);
const REFUSED = /^error: Failed to load resource: the server responded with a status of 401/;
const AWAY = /^error: Failed to load resource: net::ERR_/;
/** Maximum size of a picture for the docs, in bytes. */
const LARGEST = 150_000;

let checks = 0;
async function check(what, look) {
  const begin = Date.now();
  await look();
  checks += 1;
  console.error(`web: ${what}: ok, ${((Date.now() - begin) / 1000).toFixed(1)} s`);
}

// The exit handler of Fleet stops the child processes after a signal, too.
for (const signal of ["SIGINT", "SIGTERM"]) process.once(signal, () => process.exit(1));
const fleet = await Fleet.start(tiphys);
const named = (mode) => AGENTS.filter((agent) => agent.mode === mode).map((agent) => agent.name);

async function populate() {
  await fleet.apply("control", AGENTS.map(({ name }) => clusterSecret(name)));
  // Exists before the control plane's application of the same name, and this agent never adopts resources.
  await fleet.apply("clusters", [application("ap-osaka", "billing")]);
  await fleet.apply("control", named("managed").flatMap((name) => ["billing", "metrics", "web"].map((app) => application(name, app))));
  await fleet.apply("clusters", named("autonomous").flatMap((name) => ["cache", "web"].map((app) => application(name, app))));
}

/** No Argo CD runs on the clusters. */
async function setStatuses() {
  const applications = AGENTS.flatMap(({ name, mode }) => (mode === "managed" ? ["billing", "metrics", "web"] : ["cache", "web"]).map((app) => [name, app]));
  for (const [name, app] of applications) await fleet.setStatus(name, app, "Synced", "Healthy");
  await fleet.setStatus("eu-turku", "web", "OutOfSync", "Healthy");
  await fleet.setStatus("eu-oslo", "metrics", "OutOfSync", "Degraded", "metrics: app path does not exist");
}

async function stay() {
  for (const { name } of AGENTS) fleet.startAgent(name);
  await populate();
  await setStatuses();
  console.error(`web: ${fleet.url} shows the fleet to ${ADA.user} with the password "${ADA.password}", until Ctrl-C`);
  await new Promise(() => {});
}

async function look() {
  const viewer = await Viewer.open(chromium, fleet.url);
  const { page } = viewer;
  const opened = await page.evaluate(() => performance.timeOrigin);
  const quiet = (...expected) => {
    const heard = viewer.heard();
    assert.equal(heard.length, expected.length, `the console says ${heard.join("\n")}`);
    expected.forEach((pattern, index) => assert.match(heard[index], pattern));
  };

  await check("visitor sees only the login", async () => {
    await page.getByLabel("User").waitFor();
    assert(await page.locator("#fleet").isHidden());
    quiet(REFUSED);
    assert.deepEqual(await viewer.barriers(), []);
  });
  await check("wrong password is refused", async () => {
    await viewer.logIn({ ...ADA, password: "wrong" });
    await page.getByText("is wrong").waitFor();
    assert(await page.locator("#fleet").isHidden());
    assert.equal(await page.getByLabel("Password").inputValue(), "");
    assert.equal(await page.evaluate(() => sessionStorage.length), 0);
    quiet(REFUSED);
  });
  await check("correct password shows empty fleet", async () => {
    await viewer.logIn(ADA);
    await page.getByText("No agent is registered").waitFor();
    await page.getByText("None since the principal started").waitFor();
    quiet();
    assert.deepEqual(await viewer.barriers(), []);
  });

  await check("registered agents are away until they connect", async () => {
    await populate();
    for (const { name } of AGENTS) await viewer.until(name, /away/);
    assert.equal(await viewer.figure("away"), String(AGENTS.length));
    await viewer.problem(/eu-oslo.*has not connected/).waitFor();
    quiet();
  });
  await check("agents appear with all their columns", async () => {
    for (const { name } of AGENTS) fleet.startAgent(name);
    const { stdout } = await run(tiphys, ["version"]);
    for (const { name, mode, days } of AGENTS) {
      // Here the principal sends autonomous agents nothing that they acknowledge, so they show no lag.
      const told = (shown) => mode === "autonomous" || / (ms|s)$/.test(shown.lag);
      await viewer.until(name, /connected/);
      const shown = await until(`the lag of ${name}`, async () => {
        const shown = (await viewer.agents())[name];
        return told(shown) && shown;
      });
      assert.equal(shown.mode, mode);
      assert(stdout.includes(shown.version.replace("tiphys-", "")), `${shown.version} is not of ${stdout}`);
      const [, left] = shown.certificate.match(/^in (\d+) d$/);
      assert(Math.abs(left - days) <= 1, `${name}: ${shown.certificate}`);
    }
    assert.deepEqual(Object.keys(await viewer.agents()).sort(), AGENTS.map(({ name }) => name));
  });
  await check("applications are counted by state", async () => {
    await setStatuses();
    const [synced, total] = await until("all states", async () => {
      const figures = (await viewer.figure("synced")).split("/").map(Number);
      return figures[0] >= figures[1] - 3 && (await viewer.figure("out-of-sync")) === "2" && figures;
    });
    assert.equal(total, 3 * named("managed").length + 2 * named("autonomous").length);
    // The agent refused one Application, which the principal marks as degraded.
    assert.equal(synced, total - 3);
    assert.equal(await viewer.figure("degraded"), "2");
    const agents = await viewer.agents();
    assert.deepEqual(agents["eu-oslo"].applications, { synced: "2/3", outOfSync: 1, degraded: 1 });
    assert.deepEqual(agents["ap-perth"].applications, { synced: "2/2", outOfSync: 0, degraded: 0 });
    assert.match(await page.locator("#connections polyline").getAttribute("points"), /^0\.0,/);
  });
  await check("agent page links to Argo CD", async () => {
    await page.getByRole("link", { name: "eu-oslo" }).click();
    const first = page.locator("#applications li").first();
    await first.filter({ hasText: "app path does not exist" }).waitFor();
    assert.equal(await first.getByRole("link", { name: "metrics" }).getAttribute("href"), `${ARGOCD}/applications/eu-oslo/metrics`);
    assert.equal(await page.locator("#applications li").count(), 3);
    assert(await page.locator("#fleet").isHidden());
    await pictures(viewer, { "web-agent.png": { scheme: "light", width: 1200, height: 600 } });
    assert.deepEqual(await viewer.barriers(), []);
    for (const width of [320, 390, 768, 1200]) assert.deepEqual(await viewer.overflowing(width), [], `at ${width} pixels`);
    await page.getByRole("link", { name: "All agents" }).click();
    await viewer.until("eu-oslo", /connected/);
    quiet();
  });
  await check("labels of cluster Secrets become groups", async () => {
    const group = page.getByLabel("Group of agents");
    await group.locator("option", { hasText: "region=eu (5, 1 with problems)" }).waitFor({ state: "attached" });
    await group.selectOption("region=eu");
    assert.deepEqual(Object.keys(await viewer.agents()).sort(), AGENTS.map(({ name }) => name).filter((name) => name.startsWith("eu-")));
    assert.equal(await viewer.figure("synced"), "13/15");
    await group.selectOption("");
  });
  await check("refused resource is listed as problem", async () => {
    await viewer.problem(/ap-osaka.*refused.*billing: an object of this name is there already/).waitFor();
  });
  await check("resync repairs are counted", async () => {
    await fleet.stop("us-fargo");
    const { repaired } = await viewer.until("us-fargo", /away/);
    await fleet.kubectl("clusters", "--namespace=us-fargo", "delete", "application", "web");
    fleet.startAgent("us-fargo");
    await until("the repair", async () => (await viewer.agents())["us-fargo"].repaired > repaired);
    await viewer.until("us-fargo", /connected/);
  });
  await check("revoked agent is away and its reason shown", async () => {
    const reason = "--reason=stolen with the machine";
    const blocklist = ["blocklist", "tls", "add", "--file", await fleet.certificate("eu-riga"), reason];
    await run(tiphys, [...blocklist, "--kubeconfig", fleet.kubeconfig("control")]);
    await viewer.until("eu-riga", /away/);
    await viewer.problem(/eu-riga.*it was cut off: .*stolen with the machine/).waitFor();
    // The agent would reconnect again and again.
    await fleet.stop("eu-riga");
  });
  await check("killed agent is away and its changes wait", async () => {
    await fleet.stop("eu-bergen", "SIGKILL");
    await viewer.until("eu-bergen", /away/);
    await fleet.apply("control", ["billing", "web"].map((app) => application("eu-bergen", app, "v2")));
    await until("what waits", async () => (await viewer.agents())["eu-bergen"].waiting === 2);
    assert.equal(await viewer.figure("away"), "2");
    await viewer.problem(/eu-bergen.*it is away/).waitFor();
    assert.equal(await viewer.figure("connected"), String(AGENTS.length - 2));
  });
  await check("hanging agent is slow", async () => {
    fleet.signal("eu-porto", "SIGSTOP");
    await fleet.apply("control", [application("eu-porto", "web", "v2")]);
    await viewer.until("eu-porto", /slow/);
    // Agents with problems come first.
    assert.deepEqual(Object.keys(await viewer.agents()).slice(0, 5), ["eu-bergen", "eu-riga", "ap-osaka", "eu-oslo", "eu-porto"]);
    await pictures(viewer, {
      "web-light.png": { scheme: "light", width: 1200, height: 740 },
      "web-dark.png": { scheme: "dark", width: 1200, height: 740 },
      "web-narrow.png": { scheme: "light", width: 390, height: 844 },
    });
    fleet.signal("eu-porto", "SIGCONT");
    await until("the acknowledgement", async () => (await viewer.agents())["eu-porto"].waiting === 0);
    await viewer.until("eu-porto", /connected/);
  });
  await check("fleet pause is shown until it ends", async () => {
    const command = (...line) => run(tiphys, ["fleet", ...line, "--kubeconfig", fleet.kubeconfig("control")]);
    const pauses = page.getByRole("list", { name: "The fleet is paused" });
    assert(await pauses.isHidden());
    await command("pause", "--reason=bad images", "--for=2h");
    await pauses.filter({ hasText: /admin.*bad images.*ends in/ }).waitFor();
    await viewer.until("eu-turku", /paused/);
    assert.deepEqual(await viewer.barriers(), []);
    for (const width of [390, 1200]) assert.deepEqual(await viewer.overflowing(width), [], `at ${width} pixels`);
    await command("resume");
    await pauses.waitFor({ state: "hidden" });
    quiet();
  });

  await check("agents are found and sorted", async () => {
    const shown = async () => Object.keys(await viewer.agents());
    await page.getByRole("searchbox").fill("eu- managed");
    assert.deepEqual((await shown()).sort(), ["eu-bergen", "eu-oslo", "eu-porto", "eu-riga", "eu-turku"]);
    await page.getByRole("searchbox").fill("nothing");
    await page.getByText("No agent matches").waitFor();
    await page.getByRole("searchbox").fill("");
    // The certificate of us-austin ends in a week, but has been issued for no longer.
    await page.getByLabel("Agents to show").selectOption("problems");
    assert.deepEqual((await shown()).sort(), ["ap-osaka", "eu-bergen", "eu-oslo", "eu-riga"]);
    await page.locator("#degraded").click();
    await until("the filter", async () => (await shown()).join() === "ap-osaka,eu-oslo");
    assert.equal(new URL(page.url()).hash, "#/?show=degraded");
    await page.evaluate(() => { location.hash = "#/?show=away&sort=name&down=1"; });
    await until("the address", async () => (await shown()).join() === "eu-riga,eu-bergen");
    await page.getByLabel("Agents to show").selectOption("");
    await page.getByRole("button", { name: "Certificate" }).click();
    assert.equal((await shown())[0], "us-austin");
    await page.getByRole("button", { name: "Agent" }).click();
    await page.getByRole("button", { name: "Agent" }).click();
    assert.deepEqual(await shown(), AGENTS.map(({ name }) => name).reverse());
  });
  await check("page fits all screens and has enough contrast", async () => {
    for (const width of [320, 390, 640, 768, 960, 1024, 1200, 1920]) {
      assert.deepEqual(await viewer.overflowing(width), [], `at ${width} pixels`);
    }
    for (const colorScheme of ["light", "dark"]) {
      for (const width of [390, 1200]) {
        await page.emulateMedia({ colorScheme });
        await page.setViewportSize({ width, height: 800 });
        assert.deepEqual(await viewer.barriers(), [], `${colorScheme}, ${width} pixels`);
      }
    }
  });

  await check("password file is reloaded if valid", async () => {
    await fleet.users(BOB.line, ADA.line.slice(0, -1));
    const principal = fleet.running.get("principal");
    await principal.wait("line 2 of ");
    assert.equal(await page.evaluate(() => fetch("api/fleet", { headers: { Authorization: sessionStorage[sessionStorage.key(0)] } })
      .then((response) => response.status)), 200);
    await fleet.users(BOB.line);
    await page.getByLabel("User").waitFor({ timeout: 60_000 });
    quiet(REFUSED);
    await viewer.logIn(ADA);
    await page.getByText("is wrong").waitFor();
    await viewer.logIn(BOB);
    await viewer.until("eu-oslo", /connected/);
    quiet(REFUSED);
  });
  await check("logout removes credentials and agents", async () => {
    await page.getByRole("button", { name: "Log out" }).click();
    await page.getByLabel("User").waitFor();
    assert.equal(await page.evaluate(() => sessionStorage.length), 0);
    assert.deepEqual(await viewer.agents(), {});
    quiet(REFUSED);
    await viewer.logIn(BOB);
    await viewer.until("eu-oslo", /connected/);
    quiet();
  });
  await check("restarted principal may ask for token", async () => {
    await fleet.stop("principal");
    await page.getByText("does not answer").waitFor();
    assert.equal(Object.keys(await viewer.agents()).length, AGENTS.length, "what was known is shown no more");
    await fleet.startPrincipal(["--web-auth=kubernetes"]);
    const token = page.getByLabel("Token");
    await token.waitFor({ timeout: 60_000 });
    for (const line of viewer.heard().slice(0, -1)) assert.match(line, AWAY);
    await token.fill("forged");
    await page.getByRole("button", { name: "Log in" }).click();
    await page.getByText("is wrong").waitFor();
    await token.fill(await fleet.token());
    await page.getByRole("button", { name: "Log in" }).click();
    for (const { name } of AGENTS.filter((agent) => !["eu-bergen", "eu-riga"].includes(agent.name))) {
      await viewer.until(name, /connected/);
    }
    quiet(REFUSED);
  });

  await check("page sends only GET requests to principal", async () => {
    assert.equal(await page.evaluate(() => performance.timeOrigin), opened, "the page was loaded again");
    assert(viewer.requests.length > 20);
    for (const request of viewer.requests) {
      assert.equal(request.method(), "GET");
      assert(request.url().startsWith(fleet.url) || request.url() === "data:,", request.url());
    }
    const headers = { Authorization: `Bearer ${await fleet.token()}` };
    for (const method of ["POST", "PUT", "PATCH", "DELETE"]) {
      for (const path of ["", "api/fleet"]) {
        const response = await fetch(`${fleet.url}${path}`, { method, headers });
        assert.equal(response.status, 405, `${method} ${path}`);
      }
    }
  });
  await check("content security policy blocks foreign content", async () => {
    assert.deepEqual(viewer.violations, []);
    quiet();
    await page.evaluate(() => {
      const image = document.createElement("img");
      image.src = "http://elsewhere.example/";
      const script = document.createElement("script");
      script.textContent = "globalThis.ran = true";
      document.body.append(image, script);
    });
    await until("the violations", () => viewer.violations.length === 2);
    assert.equal(await page.evaluate(() => globalThis.ran), undefined);
  });
  await viewer.close();
}

async function pictures(viewer, all) {
  if (!options.pictures) return;
  for (const [name, how] of Object.entries(all)) {
    const path = join(options.pictures, name);
    await viewer.picture(path, how);
    const { size } = await stat(path);
    assert(size <= LARGEST, `${name} has ${size} bytes`);
  }
  await viewer.picture(undefined, { scheme: "light", width: 1200, height: 800 });
}

try {
  await (options.stay ? stay() : look());
} catch (error) {
  for (const [name, it] of fleet.running) console.error(`web: ${name} said last:\n  ${it.said.slice(-3).join("\n  ")}`);
  throw error;
} finally {
  await fleet.end();
}
if (!options.stay) console.log(`web: ok, ${checks} checks`);
