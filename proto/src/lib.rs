//! Protobuf messages and gRPC services, generated from `proto/*.proto` at build time.
//!
//! Package names, method paths and field numbers must match those of `argocd-agent`, Argo CD, CloudEvents and pprof,
//! because other programs use them. Only the `tiphys` packages are defined by this project.
#![allow(missing_docs, unreachable_pub, clippy::all, clippy::use_self, clippy::or_fun_call)]

mod small_buffers;

pub mod auth {
    tonic::include_proto!("authapi");
}

pub mod version {
    tonic::include_proto!("versionapi");
}

pub mod event_stream {
    tonic::include_proto!("eventstreamapi");
}

pub mod log_stream {
    tonic::include_proto!("principal.apis.logstreamapi");
}

pub mod terminal_stream {
    tonic::include_proto!("terminalstreamapi");
}

/// Byte streams between two Tiphys peers.
pub mod tunnel {
    tonic::include_proto!("tiphys.tunnel");
}

/// Pauses of the fleet, for agents without an event stream.
pub mod control {
    tonic::include_proto!("tiphys.control");
}

/// Certificates for agents.
pub mod join {
    tonic::include_proto!("tiphys.join");
}

/// Manifests for clusters without Git access.
pub mod manifests {
    tonic::include_proto!("tiphys.manifests");
}

/// Messages between clusters.
pub mod messages {
    tonic::include_proto!("tiphys.messages");
}

/// Argo CD's repo-server.
pub mod repository {
    tonic::include_proto!("repository");
}

/// The connection between two sites of a control plane.
pub mod site {
    tonic::include_proto!("tiphys.site");
}

/// Profiles in the format of pprof.
pub mod profile {
    tonic::include_proto!("perftools.profiles");
}

/// CloudEvents in their protobuf format.
pub mod cloudevents {
    tonic::include_proto!("io.cloudevents.v1");
}
