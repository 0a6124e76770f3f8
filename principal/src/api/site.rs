//! The role of a site that is one of two. A standby serves these requests, too.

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

use super::{Parts, Refused};

/// The only part of the principal that these handlers use.
#[derive(Clone)]
pub(crate) struct SiteParts {
    pub(crate) client: kube::Client,
    pub(crate) namespace: String,
    /// Other principals lack the permission to read the role.
    pub(crate) is_one_of_two: bool,
}

impl FromRef<Parts> for SiteParts {
    fn from_ref(Parts { principal, client, .. }: &Parts) -> Self {
        Self {
            client: client.clone(),
            namespace: principal.namespace.clone(),
            is_one_of_two: principal.site.is_some(),
        }
    }
}

impl SiteParts {
    fn maps(&self) -> Api<ConfigMap> {
        Api::namespaced(self.client.clone(), &self.namespace)
    }

    async fn read(&self) -> Result<SiteState, Refused> {
        let state = if self.is_one_of_two { site_requests::read(&self.maps()).await? } else { None };
        state.ok_or_else(|| Refused(StatusCode::NOT_FOUND, site_requests::no_site(&self.namespace).message))
    }
}

/// A check has failed. Its remedy is for the command line, which has its own checks.
impl From<Problem> for Refused {
    fn from(problem: Problem) -> Self {
        Self(StatusCode::CONFLICT, problem.message)
    }
}

pub(super) async fn show(State(site): State<SiteParts>) -> Result<Json<SiteState>, Refused> {
    site.read().await.map(Json)
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Options {
    #[serde(default)]
    force: bool,
}

type Parameters = Result<Query<Options>, QueryRejection>;
type Answering = BoxFuture<'static, Result<Json<Record>, Refused>>;

pub(super) fn order(
    order: SiteRequest,
) -> impl Fn(State<SiteParts>, Extension<User>, Parameters) -> Answering + Clone + Send + Sync {
    move |State(site), Extension(User(user)), options| {
        Box::pin(async move {
            let Query(Options { force }) = options?;
            let mut state = site.read().await?;
            match (order, state.record.role, force) {
                (SiteRequest::Promote, Role::Standby, false) => {
                    site_requests::until_in_sync(&mut state, || site.read(), || ()).await?;
                }
                (SiteRequest::Demote, Role::Active, false) => {
                    site_requests::check_successor(&state.status, clock::now())?
                }
                (SiteRequest::Resync, ..) => site_requests::check_resync(&state.record)?,
                (SiteRequest::Promote | SiteRequest::Demote, ..) => {}
            }
            Ok(Json(order.write(&site.maps(), &state.status, &user).await?))
        })
    }
}
