//! The parts from which features build their requests of the operator API: the row that describes a request, the check
//! of its permission, and the state and the errors of its handler.

pub(crate) mod access;
pub(crate) mod content;
pub(crate) mod row;

use std::sync::Arc;

use axum::Json;
use axum::extract::rejection::{PathRejection, QueryRejection};
use axum::extract::{FromRef, FromRequestParts};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http::StatusCode;
use http::header::CONTENT_TYPE;
use k8s_openapi::NamespaceResourceScope;
use kube::{Api, Resource};
use serde::Serialize;
use tiphys_core::body;
use tiphys_core::process::tasks;
use tiphys_kube::client::api_message;
use tokio::sync::mpsc;

use crate::component::{Component, Components};
use crate::fleet::sessions::other_principals::NoAnswer;
use crate::servers::Principal;

/// The non-resource URL on which RBAC grants the permission to see the fleet. The API's own paths cannot be used for that,
/// because Kubernetes lets every user get the paths below `/api`.
pub(crate) const FLEET: &str = "/tiphys/fleet";

/// The state that the handlers of the operator API share: the running principal, its components and its Kubernetes client.
#[derive(Clone)]
pub(crate) struct Parts {
    pub(crate) principal: Arc<Principal>,
    pub(crate) components: Components,
    /// A client with the principal's own permissions. A handler must reveal only as much as its row's permission allows.
    pub(crate) client: kube::Client,
}

impl Parts {
    /// Returns the component of type `T`, or fails with 404 if it is turned off.
    pub(crate) fn component<T: Component>(&self) -> Result<Arc<T>, Refused> {
        let turned_off =
            || Refused(StatusCode::NOT_FOUND, "this feature is turned off at the principal".to_owned());
        self.components.get().ok_or_else(turned_off)
    }

    /// Returns a client for one kind of resource in the principal's namespace.
    pub(crate) fn api<K: Resource<DynamicType = (), Scope = NamespaceResourceScope>>(&self) -> Api<K> {
        Api::namespaced(self.client.clone(), &self.principal.namespace)
    }
}

/// An error response: its HTTP status, and a message for people.
pub(crate) struct Refused(pub(crate) StatusCode, pub(crate) String);

/// The JSON body of an error response.
#[derive(Serialize)]
struct ErrorBody {
    message: String,
    /// This is always `error`.
    status: &'static str,
}

impl IntoResponse for Refused {
    fn into_response(self) -> Response {
        let Self(code, message) = self;
        (code, Json(ErrorBody { message, status: "error" })).into_response()
    }
}

/// An error of the control plane's API server becomes 503, because the principal's request has failed, and not the client's.
impl From<kube::Error> for Refused {
    fn from(error: kube::Error) -> Self {
        Self(StatusCode::SERVICE_UNAVAILABLE, format!("the control plane: {}", api_message(&error)))
    }
}

impl From<NoAnswer> for Refused {
    fn from(error: NoAnswer) -> Self {
        Self(StatusCode::SERVICE_UNAVAILABLE, error.to_string())
    }
}

impl From<QueryRejection> for Refused {
    fn from(rejection: QueryRejection) -> Self {
        Self(StatusCode::BAD_REQUEST, rejection.body_text())
    }
}

impl From<PathRejection> for Refused {
    fn from(rejection: PathRejection) -> Self {
        Self(StatusCode::BAD_REQUEST, rejection.body_text())
    }
}

impl From<access::Refused> for Refused {
    fn from(refused: access::Refused) -> Self {
        Self(refused.status(), refused.to_string())
    }
}

/// Returns a streaming response. `write` runs in a task of its own, and sends the body piece by piece until it returns or the
/// principal stops.
pub(crate) fn streamed<F: Future<Output = ()> + Send + 'static>(
    parts: &Parts,
    content_type: &'static str,
    write: impl FnOnce(mpsc::Sender<Bytes>) -> F,
) -> Response {
    let (sender, pieces) = mpsc::channel(1);
    tasks::spawn(parts.principal.stop.clone().run_until_cancelled_owned(write(sender)));
    ([(CONTENT_TYPE, content_type)], axum::body::Body::new(body::from_channel(pieces))).into_response()
}

impl FromRef<Parts> for Arc<Principal> {
    fn from_ref(parts: &Parts) -> Self {
        Self::clone(&parts.principal)
    }
}

/// An axum extractor that gives a handler a component of the principal, or answers 404 if that component is turned off.
pub(crate) struct Running<T>(pub(crate) Arc<T>);

impl<T: Component> FromRequestParts<Parts> for Running<T> {
    type Rejection = Refused;

    async fn from_request_parts(_: &mut http::request::Parts, parts: &Parts) -> Result<Self, Refused> {
        parts.component().map(Self)
    }
}
