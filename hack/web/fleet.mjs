// A real installation on loopback: a principal with an embedded control plane and the web page, a second embedded
// control plane that serves as API server for all agents (one namespace each), and one process per agent.
import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { rmSync } from "node:fs";
import { mkdtemp, writeFile } from "node:fs/promises";
import { createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { promisify } from "node:util";

import { until } from "./check.mjs";

const run = promisify(execFile);
export const ARGOCD = "https://argocd.example.com";
const UNWATCHED = ["--metrics-port=0", "--healthz-port=0", "--log-format=json"];

// The user of the web page. The hash is from `htpasswd -B`.
export const ADA = { user: "ada", password: "correct horse", line: "ada:$2y$10$Kq1d8x0WmYv3TzB5nRjQe.nl.27SQjVdKWVkcJSmrT7KgaT9kzDwO" };

export const AGENTS = [
  { name: "ap-osaka", mode: "managed", days: 90, options: ["--adoption-policy=never"] },
  { name: "ap-perth", mode: "autonomous", days: 180 },
  { name: "eu-bergen", mode: "managed", days: 180 },
  { name: "eu-oslo", mode: "managed", days: 180 },
  { name: "eu-porto", mode: "managed", days: 60 },
  { name: "eu-riga", mode: "managed", days: 180 },
  { name: "eu-turku", mode: "managed", days: 120 },
  { name: "us-austin", mode: "managed", days: 7 },
  { name: "us-denver", mode: "autonomous", days: 90 },
  { name: "us-fargo", mode: "managed", days: 365 },
];
const APPLICATIONS = { managed: ["billing", "guestbook", "metrics"], autonomous: ["cache", "guestbook"] };
export const REVISIONS = { old: "4f9c2e71b8a05d63c1e7f2049ab6d385e0c7a912", new: "b71d03a5e96c48f2d0a3b7e1c5f8926d4a0e3c57" };
export const IMAGE = "registry.example.com/shop/frontend:1.5.0";
export const FAILURE = 'Deployment "guestbook-ui" exceeded its progress deadline';

/** A tiphys process and the lines of its log. */
class Process {
  constructor(tiphys, line, log) {
    this.said = [];
    this.child = spawn(tiphys, line, { stdio: ["ignore", "pipe", "pipe"] });
    this.ended = once(this.child, "exit");
    for (const output of [this.child.stdout, this.child.stderr]) {
      createInterface({ input: output }).on("line", (text) => this.said.push(text));
    }
    this.log = log;
  }

  /** Waits for a line with this text. */
  wait(text) {
    return until(`"${text}" from ${this.log}`, () => {
      if (this.child.exitCode != null) throw new Error(`${this.log} ended:\n${this.said.slice(-20).join("\n")}`);
      return this.said.find((line) => line.includes(text));
    });
  }

  async end(signal) {
    this.child.kill(signal);
    this.child.kill("SIGCONT");
    await this.ended;
  }
}

async function freePort() {
  const server = createServer().listen(0, "127.0.0.1");
  await once(server, "listening");
  const { port } = server.address();
  server.close();
  await once(server, "close");
  return port;
}

export class Fleet {
  static async start(tiphys) {
    const fleet = new Fleet();
    fleet.tiphys = tiphys;
    fleet.folder = await mkdtemp(join(tmpdir(), "tiphys-web-"));
    fleet.running = new Map();
    // Clean up after a failure, too.
    process.once("exit", () => {
      for (const it of fleet.running.values()) it.child.kill("SIGKILL");
      rmSync(fleet.folder, { recursive: true, force: true });
    });
    fleet.webPort = await freePort();
    fleet.port = 0;
    await writeFile(fleet.passwords, `${ADA.line}\n`);
    const clusters = fleet.start("clusters", [
      "principal", "--embedded", join(fleet.folder, "clusters"), "--embedded-listen-port=0", "--listen-port=0",
      "--listen-host=127.0.0.1", "--resource-proxy-listen-port=0", "--allowed-namespaces=nobody",
    ]);
    await fleet.startPrincipal(fleet.byPassword);
    await clusters.wait("principal listens");
    const namespaces = AGENTS.map(({ name }) => ({ apiVersion: "v1", kind: "Namespace", metadata: { name } }));
    await Promise.all([fleet.apply("control", namespaces), fleet.apply("clusters", namespaces)]);
    await Promise.all(AGENTS.map(({ name, days }) => fleet.command(
      "pki", "issue", "agent", name, `--days=${days}`, "--agent-kubeconfig", fleet.kubeconfig("clusters"), "--agent-namespace", name,
    )));
    return fleet;
  }

  get url() { return `http://127.0.0.1:${this.webPort}/`; }
  get passwords() { return join(this.folder, "users"); }
  get byPassword() { return ["--web-auth=password", "--web-passwords", this.passwords]; }

  kubeconfig(of) { return join(this.folder, of, "kubeconfig"); }

  /** The bearer token for the control plane's API server. */
  async token() {
    const view = ["config", "view", "--raw", "--output=jsonpath={.users[0].user.token}"];
    return (await run("kubectl", ["--kubeconfig", this.kubeconfig("control"), ...view])).stdout;
  }

  start(name, line) {
    const started = new Process(this.tiphys, [...line, ...UNWATCHED], name);
    this.running.set(name, started);
    return started;
  }

  async startPrincipal(viewers) {
    const principal = this.start("principal", [
      "principal", "--embedded", join(this.folder, "control"), "--embedded-listen-port=0", `--listen-port=${this.port}`,
      "--listen-host=127.0.0.1", "--resource-proxy-listen-port=0", `--web-port=${this.webPort}`,
      `--web-argocd-url=${ARGOCD}/`, ...viewers,
    ]);
    this.port = JSON.parse(await principal.wait("principal listens")).address.split(":").pop();
    await principal.wait("serving the web page");
  }

  startAgent(name) {
    const { mode, options = [] } = AGENTS.find((agent) => agent.name === name);
    return this.start(name, [
      "agent", "--kubeconfig", this.kubeconfig("clusters"), "--namespace", name, "--agent-mode", mode, "--creds=mtls:any",
      "--server-address=localhost", `--server-port=${this.port}`, "--redis-addr=none", "--controller-timeout=0", ...options,
    ]);
  }

  signal(name, signal) { this.running.get(name).child.kill(signal); }

  async stop(name, signal = "SIGTERM") {
    await this.running.get(name).end(signal);
    this.running.delete(name);
  }

  /** Runs a command of tiphys against the control plane. */
  command(...line) { return run(this.tiphys, [...line, "--kubeconfig", this.kubeconfig("control")]); }

  kubectl(at, ...line) { return run("kubectl", ["--kubeconfig", this.kubeconfig(at), "--cache-dir", join(this.folder, "cache"), ...line]); }

  async apply(at, items) {
    const file = join(this.folder, `${at}.json`);
    await writeFile(file, JSON.stringify({ apiVersion: "v1", kind: "List", items }));
    await this.kubectl(at, "apply", "--server-side", "--force-conflicts", "--filename", file);
  }

  /** Registers the clusters, and creates their Applications. */
  async populate() {
    const all = (wanted) => AGENTS.filter(({ mode }) => mode === wanted).flatMap(({ name }) => APPLICATIONS[wanted].map((it) => application(name, it)));
    // Exists before the control plane's Application of the same name, and this agent never adopts resources.
    await this.apply("clusters", [application("ap-osaka", "billing"), ...all("autonomous")]);
    await this.apply("control", [...AGENTS.map(({ name }) => clusterSecret(name)), ...all("managed")]);
  }

  /** Sets the statuses as soon as the Applications are on the clusters, where no Argo CD runs. */
  async setStatuses() {
    const minutesAgo = (minutes) => new Date(Date.now() - 60_000 * minutes).toISOString().replace(/\.\d+/, "");
    const first = { id: 0, revision: REVISIONS.old, deployedAt: minutesAgo(4320), initiatedBy: { automated: true } };
    const second = { id: 1, revision: REVISIONS.new, deployedAt: minutesAgo(14), initiatedBy: { username: "alice" } };
    const status = (sync, health, history = [first], minutes = 4320) => ({
      sync: { status: sync, revision: history.at(-1).revision }, health: { status: health, lastTransitionTime: minutesAgo(minutes) }, history,
    });
    const updated = (health, minutes) => status("Synced", health, [first, second], minutes);
    const special = {
      "eu-oslo/guestbook": {
        ...updated("Degraded", 4), summary: { images: [IMAGE] },
        resources: [{ kind: "Deployment", name: "guestbook-ui", health: { status: "Degraded", message: FAILURE } }],
      },
      "ap-perth/guestbook": updated("Progressing", 2),
      "eu-turku/metrics": status("OutOfSync", "Healthy"),
    };
    await Promise.all(AGENTS.map(async ({ name, mode }) => {
      for (const app of APPLICATIONS[mode]) {
        const patch = JSON.stringify({ status: special[`${name}/${app}`] ?? status("Synced", "Healthy") });
        const line = ["--namespace", name, "patch", "application", app, "--type=merge", "--patch", patch];
        await until(`Application ${name}/${app}`, () => this.kubectl("clusters", ...line).catch(() => null));
      }
    }));
  }

  /** Writes the agent's client certificate to a PEM file. */
  async certificate(name) {
    const path = ["--output=jsonpath={.data.tls\\.crt}"];
    const { stdout } = await this.kubectl("clusters", "--namespace", name, "get", "secret", "argocd-agent-client-tls", ...path);
    const file = join(this.folder, `${name}.crt`);
    await writeFile(file, Buffer.from(stdout, "base64"));
    return file;
  }

  async end() {
    await Promise.all([...this.running.values()].map((it) => it.end("SIGKILL")));
  }
}

/** The cluster Secret of an agent, with the first part of its name as the label `region`. */
function clusterSecret(name) {
  const labels = {
    "argocd.argoproj.io/secret-type": "cluster", "argocd-agent.argoproj-labs.io/agent-name": name, region: name.slice(0, 2),
  };
  return {
    apiVersion: "v1", kind: "Secret", metadata: { namespace: "argocd", name: `cluster-${name}`, labels }, stringData: { name },
  };
}

export function application(namespace, name, revision = "HEAD") {
  return {
    apiVersion: "argoproj.io/v1alpha1", kind: "Application", metadata: { namespace, name },
    spec: {
      project: "default",
      source: { repoURL: "https://example.com/deploy.git", path: name, targetRevision: revision },
      destination: { name: namespace, namespace: name },
    },
  };
}
