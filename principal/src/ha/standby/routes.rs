//! Shows and changes the role, active or standby, of a control plane that is one of two sites. A standby serves these
//! requests, too.

use axum::Json;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Extension, FromRef, Query, State};
use futures::future::BoxFuture;
use http::StatusCode;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use serde::Deserialize;
use tiphys_admin::site_record::{Record, Role};
use tiphys_admin::site_requests::{self, SiteRequest, SiteState};
use tiphys_core::process::clock;
use tiphys_core::process::options::Problem;
use tiphys_net::http::audit::User;

use crate::endpoint::row::{FLAG, Parameter, Row};
use crate::endpoint::{FLEET, Parts, Refused};

/// The state that the handlers for the site use. Unlike [`Parts`], a standby has it too.
#[derive(Clone)]
pub(crate) struct SiteParts {
    pub(crate) client: kube::Client,
    pub(crate) namespace: String,
    /// True if the principal is set up with two sites. Otherwise it lacks the permission to read the role, and does not try.
    pub(crate) is_one_of_two: bool,
}

impl FromRef<Parts> for SiteParts {
    fn from_ref(Parts { principal, client, .. }: &Parts) -> Self {
        Self {
            client: client.clone(),
            namespace: principal.namespace.clone(),
            is_one_of_two: principal.has_site,
        }
    }
}

impl SiteParts {
    fn maps(&self) -> Api<ConfigMap> {
        Api::namespaced(self.client.clone(), &self.namespace)
    }

    /// Reads the role and status of this site. Fails with 404 if it is not one of two.
    async fn read(&self) -> Result<SiteState, Refused> {
        let state = if self.is_one_of_two { site_requests::read(&self.maps()).await? } else { None };
        state.ok_or_else(|| Refused(StatusCode::NOT_FOUND, site_requests::no_site(&self.namespace).message))
    }
}

/// A failed check becomes 409. The problem's remedy is left out, because it is written for the CLI, which makes its own checks.
impl From<Problem> for Refused {
    fn from(problem: Problem) -> Self {
        Self(StatusCode::CONFLICT, problem.message)
    }
}

async fn show(State(site): State<SiteParts>) -> Result<Json<SiteState>, Refused> {
    site.read().await.map(Json)
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Options {
    #[serde(default)]
    force: bool,
}

const FORCE: Parameter = ("force", FLAG, "Skip the checks of the other site");

type Parameters = Result<Query<Options>, QueryRejection>;
type Answering = BoxFuture<'static, Result<Json<Record>, Refused>>;

/// Returns the handler that promotes, demotes or resyncs this site.
///
/// Unless the request has `force`, a promotion first waits until this standby is in sync, and a demotion first checks that the
/// other site can take over. The check before a resync applies even with `force`.
fn order(
    order: SiteRequest,
) -> impl Fn(State<SiteParts>, Extension<User>, Parameters) -> Answering + Clone + Send + Sync {
    move |State(site), Extension(User(user)), options| {
        Box::pin(async move {
            let Query(Options { force }) = options?;
            let mut state = site.read().await?;
            match order {
                SiteRequest::Promote if state.record.role == Role::Standby && !force => {
                    site_requests::until_in_sync(&mut state, || site.read(), || ()).await?;
                }
                SiteRequest::Demote if state.record.role == Role::Active && !force => {
                    site_requests::check_successor(&state.status, clock::now())?;
                }
                SiteRequest::Resync => site_requests::check_resync(&state.record)?,
                SiteRequest::Promote | SiteRequest::Demote => {}
            }
            Ok(Json(order.write(&site.maps(), &state.status, &user).await?))
        })
    }
}

/// Returns the rows about the role of this site, which a standby serves too. A change of the role decides which resources all
/// clusters get, so a port-forward without a login does not suffice for it.
pub(crate) fn rows<S: Clone + Send + Sync + 'static>() -> [Row<S>; 4]
where
    SiteParts: FromRef<S>,
{
    let post = |path, url, about, request| Row::post(path, url, about, order(request)).needs_user();
    [
        Row::get("/api/site", FLEET, "The role of this site, and its view of the other one", show),
        post(
            "/api/site/promote",
            "/tiphys/site/promote",
            "Make this site the active one; waits up to a minute for the other site",
            SiteRequest::Promote,
        )
        .takes(&[FORCE]),
        post("/api/site/demote", "/tiphys/site/demote", "Become the standby", SiteRequest::Demote)
            .takes(&[FORCE]),
        post(
            "/api/site/resync",
            "/tiphys/site/resync",
            "Replicate the active site from scratch",
            SiteRequest::Resync,
        ),
    ]
}
