//! The permissions that cover only the agent, the approver or the rollout that a request names.

use tiphys_model::agent::is_dns_label;
use tiphys_rules::sync::rollout_mark::is_rollout_name;

/// The start of each route that is about one rollout.
const ROLLOUT_ROUTE: &str = "/api/rollouts/{name}";
/// The start of the URLs of the permissions for all rollouts. The command follows it.
const ALL_ROLLOUTS: &str = "/tiphys/rollouts/";
/// The start of the URLs of the permissions for one rollout. Its name and the command follow it. The name must not come after the
/// command, because `/tiphys/rollouts/vote/*`, which allows only the votes of approvers, would then allow overrides too.
const ONE_ROLLOUT: &str = "/tiphys/rollouts/named/";

/// Returns the non-resource URLs on which a permission suffices in the place of one on `url`, for a request with this `path`.
/// `route` is that path with its placeholders. A name that is not valid gets no URL.
pub(super) fn narrower_urls(url: &str, route: &str, path: &str) -> Vec<String> {
    let name_at = |placeholder: &str, is_valid: fn(&str) -> bool| {
        let segment = route.split('/').position(|part| part == placeholder)?;
        path.split('/').nth(segment).filter(|name| is_valid(name))
    };
    let approver = name_at("{approver}", is_dns_label);

    let mut urls = Vec::new();
    urls.extend(name_at("{agent}", is_dns_label).map(|agent| format!("{url}/agents/{agent}")));
    urls.extend(approver.map(|approver| format!("{url}/{approver}")));
    if route.starts_with(ROLLOUT_ROUTE)
        && let Some(rollout) = name_at("{name}", is_rollout_name)
        && let Some(command) = rollout_command(url, route)
    {
        let own = format!("{ONE_ROLLOUT}{rollout}/{command}");
        urls.extend(approver.map(|approver| format!("{own}/{approver}")));
        urls.push(own);
    }
    urls
}

/// Returns the word by which a permission for one rollout names a request. Reading the status has no URL for all rollouts,
/// because it belongs to the permission to see the fleet.
fn rollout_command<'a>(url: &'a str, route: &str) -> Option<&'a str> {
    if route == ROLLOUT_ROUTE { Some("status") } else { url.strip_prefix(ALL_ROLLOUTS) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn named_agent_approver_or_rollout_narrows_the_url() {
        let fleet = "/tiphys/fleet";
        let vote = "/tiphys/rollouts/vote";
        let cases: &[(&str, &str, &str, &[&str])] = &[
            (fleet, "/api/fleet", "/api/fleet", &[]),
            (fleet, "/api/agents/{agent}", "/api/agents/eu-1", &["/tiphys/fleet/agents/eu-1"]),
            (
                fleet,
                "/api/agents/{agent}/services/{name}",
                "/api/agents/eu-1/services/shop",
                &["/tiphys/fleet/agents/eu-1"],
            ),
            (fleet, "/api/rollouts", "/api/rollouts", &[]),
            (fleet, ROLLOUT_ROUTE, "/api/rollouts/shop.eu", &["/tiphys/rollouts/named/shop.eu/status"]),
            (
                "/tiphys/rollouts/wait",
                "/api/rollouts/{name}/refresh",
                "/api/rollouts/shop/refresh",
                &["/tiphys/rollouts/named/shop/wait"],
            ),
            (
                vote,
                "/api/rollouts/{name}/vote",
                "/api/rollouts/shop/vote",
                &["/tiphys/rollouts/named/shop/vote"],
            ),
            (
                vote,
                "/api/rollouts/{name}/vote/{approver}",
                "/api/rollouts/shop/vote/qa",
                &[
                    "/tiphys/rollouts/vote/qa",
                    "/tiphys/rollouts/named/shop/vote/qa",
                    "/tiphys/rollouts/named/shop/vote",
                ],
            ),
        ];
        for (url, route, path, expected) in cases {
            assert_eq!(narrower_urls(url, route, path), *expected, "{path}");
        }
    }

    #[test]
    fn invalid_name_of_a_rollout_gets_no_url() {
        for name in ["", "..", "*", "Shop", "shop%2Fvote"] {
            let path = format!("/api/rollouts/{name}/release");
            let urls = narrower_urls("/tiphys/rollouts/release", "/api/rollouts/{name}/release", &path);
            assert!(urls.is_empty(), "{urls:?}");
        }
    }
}
