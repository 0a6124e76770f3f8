//! Forwards a request from the tunnel to the API server.

use http::header::{AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, COOKIE, HOST};
use http::{HeaderMap, Request, Response, StatusCode, Version, request};
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use tiphys_core::body::{self, Body};
use tiphys_model::api_request::{ApiRequest, ResourcePath, Target};
use tiphys_model::headers::{self, TIPHYS_PREFIX};
use tiphys_net::http::audit::AuditRecord;
use tiphys_net::http::coalesced_body::CoalescedBody;
use tiphys_net::http::proxy_answer::{ProxyAnswer, join_upgraded};
use tiphys_net::http::refusal::Refusal;
use tiphys_net::transport::tunnel::{StrictBody, upgrade};
use tokio_util::sync::CancellationToken;

use super::policy::{Condition, OPENED_BY, Verdict, describe, may_expose_secrets};
use super::{Proxy, bad_request, forbidden, impersonation};

/// The largest new object that the agent reads to check its owner and spec, in bytes. A larger one is refused. API servers have
/// the same limit.
const MAX_NEW_OBJECT: usize = 3 << 20;
/// The content types of patches that never create an object, unlike a server-side apply.
const PATCHES: [&str; 3] =
    ["application/json-patch+json", "application/merge-patch+json", "application/strategic-merge-patch+json"];

impl Proxy {
    /// Answers a request from the tunnel, and writes its audit record. An upgraded connection is closed when `scope` is cancelled.
    pub(crate) async fn serve(&self, request: Request<Incoming>, scope: CancellationToken) -> Response<Body> {
        self.metrics.proxy_requests.inc();
        let (mut parts, incoming) = request.into_parts();
        let is_upgrade = upgrade::unpack(&mut parts);
        let mut record = AuditRecord::forwarded(&parts);
        match self.answer_tunnel(&mut record, parts, incoming, is_upgrade, scope).await {
            Ok(answer) => answer.into_response(record),
            Err(refusal) => self.refuse(record, refusal).into_response(),
        }
    }

    /// Checks a request from the tunnel against the policy, and forwards it to the API server without the caller's credentials.
    ///
    /// `is_upgrade` tells whether the request asks for a WebSocket or SPDY connection. If the API server agrees, the answer has a
    /// future that joins both connections.
    async fn answer_tunnel(
        &self,
        record: &mut AuditRecord,
        mut parts: request::Parts,
        incoming: Incoming,
        is_upgrade: Result<bool, upgrade::Error>,
        scope: CancellationToken,
    ) -> Result<ProxyAnswer, Refusal> {
        let is_upgrade = is_upgrade.map_err(|error| bad_request(error.to_string()))?;
        let asked = ApiRequest::parse(&parts.method, parts.uri.path(), parts.uri.query())?;
        record.verb = asked.verb;
        // The policy cannot check the traffic of upgraded connections.
        if is_upgrade && self.config.read_only {
            let why = "the agent allows only reading (--proxy-read-only), so it upgrades no connections";
            return Err(Refusal::new(StatusCode::FORBIDDEN, "policy", why));
        }
        let condition = self.apply_policy(&asked)?;
        impersonation::apply(&mut parts.headers, self.config.impersonate, &self.config.policy.borrow())?;
        strip_credentials(&mut parts.headers);
        if asked.long_running || is_upgrade {
            record.log_start();
        }

        let on_client = parts.extensions.remove::<OnUpgrade>();
        parts.version = Version::HTTP_11;
        let body = if is_upgrade {
            parts.headers.remove(CONTENT_LENGTH);
            body::empty()
        } else {
            headers::strip_hop_by_hop(&mut parts.headers);
            body::boxed(StrictBody::from(incoming))
        };
        let mut answer = self.forward(&asked, condition, Request::from_parts(parts, body)).await?;

        let on_cluster = hyper::upgrade::on(&mut answer);
        let (mut head, body) = answer.into_parts();
        let switched = head.status == StatusCode::SWITCHING_PROTOCOLS;
        if is_upgrade {
            upgrade::pack_answer(&mut head);
        }
        headers::strip_hop_by_hop(&mut head.headers);
        Ok(match on_client {
            Some(on_client) if switched => ProxyAnswer {
                response: Response::from_parts(head, body::empty()),
                upgraded: Some(Box::pin(join_upgraded(on_client, on_cluster, scope))),
            },
            _ => Response::from_parts(head, body::boxed(CoalescedBody::new(body))).into(),
        })
    }

    /// Refuses a request that the policy forbids, and any port-forward into the runner's namespace. For other requests, returns
    /// the condition that still has to be checked, if any.
    pub(super) fn apply_policy(&self, asked: &ApiRequest) -> Result<Option<Condition>, Refusal> {
        if let Target::Resource(path) = &asked.target
            && path.subresource == "portforward"
            && self.runner_namespace.as_ref() == Some(&path.namespace)
        {
            let why = "ports in the namespace of the runner are not forwarded, because it would believe any user's name";
            return Err(forbidden(why.to_owned()));
        }
        if self.config.denies_secrets && may_expose_secrets(asked) {
            let why = "the agent refuses Secrets, and terminals and proxies that lead to them (--proxy-deny-secrets, which \
                       resourceProxy.role=read sets)";
            return Err(forbidden(why.to_owned()));
        }
        match self.config.policy.borrow().evaluate(asked, self.config.read_only) {
            Verdict::Allowed => Ok(None),
            Verdict::If(condition) => Ok(Some(condition)),
            Verdict::Refused(why) => Err(forbidden(why)),
        }
    }

    /// Refuses a write with the agent's own permissions that `--proxy-write-rules` does not name. `headers` must be those that
    /// the API server gets.
    fn apply_write_rules(&self, asked: &ApiRequest, headers: &HeaderMap) -> Result<(), Refusal> {
        let Some(rules) = &self.config.write_rules else { return Ok(()) };
        if asked.is_read_only() || rules.allows(asked) || impersonation::is_impersonated(headers) {
            return Ok(());
        }
        Err(forbidden(format!(
            "no rule allows {} (--proxy-write-rules, which resourceProxy.role=read takes from resourceProxy.rules)",
            describe(asked)
        )))
    }

    /// Forwards a request that the policy allows, provided that its `condition` holds: the object belongs to an Application, or
    /// the new object is made from one that does. A write to an Application's object is refused if it could also create that
    /// object, as a server-side apply can.
    pub(super) async fn forward(
        &self,
        asked: &ApiRequest,
        condition: Option<Condition>,
        request: Request<Body>,
    ) -> Result<Response<Body>, Refusal> {
        self.apply_write_rules(asked, request.headers())?;
        // Reads are sent during the check, to save time; their answer is returned only if the check succeeds.
        let is_short_read = asked.is_read_only() && !asked.long_running;
        match condition {
            None => self.send(request).await,
            Some(Condition::Managed(path)) if is_short_read => {
                let (check, answer) = tokio::join!(self.managed.check(&path), self.send(request));
                check.and(answer)
            }
            Some(Condition::Managed(path)) => {
                if may_create(asked, &path, request.headers()) {
                    let why = "this request would create the object if it were deleted meanwhile: use a merge patch";
                    return Err(forbidden(format!("{why}; {OPENED_BY}")));
                }
                self.managed.check(&path).await.map_err(|refusal| match refusal.code {
                    // The update would create an object that belongs to no application. argocd-agent answers the same.
                    StatusCode::NOT_FOUND if asked.verb == "update" => {
                        Refusal { code: StatusCode::FORBIDDEN, label: "policy", ..refusal }
                    }
                    _ => refusal,
                })?;
                self.send(request).await
            }
            Some(Condition::MadeFrom { path, templates }) => {
                let (mut parts, body) = request.into_parts();
                let new = body::read_limited(body, MAX_NEW_OBJECT).await;
                let new =
                    new.map_err(|error| bad_request(format!("the new object cannot be read: {error}")))?;
                let checked = self.managed.check_new(&path, templates, &new).await?;
                parts.headers.remove(CONTENT_LENGTH);
                self.send(Request::from_parts(parts, body::full(checked))).await
            }
        }
    }

    /// Counts a refusal in the metric, writes the request's audit record, and returns the refusal.
    pub(super) fn refuse(&self, record: AuditRecord, refusal: Refusal) -> Refusal {
        self.metrics.proxy_errors.inc();
        record.finish_refused(&refusal);
        refusal
    }

    /// Sends a request to the API server, and returns its response, also one with an error status. Only a failed connection
    /// becomes a refusal, with status 502 and the whole error chain.
    async fn send(&self, request: Request<Body>) -> Result<Response<Body>, Refusal> {
        self.config.api_server.send(request).await.map_err(|error| {
            let causes =
                std::iter::successors(Some(&*error as &dyn std::error::Error), |error| error.source());
            let causes: Vec<String> = causes.map(|cause| cause.to_string()).collect();
            let why = format!("the agent cannot reach its cluster's API server: {}", causes.join(": "));
            Refusal::new(StatusCode::BAD_GATEWAY, "api_server", why)
        })
    }
}

/// Removes the headers that an API server could accept as the caller's credentials, `Host`, and Tiphys' own headers.
fn strip_credentials(request_headers: &mut HeaderMap) {
    for name in [AUTHORIZATION, COOKIE, HOST] {
        request_headers.remove(name);
    }
    for prefix in [TIPHYS_PREFIX, "x-remote-"] {
        headers::strip_prefixed(request_headers, prefix);
    }
}

/// Returns true if the API server would create the object when it is missing, as for a server-side apply or the update of an RBAC
/// object. That matters, because the object can be deleted between the agent's check and the request. A dry run creates nothing.
fn may_create(asked: &ApiRequest, path: &ResourcePath, headers: &HeaderMap) -> bool {
    let kind = headers.get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok()).unwrap_or_default();
    let kind = kind.split(';').next().unwrap_or_default();
    match asked.verb {
        "patch" => !asked.dry_run && !PATCHES.contains(&kind),
        "update" => !asked.dry_run && path.group == "rbac.authorization.k8s.io",
        _ => false,
    }
}
