# The tasks of contributors and of CI. `make` lists them; CONTRIBUTING.md says what they need.

SHELL := bash
.SHELLFLAGS := -euo pipefail -c
.NOTPARALLEL:
.PHONY: help demo test test-slow web lint generate api-servers brokers argocd pods peers binaries images build bench
.PHONY: compile ignored-tests small-benchmarks tidy format scripts deployment-files release-dry-run dependencies clippy rustdoc
.PHONY: conformance manifest-check catalog-clients quick-start journeys rollout-with-pods short-histories small-fleet on-nodes first-cluster direct-clusters
.PHONY: build-distributed docker-up run-distributed coverage
.PHONY: nightly simulate mutants chaos long-journeys nightly-images gitops upgrades fuzz rules without-kafka providers spire advisories
.PHONY: cert-manager cert-manager-controllers previous-release histories agent-chart same-as-direct handover footprint laptop

export CARGO_TARGET_DIR ?= $(CURDIR)/target
# Of the programs in the image.
export PROFILE ?= dev
COMPOSE ?= docker compose
# The commit of the previous release, which is 0.2.0.
PREVIOUS ?= 950af753

bin := $(CARGO_TARGET_DIR)/debug
dist := $(CARGO_TARGET_DIR)/dist
root := $(dist)/$(subst aarch64,arm64,$(subst x86_64,amd64,$(shell uname -m)))
# With --workspace, every crate has the same features in all tasks, and is compiled once.
cargo-test := cargo test --workspace --no-fail-fast
kube := hack/kube.sh up
nodes := $(kube) --nodes $(CARGO_TARGET_DIR)/images

help:
	@sed -n 's/^\([a-z-]*\):.*## /\1\t/p' Makefile | expand -t 19

demo: ## A control plane and three clusters in one process
	cargo run --locked -- demo

build-distributed: ## Builds the one binary that is launcher, principal and agent
	cargo build --locked --bin tiphys

# Docker would create the missing directory for root, and the demo could not write to it.
docker-up: ## Starts Kafka, Redis, NATS and Prometheus on loopback, with Docker Compose
	mkdir -p logs
	$(COMPOSE) --file manifests/compose.yaml up --detach --wait

run-distributed: build-distributed ## The demo in separate processes, with the brokers that can be started
	$(MAKE) docker-up || echo 'The containers did not start; the demo uses the brokers that answer.' >&2
	hack/run-distributed.sh $(bin)/tiphys

test: ## The tests that need only Rust
	$(cargo-test)

# The instrumented build has a directory of its own. The code of test/ is no part of the product.
coverage: ignored := --ignore-filename-regex '(^|/)test/(histories/)?src/'
coverage: ## The lines that `make test` reaches, also as a report in target/llvm-cov/html
	cargo llvm-cov --version || cargo install --locked cargo-llvm-cov@0.8.7
	cargo llvm-cov --workspace --no-fail-fast --html $(ignored)
	cargo llvm-cov report $(ignored)

# A task of several parts has them as prerequisites, so that `make --keep-going` reports the failures of all.
test-slow: ignored-tests small-benchmarks ## Those that take long, or need kubectl, curl or root

ignored-tests:
	hack/packages.sh curl
	hack/tools.sh $(cargo-test) --tests -- --ignored --test-threads 6

small-benchmarks: build
	RUST_LOG=off $(bin)/bench runs faults --runs 200 --downloads 5
	$(bin)/bench manifests --agents 10 --interval 2 --polls 1
	$(bin)/bench statuses --applications 500 --updates 30

# Ubuntu has Chromium only as a snap. After `make test`, Cargo has nothing to build.
web: ## ESLint, and the web page in a browser
	command -v google-chrome >/dev/null || hack/packages.sh chromium:chromium
	cargo test --workspace --test process --no-run
	TIPHYS=$(bin)/tiphys hack/tools.sh hack/web.sh

lint: tidy format scripts deployment-files release-dry-run dependencies clippy rustdoc ## Formatter and linters

tidy:
	hack/tidy.sh

format:
	cargo fmt --all --check
	gofmt -l hack | diff /dev/null -

scripts:
	hack/tools.sh shellcheck --external-sources --severity warning hack/*.sh hack/*/*.sh .ci/run
	hack/tools.sh actionlint

deployment-files:
	hack/packages.sh prometheus:promtool systemd
	promtool test rules test/alerts.yaml
	hack/unit.sh
	hack/argocd-annotations.sh
	hack/tools.sh hack/argocd-examples.sh

release-dry-run: ## The steps of a release that neither compile nor publish
	hack/release/dry-run.sh

dependencies:
	cargo metadata --locked --format-version 1 --manifest-path test/fuzz/Cargo.toml >/dev/null
	hack/tools.sh cargo deny check --hide-inclusion-graph bans licenses sources

# --all-targets leaves out the suites with real peers. The second command checks only those two.
clippy:
	cargo clippy --workspace --keep-going --all-targets -- -D warnings
	cargo clippy --workspace --keep-going --test real --test journeys -- -D warnings

rustdoc:
	RUSTDOCFLAGS="-D warnings" cargo doc --workspace --keep-going --no-deps

generate: ## Updates the pages and manifests that are made from the code
	TIPHYS_WRITE_DOCS=1 cargo test --workspace --lib -- reference::manifests reference::argocd_settings
	hack/manifests.sh write
	TIPHYS_WRITE_DOCS=1 cargo test --workspace --lib reference

api-servers: conformance manifest-check agent-chart catalog-clients quick-start ## Conformance, RBAC, manifests and Consul's clients on real kube-apiservers

conformance: build
	$(kube) --clusters 3 --crds manifests/crds -- $(cargo-test) --test real -- --skip on_nodes:: --skip brokers::

manifest-check: build
	hack/packages.sh jq
	$(kube) --crds manifests/crds -- hack/manifests.sh check

agent-chart:
	hack/packages.sh jq
	$(kube) --namespaces '' -- hack/agent-chart.sh

catalog-clients: build
	hack/catalog.sh $(bin)

# The quick start has fixed ports, so it gets a network namespace.
quick-start: build
	hack/packages.sh jq iproute2
	unshare --user --map-root-user --net sh -c \
	  'ip link set lo up && exec $(kube) --clusters 2 --crds manifests/crds -- hack/quick-start.sh $(bin)'

brokers: build ## Events and votes with a real Kafka, and agents through a real NATS
	hack/brokers.sh $(cargo-test) --test real -- brokers:: --test-threads 4

argocd: journeys $(if $(JOURNEYS),,rollout-with-pods short-histories small-fleet) ## Journeys with Argo CD's components and its command; JOURNEYS selects some

journeys: images build
	$(nodes) --clusters 4 --crds cli/src/daemon/embedded/crds -- $(cargo-test) --test journeys -- $(JOURNEYS)

# It needs all four clusters, so it cannot share the run of the other journeys.
rollout-with-pods: images build
	$(nodes) --clusters 4 --crds cli/src/daemon/embedded/crds -- $(cargo-test) --test journeys -- imageless

short-replays := dependency-pinned-back pin-waits-for-dependency rollback-waits-for-dependency rename-under-rollout \
  rollout-created-during-outage
short-histories: build
	hack/tools.sh $(bin)/bench histories --replay $(short-replays:%=test/histories/replays/%.steps)

small-fleet: build
	$(kube) --crds argocd -- $(bin)/bench fleet --agents 5 --applications 50 --projects 3 \
	  --phases rest,patch-crd,commit,restart,queries --rest 1 --poll-interval 10 --poll-jitter 5 --timeout 120

pods: on-nodes first-cluster direct-clusters ## The charts, the guides and kubectl with real pods

on-nodes: images build
	hack/brokers.sh $(nodes) --clusters 3 --crds manifests/crds -- $(cargo-test) --test real -- on_nodes::

first-cluster direct-clusters: images build
	ARGOCD_MANIFESTS=$$(hack/argocd-manifests.sh); export ARGOCD_MANIFESTS PATH=$(root)/usr/local/bin:$$PATH; \
	$(nodes) --clusters 2 --namespaces '' -- hack/pods.sh $@

peers: ## Fetches and builds the peers of the tests ahead of time; each task does that for itself otherwise
	hack/packages.sh prometheus:promtool systemd jq curl
	hack/brokers.sh true
	$(kube) -- true
	hack/catalog.sh --prepare

# The feature is that of the tests: without it, most dependencies of a debug build would be built again.
binaries:
	hack/image.sh $(root) $(if $(filter dev,$(PROFILE)),--features tokio/test-util)

images: binaries ## The images for nodes, in target/images
	hack/packages.sh jq
	hack/images.sh $(dist) $(CARGO_TARGET_DIR)/images

build:
	cargo build --workspace --bins
	$(cargo-test) --test real --test journeys --no-run

# Compiles everything that the tasks run. Afterwards none of them holds Cargo's lock for long, so they can run side by side.
compile:
	$(cargo-test) --no-run
	$(MAKE) build

bench: ## Builds target/release/tiphys and target/release/bench
	cargo build --release -p tiphys
	cargo build --release -p tiphys-test

# An empty TIPHYS is an error, because the script that was to build that binary may have failed.
histories: build ## Random operations and faults with real Argo CD, checked against five promises; takes TIPHYS, SEED, MINUTES, WITHOUT or REPLAY
	hack/tools.sh $(bin)/bench histories $(if $(filter-out undefined,$(origin TIPHYS)),--tiphys '$(TIPHYS)') $(if $(SEED),--seed '$(SEED)') \
	  $(if $(MINUTES),--minutes '$(MINUTES)') $(if $(WITHOUT),--without '$(WITHOUT)') $(if $(REPLAY),--replay $(REPLAY))

nightly: simulate mutants chaos long-journeys previous-release gitops upgrades cert-manager same-as-direct handover footprint laptop fuzz rules without-kafka providers spire advisories ## The next seventeen tasks, and advisories of dependencies

simulate: bench ## 5,000 fresh seeds of the simulation, each twice, 500 with rollouts, and 500 orders of events for their planner
	PROPTEST_RNG_SEED=$$(date +%s) PROPTEST_CASES=500 cargo test --locked -p tiphys-rules orders
	$(CARGO_TARGET_DIR)/release/bench simulate --first $$(date +%s)0000 --seeds 5000 --twice
	$(CARGO_TARGET_DIR)/release/bench simulate --first $$(date +%s)0000 --seeds 500 --rollouts

# Each mutant needs a build, so each day of the week takes its own share. Shrinking a failed property would only cost time.
mutants: SHARD ?= $(shell date +%w)/7
mutants: ## Breaks the rules of deletion, ownership, pause, outbox, rollouts, dependencies and statuses, and expects failing tests; SHARD=0/1 tries all
	cargo mutants --version || cargo install --locked cargo-mutants@27.1.0
	mkdir -p $(CARGO_TARGET_DIR)
	env -u CARGO_TARGET_DIR CARGO_INCREMENTAL=1 PROPTEST_MAX_SHRINK_ITERS=0 \
	  cargo mutants --workspace --sharding round-robin --shard $(SHARD) --output $(CARGO_TARGET_DIR)

chaos: bench ## 20 minutes of kills and broken links
	$(CARGO_TARGET_DIR)/release/bench chaos --minutes 20

long-journeys: ## The journeys that `make argocd` leaves out: Applications at rest, restarts, alarms, dependencies, and rollouts with latecomers and pods
	$(MAKE) journeys JOURNEYS='quiet alarms restarts paged window dark powerless hasty'
	$(MAKE) journeys JOURNEYS='trailing crowded staged operated'
	$(MAKE) journeys JOURNEYS='crashing shortlived collapsed imageless scaled'

previous-release: build ## Upgrades a running fleet from the binary of the previous release, and back; PREVIOUS names another commit
	TIPHYS_PREVIOUS=$$(hack/previous-release.sh '$(PREVIOUS)'); export TIPHYS_PREVIOUS TIPHYS=$(bin)/tiphys; \
	hack/tools.sh $(cargo-test) --test journeys -- upgraded

# These images have a directory of their own, because the nodes of the other tasks load all that are in theirs.
nightly-images: binaries
	hack/packages.sh jq
	NIGHTLY_IMAGES=1 hack/images.sh $(dist) $(CARGO_TARGET_DIR)/nightly-images

cert-manager-controllers:
	GOBIN=$(CARGO_TARGET_DIR)/cert-manager go install -C hack/cert-manager .

gitops: ## Argo CD installs the principal from Git, and declared clusters join and leave, in real pods
upgrades: ## Good and bad upgrades of an agent and its Argo CD from Git, in real pods; FAULTS selects some
cert-manager: cert-manager-controllers ## cert-manager issues the certificates, and renews the intermediate CA twice, in real pods
same-as-direct: ## An agent's cluster deploys what a directly managed one does, and no upgrade, prune or uninstall loses it, in real pods
handover: ## A directly managed cluster goes to an agent and back, with gaps and faults, in real pods; takes APPLICATIONS and STEPS
footprint: ## The memory of a cluster's pods at rest, for each choice of rendering
laptop: ## The guide for a laptop, in real pods
gitops upgrades cert-manager same-as-direct handover footprint laptop: nightly-images
	ARGOCD_MANIFESTS=$$(hack/argocd-manifests.sh); export ARGOCD_MANIFESTS PATH=$(root)/usr/local/bin:$(CARGO_TARGET_DIR)/cert-manager:$$PATH; \
	$(kube) --nodes $(CARGO_TARGET_DIR)/nightly-images --clusters $(if $(filter same-as-direct handover,$@),3,2) --namespaces '' -- hack/pods.sh $@

fuzz: ## Two minutes for each decoder
	cargo fuzz --version || cargo install --locked cargo-fuzz@0.13.2
	hack/fuzz.sh 120

rules: build ## Random AppProjects, judged by Argo CD's own functions
	$(bin)/bench rules --seed $$(date +%s) | go run -C hack/rules .

# The target directory is another one, so that the other tasks keep their binary. The principal lacks --auth, and so never starts.
without-kafka: lean := --locked -p tiphys --no-default-features
without-kafka: ## Without the Cargo feature kafka, the binary builds, lacks the client library, and refuses Kafka's options
	cargo tree $(lean) --edges normal | { ! grep krafka; }
	cargo clippy $(lean) --target-dir $(CARGO_TARGET_DIR)/$@ -- -D warnings
	cargo build $(lean) --target-dir $(CARGO_TARGET_DIR)/$@
	{ ! $(CARGO_TARGET_DIR)/$@/debug/tiphys principal --kafka-brokers=127.0.0.1:1 2>&1; } | grep 'built without Kafka'

# Providers with programs from Debian's and Ubuntu's packages that need no guest system. hack/providers.sh also has lxc and qemu.
providers: images build ## Sessions with Docker, podman and Kubernetes
	hack/packages.sh docker.io:dockerd procps curl
	hack/providers.sh $(bin) process docker podman kubernetes

spire: build ## Identities from real SPIRE servers, whose first build takes 8 minutes
	hack/packages.sh iproute2
	GOBIN=$(CARGO_TARGET_DIR)/spire go install -C hack/spire tool
	PATH=$(CARGO_TARGET_DIR)/spire:$$PATH unshare --user --map-root-user --net sh -c \
	  'ip link set lo up && exec $(kube) --clusters 2 --crds manifests/crds -- hack/spire.sh $(bin)'

advisories:
	hack/tools.sh cargo deny check advisories
