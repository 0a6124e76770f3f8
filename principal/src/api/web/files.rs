//! Serves the files of the web page, which are embedded in the binary. Browsers load them as they are, without a build step.

use axum::Router;
use axum::routing::{MethodRouter, get};
use http::header::CONTENT_TYPE;

/// Embeds the named files of the directory `page`, as a list of their names and contents.
macro_rules! embedded {
    ($($name:literal)*) => { &[$(($name, include_str!(concat!("page/", $name)))),*] };
}

const SCRIPTS: &[(&str, &str)] = embedded! {
    "address.js" "agent.js" "api.js" "applications.js" "charts.js" "cluster.js" "clusters.js" "control-plane.js" "dom.js"
    "format.js" "labels.js" "login.js" "main.js" "pauses.js" "problems.js" "rollout-diff.js" "rollouts.js" "runs.js"
    "timeline.js" "topology.js" "widgets.js"
};

pub(super) fn router() -> Router {
    let mut router = Router::new()
        .route("/", file("text/html; charset=utf-8", include_str!("page/index.html")))
        .route("/page.css", file("text/css; charset=utf-8", include_str!("page/page.css")));
    for (name, content) in SCRIPTS {
        router = router.route(&format!("/{name}"), file("text/javascript; charset=utf-8", content));
    }
    router
}

fn file(kind: &'static str, content: &'static str) -> MethodRouter {
    get(([(CONTENT_TYPE, kind)], content))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_imported_script_is_served() {
        for (name, content) in SCRIPTS {
            let imports =
                content.lines().filter_map(|line| line.split_once(" from \"./")?.1.strip_suffix("\";"));
            for import in imports {
                assert!(SCRIPTS.iter().any(|(served, _)| *served == import), "{name} imports {import}");
            }
            assert!(!content.contains("innerHTML"), "{name} may turn data into markup");
        }
    }
}
