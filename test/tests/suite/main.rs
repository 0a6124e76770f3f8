//! Tests that involve several crates, without a real cluster. Tests with a real cluster are in `tests/real`.

#![allow(clippy::expect_used, clippy::panic, clippy::unwrap_used, reason = "all of this is test code")]

mod autonomous;
mod certificates;
mod cluster_view;
mod configuration;
mod conformance;
mod crossing;
mod embedded_apiserver;
mod events;
mod exports;
mod figures;
mod fleet;
mod fleet_control;
mod fleet_keys;
mod handover;
mod identity;
mod kube;
mod logs;
mod managed;
mod managed_cases;
mod mistakes;
mod operations;
mod outages;
mod proxy;
mod quiet_statuses;
mod raw;
mod redis_proxy;
mod redis_server;
mod refusals;
mod restore;
mod restored;
mod rollout_stage;
mod rollouts;
mod simulation;
mod site;
mod sites;
mod skew;
mod stalls;
mod symptoms;
mod topology;
mod traces;
mod transports;
mod unreadable;
mod web;
mod without_git;
