//! Benchmarks, long tests and checks that are no part of `cargo test`.

mod agents;
mod beside;
mod catalog;
mod chaos;
mod failover;
mod fleet;
mod histories;
mod kafka;
mod manifests;
mod messages;
mod moving;
mod nats;
mod network;
mod offload;
mod pause;
mod principals;
mod propagation;
mod proxy;
mod resync;
mod rollout;
mod rotation;
mod rules;
mod runs;
mod simulate;
mod statuses;

use std::process::ExitCode;

use clap::Parser;
use tiphys_test::program;

/// Benchmarks and long tests of Tiphys; see docs/src/performance.md and docs/src/testing.md.
#[derive(Parser)]
#[command(name = "bench", version)]
enum Bench {
    Agents(agents::Options),
    Beside(beside::Options),
    Catalog(catalog::Options),
    Chaos(chaos::Options),
    Failover(failover::Options),
    Fleet(fleet::Options),
    Histories(histories::Options),
    Kafka(kafka::Options),
    Manifests(manifests::Options),
    Messages(messages::Options),
    Moving(moving::Options),
    Nats(nats::Options),
    Network(network::Options),
    Offload(offload::Options),
    Pause(pause::Options),
    Principals(principals::Options),
    Propagation(propagation::Options),
    Proxy(proxy::Options),
    Resync(resync::Options),
    Rollout(rollout::Options),
    Rotation(rotation::Options),
    Rules(rules::Options),
    Runs(runs::Options),
    Simulate(simulate::Options),
    Statuses(statuses::Options),
}

fn main() -> ExitCode {
    match Bench::parse() {
        Bench::Agents(options) => agents::main(options),
        Bench::Beside(options) => beside::main(options),
        Bench::Catalog(options) => catalog::main(options),
        Bench::Chaos(options) => chaos::main(options),
        Bench::Failover(options) => failover::main(options),
        Bench::Fleet(options) => fleet::main(options),
        Bench::Histories(options) => histories::main(options),
        Bench::Kafka(options) => kafka::main(options),
        Bench::Manifests(options) => manifests::main(options),
        Bench::Messages(options) => messages::main(options),
        Bench::Moving(options) => moving::main(options),
        Bench::Nats(options) => nats::main(options),
        Bench::Network(options) => program::exit(network::main(&options)),
        Bench::Offload(options) => offload::main(options),
        Bench::Pause(options) => pause::main(options),
        Bench::Principals(options) => principals::main(options),
        Bench::Propagation(options) => propagation::main(options),
        Bench::Proxy(options) => proxy::main(options),
        Bench::Resync(options) => resync::main(options),
        Bench::Rollout(options) => rollout::main(options),
        Bench::Rotation(options) => rotation::main(options),
        Bench::Rules(options) => program::exit(rules::main(&options)),
        Bench::Runs(options) => runs::main(options),
        Bench::Simulate(options) => program::exit(simulate::main(&options)),
        Bench::Statuses(options) => statuses::main(options),
    }
}
