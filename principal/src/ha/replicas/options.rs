//! Options for several principals of one control plane.

use std::net::IpAddr;

use clap::Args;
use tiphys_core::process::options::{ListenAddress, Problems};

use crate::fleet::sessions::token_key::TokenKey;

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Replicas")]
pub(crate) struct PeerOptions {
    /// Address at which other replicas reach this principal, such as the pod's; required to run several
    #[arg(long, env = "TIPHYS_PRINCIPAL_PEER_HOST", value_name = "ADDRESS")]
    pub(crate) peer_host: Option<String>,
    /// Port for the other principals
    #[arg(long, env = "TIPHYS_PRINCIPAL_PEER_PORT", value_name = "PORT", default_value_t = 8005)]
    pub(crate) peer_port: u16,
}

impl PeerOptions {
    pub(crate) fn listen(&self) -> Option<ListenAddress> {
        self.peer_host.clone().map(|host| ListenAddress { host: Some(host), port: self.peer_port })
    }

    /// Checks that `--peer-host`, if it is set, is no wildcard address, and that the JWT signing key is not a generated one,
    /// which other principals could not share. `key` is `None` if its own options have a mistake.
    pub(crate) fn check(&self, key: Option<&TokenKey>) -> Problems {
        let mut problems = Problems::default();
        let Some(host) = self.listen().and_then(|listen| listen.host) else { return problems };
        if host.trim_matches(['[', ']']).parse().is_ok_and(|address: IpAddr| address.is_unspecified()) {
            problems.add(
                format!("--peer-host {host} is no address that other principals can reach"),
                "give the address of this pod or machine, or leave it out if this principal runs alone",
            );
        }
        if key == Some(&TokenKey::Generated) {
            problems.add(
                "--peer-host is set, but the JWT signing key is generated, so the other principals have different ones",
                "give all principals the same key, by --jwt-secret-name or --jwt-key",
            );
        }
        problems
    }
}
