//! The description of one request of the operator API. A request that has no row is refused.

use axum::handler::Handler;
use axum::middleware::{from_fn, from_fn_with_state};
use axum::routing::{MethodFilter, MethodRouter, on};
use http::Method;
use schemars::JsonSchema;
use tiphys_net::http::audit;

use super::Parts;
use super::access::{Permission, require_permission};
use super::content::{Content, SchemaFn, Typed};

/// One request of the operator API, with its permission, its description and its handler, which uses the state `S`.
pub(crate) struct Row<S = Parts> {
    /// The route of the request. If it has the placeholder `{agent}`, the permission on `URL/agents/NAME` suffices for that
    /// agent. If it has `{approver}`, the permission on `URL/NAME` suffices. For a route about one rollout, the permission on
    /// `/tiphys/rollouts/named/NAME/COMMAND` suffices.
    pub(crate) path: &'static str,
    pub(crate) method: Method,
    /// The verb that RBAC has to allow users on the non-resource URL `url`.
    pub(crate) verb: &'static str,
    pub(crate) url: &'static str,
    /// True if the permission is on `URL/COMMAND/AGENT`. The handler then gets the user, and checks the permission itself.
    pub(crate) is_by_command: bool,
    /// The summary of the request in the OpenAPI document.
    pub(crate) about: &'static str,
    /// The query parameters, for the OpenAPI document.
    pub(crate) takes: &'static [Parameter],
    /// The type of the response body, for the OpenAPI document.
    pub(crate) gives: Option<Content>,
    /// The type of the request body, for the OpenAPI document, or `None` if that describes no body.
    pub(crate) reads: Option<Content>,
    /// True if only the port of the web page serves the request. Other ports answer 404.
    pub(crate) is_web_only: bool,
    /// True if a user without the permission gets the part about the agents that they may see.
    pub(crate) is_for_own_agents: bool,
    /// True if the request goes into the audit log although it is a GET. Other methods always do.
    pub(crate) is_recorded: bool,
    /// True if even clients on the same host need a login.
    pub(crate) needs_user: bool,
    pub(crate) handler: MethodRouter<S>,
}

/// The name, the schema and the description of a query parameter.
pub(crate) type Parameter = (&'static str, SchemaFn, &'static str);

pub(crate) const TEXT: SchemaFn = String::json_schema;
pub(crate) const NUMBER: SchemaFn = u64::json_schema;
pub(crate) const FLAG: SchemaFn = bool::json_schema;

pub(crate) type HttpMethod = (Method, MethodFilter);

pub(crate) const GET: HttpMethod = (Method::GET, MethodFilter::GET);
pub(crate) const POST: HttpMethod = (Method::POST, MethodFilter::POST);
pub(crate) const DELETE: HttpMethod = (Method::DELETE, MethodFilter::DELETE);

pub(crate) const SELECTOR: Parameter =
    ("selector", TEXT, "Select agents by the labels of their cluster Secrets, such as env=prod");

impl<S: Clone + Send + Sync + 'static> Row<S> {
    /// Returns a row without parameters, whose response type follows from the return type of `handler`.
    pub(crate) fn new<T: 'static, E, H: Handler<T, S> + Typed<E>>(
        (method, filter): HttpMethod,
        path: &'static str,
        (verb, url): (&'static str, &'static str),
        about: &'static str,
        handler: H,
    ) -> Self {
        Self {
            path,
            method,
            verb,
            url,
            is_by_command: false,
            about,
            takes: &[],
            gives: H::CONTENT,
            reads: None,
            is_web_only: false,
            is_for_own_agents: false,
            is_recorded: false,
            needs_user: false,
            handler: on(filter, handler),
        }
    }

    /// Returns the row of a GET request, for users who may `get` the non-resource URL `url`.
    pub(crate) fn get<T: 'static, E>(
        path: &'static str,
        url: &'static str,
        about: &'static str,
        handler: impl Handler<T, S> + Typed<E>,
    ) -> Self {
        Self::new(GET, path, ("get", url), about, handler)
    }

    /// Returns the row of a POST request, for users who may `post` to the non-resource URL `url`.
    pub(crate) fn post<T: 'static, E>(
        path: &'static str,
        url: &'static str,
        about: &'static str,
        handler: impl Handler<T, S> + Typed<E>,
    ) -> Self {
        Self::new(POST, path, ("post", url), about, handler)
    }

    /// Returns the row's handler behind the check of its permission and, if the request is audited, behind the audit log.
    pub(crate) fn guarded(self) -> MethodRouter<S> {
        let permission = Permission {
            verb: self.verb,
            url: self.url,
            route: self.path,
            needs_user: self.needs_user,
            is_by_command: self.is_by_command,
            is_web_only: self.is_web_only,
            is_for_own_agents: self.is_for_own_agents,
        };
        let checked = self.handler.route_layer(from_fn_with_state(permission, require_permission));
        let is_audited = self.is_recorded || self.method != Method::GET;
        if is_audited { checked.route_layer(from_fn(audit::log)) } else { checked }
    }

    pub(crate) fn takes(self, takes: &'static [Parameter]) -> Self {
        Self { takes, ..self }
    }

    pub(crate) fn reads(self, schema: SchemaFn) -> Self {
        Self { reads: Some(Content::Json(schema)), ..self }
    }

    /// Lets the handler answer users who may see only some agents. It has to ask `Credentials::own_agents`.
    pub(crate) fn for_own_agents(self) -> Self {
        Self { is_for_own_agents: true, ..self }
    }

    /// Makes the request go into the audit log although it is a GET.
    pub(crate) fn recorded(self) -> Self {
        Self { is_recorded: true, ..self }
    }

    /// Makes the request need a login even from clients on the same host, so that its author is known.
    pub(crate) fn needs_user(self) -> Self {
        Self { needs_user: true, ..self }
    }

    /// Sets the schema of the JSON response, for a handler whose return type does not tell it.
    pub(crate) fn gives(self, schema: SchemaFn) -> Self {
        Self { gives: Some(Content::Json(schema)), ..self }
    }

    pub(crate) fn gives_media(self, media_type: &'static str) -> Self {
        Self { gives: Some(Content::Media(media_type)), ..self }
    }
}
