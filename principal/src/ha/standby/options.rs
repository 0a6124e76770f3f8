//! Options for a second site: argocd-agent's flags and an additional one.

use clap::{ArgAction, Args, ValueEnum};
use tiphys_admin::site_record::Role;
use tiphys_core::process::options::{HostPort, Problems};

use crate::fleet::sessions::token_key::TokenKey;

/// argocd-agent's names for the roles.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum PreferredRole {
    Primary,
    Replica,
}

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Standby site")]
pub(crate) struct SiteOptions {
    /// Run this control plane as one of two sites, for disaster recovery: one is active, and the standby replicates it
    #[arg(long, env = "ARGOCD_PRINCIPAL_HA_ENABLED", action = ArgAction::Set, default_value = "false")]
    ha_enabled: bool,
    /// Role of this site at its first start; later `tiphys ha promote` and `tiphys ha demote` change it
    #[arg(long, env = "ARGOCD_PRINCIPAL_HA_PREFERRED_ROLE", value_name = "ROLE", default_value = "primary")]
    ha_preferred_role: PreferredRole,
    /// Address of the other site's port for agents, HOST:PORT; agents that lose this site try it
    #[arg(long, env = "ARGOCD_PRINCIPAL_HA_PEER_ADDRESS", value_name = "ADDRESS")]
    ha_peer_address: Option<String>,
    /// Fail over automatically when this share of the registered agents, in percent, and more than half have lost the other
    /// site for a minute; stop serving after the loss of the other site and of most agents; 0: never
    #[arg(long, env = "TIPHYS_PRINCIPAL_HA_AUTO_PROMOTE", value_name = "PERCENT", default_value_t = 0)]
    #[arg(value_parser = clap::value_parser!(u16).range(0..=100))]
    ha_auto_promote: u16,
}

/// The settings of a control plane that is one of two sites, for failover.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SiteSettings {
    /// The role that this site takes at its first start.
    pub preferred: Role,
    /// The address of the other site's port for agents. It can be `None` only at a site that prefers the active role. The other
    /// site can then copy this one, but not the other way round.
    pub other: Option<HostPort>,
    /// The percentage of agents that must have lost the other site for this standby to promote itself, or `None` if
    /// only an operator promotes it. More than half are needed in any case.
    pub auto_promote: Option<u16>,
}

impl SiteOptions {
    /// Checks the options for failover, and returns their settings, or `None` without `--ha-enabled`. `is_alone` is
    /// true if this principal is the only one of its control plane. `key` is the source of the JWT signing key, which both sites
    /// must share, or `None` if its own options have a mistake.
    pub(crate) fn check(
        self,
        key: Option<&TokenKey>,
        is_embedded: bool,
        is_alone: bool,
    ) -> Result<Option<SiteSettings>, Problems> {
        if !self.ha_enabled {
            return Ok(None);
        }
        let mut problems = Problems::default();
        let preferred = match self.ha_preferred_role {
            PreferredRole::Primary => Role::Active,
            PreferredRole::Replica => Role::Standby,
        };
        let address = self.ha_peer_address.filter(|address| !address.is_empty());
        let other = address.map(|address| address.parse::<HostPort>()).transpose();
        let other = other.map_err(|invalid| ("--ha-peer-address", invalid).into());
        let other = problems.ok_or_record(other).flatten();
        if other.is_none() && preferred == Role::Standby && problems.is_empty() {
            problems.add(
                "--ha-preferred-role replica needs the address of the site to copy",
                "give it with --ha-peer-address HOST:PORT",
            );
        }
        if key == Some(&TokenKey::Generated) {
            problems.add(
                "--ha-enabled is set, but the JWT signing key is generated, so the other site has a different one",
                "give both sites the same key, by --jwt-secret-name or --jwt-key",
            );
        }
        if self.ha_auto_promote > 0 && !is_alone {
            problems.add(
                "--ha-auto-promote needs a single principal, because several share the agents that have lost the other site",
                "leave out --ha-auto-promote or --peer-host",
            );
        }
        if is_embedded {
            problems.add(
                "--ha-enabled needs a control plane in a cluster, not --embedded",
                "leave out --ha-enabled, or run the principal with --kubeconfig",
            );
        }
        let auto_promote = Some(self.ha_auto_promote).filter(|share| *share > 0);
        problems.finish(|| Some(Some(SiteSettings { preferred, other, auto_promote })))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(address: &str) -> SiteOptions {
        SiteOptions {
            ha_enabled: true,
            ha_preferred_role: PreferredRole::Replica,
            ha_peer_address: Some(address.to_owned()),
            ha_auto_promote: 0,
        }
    }

    #[test]
    fn auto_promotion_with_replicas_is_refused() {
        let automatic = || SiteOptions { ha_auto_promote: 60, ..options("b:1") };
        assert_eq!(automatic().check(None, false, true).unwrap().unwrap().auto_promote, Some(60));
        let problems = automatic().check(None, false, false).unwrap_err();
        assert!(problems.0[0].message.starts_with("--ha-auto-promote needs a single principal"));
    }

    #[test]
    fn ha_needs_address_of_other_site() {
        let settings = options("[fd00::1]:8443").check(None, false, true).unwrap().unwrap();
        assert_eq!(settings.other, HostPort::new("fd00::1", 8443).ok());
        for address in ["", "b", "https://b:8443", ":8443", "b:port"] {
            assert!(options(address).check(None, false, true).is_err(), "{address}");
        }
        let primary = SiteOptions { ha_preferred_role: PreferredRole::Primary, ..options("") };
        assert_eq!(primary.check(None, false, true).unwrap().unwrap().other, None);
        assert_eq!(options("b:1").check(Some(&TokenKey::Generated), true, true).unwrap_err().0.len(), 2);
        let off = SiteOptions { ha_enabled: false, ..options("nonsense") };
        assert_eq!(off.check(None, true, true).unwrap(), None);
    }
}
