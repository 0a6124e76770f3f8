//! Events that principal and agent exchange.

use std::collections::BTreeMap;
use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::Kind;
use super::object::Object;
use super::redis::{RedisRequest, RedisResponse};
use super::stream_requests::{LogRequest, TerminalRequest};

/// One message between principal and agent, with its CloudEvents attributes.
#[derive(Clone, Debug, PartialEq)]
pub struct Event {
    /// The sender's name for itself, such as `agent://agent-managed`. It is not authenticated, so it must never be used
    /// as an identity.
    pub source: String,
    pub target: Target,
    pub kind: EventKind,
    /// The ID of this event. Its acknowledgement has the same ID.
    pub id: EventId,
    /// The ID of the resource that the event is about. An argocd-agent keeps one event per resource in flight.
    pub resource_id: String,
    /// The `namespace/name` of the object, if the event is about one.
    pub subject: Option<String>,
    pub sent_at: Option<Timestamp>,
    /// The UUID of the control plane. Principals set it on events about Applications, and it is `None` on those about other
    /// kinds and on an agent's updates.
    pub principal_uid: Option<String>,
    /// The CloudEvents extensions that have no field of their own, such as the reason of a refusal and the trace context.
    pub extensions: BTreeMap<String, String>,
    pub payload: Payload,
    /// How many acknowledgements the receiver had got from the sender when this event arrived. The receiver fills this
    /// in; it is not sent. It tells whether a status arrived before or after the acknowledgement of a request.
    pub acks_before: u64,
}

/// The name of the extension in which an acknowledgement gives the reason of a refusal. It is only sent to peers that
/// support it.
pub const REFUSED: &str = "refused";

/// Returns the name of the extension in which a principal sends the resource version of the newest change to `kind` that
/// it has seen. Kinds other than Applications use a second name, because earlier agents do not look at the kind.
pub const fn newest_change(kind: Kind) -> &'static str {
    match kind {
        Kind::Application => "tiphysnewest",
        _ => "tiphysnewestofkind",
    }
}

impl Event {
    /// Creates an event whose ID and resource ID are a new UUID, instead of being made from a resource. Despite the name, it
    /// is also used for responses and reports.
    pub fn request(target: Target, kind: EventKind, payload: Payload) -> Self {
        let id = random_uuid();
        Self {
            source: String::new(),
            target,
            kind,
            id: EventId(id.clone()),
            resource_id: id,
            subject: None,
            sent_at: None,
            principal_uid: None,
            extensions: BTreeMap::new(),
            payload,
            acks_before: 0,
        }
    }

    /// Creates the acknowledgement of this event. It repeats the event's IDs, time and extensions, and has no payload.
    pub fn ack(&self) -> Self {
        Self {
            source: String::new(),
            target: Target::EventProcessed,
            kind: EventKind::Processed,
            id: self.id.clone(),
            resource_id: self.resource_id.clone(),
            subject: None,
            sent_at: self.sent_at,
            principal_uid: self.principal_uid.clone(),
            extensions: self.extensions.clone(),
            payload: Payload::Empty,
            acks_before: 0,
        }
    }

    pub fn is_ack(&self) -> bool {
        self.target == Target::EventProcessed
    }
}

/// Returns a random UUID. It must not be used as a secret: the generator can be seeded to repeat a simulation.
pub fn random_uuid() -> String {
    uuid::Builder::from_random_bytes(fastrand::u128(..).to_be_bytes()).into_uuid().to_string()
}

/// The ID of an event: `NAME_UID_RESOURCEVERSION` if it is made from a resource, and otherwise a UUID.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EventId(pub String);

impl fmt::Display for EventId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Declares an enum of names that are sent on the wire, with its conversions from and to text. One further variant keeps
/// any name that this version does not know.
macro_rules! wire_names {
    ($(#[$doc:meta])* $name:ident, $unknown:ident: $other:literal, { $($(#[$vdoc:meta])* $variant:ident = $text:literal,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum $name {
            $($(#[$vdoc])* $variant,)*
            #[doc = $other]
            $unknown(String),
        }

        impl $name {
            /// Returns the name on the wire.
            pub fn as_str(&self) -> &str {
                match self {
                    Self::$unknown(text) => text,
                    known => known.as_known().unwrap_or_default(),
                }
            }

            /// Returns the name on the wire, or `None` if this version does not know it.
            pub fn as_known(&self) -> Option<&'static str> {
                match self {
                    $(Self::$variant => Some($text),)*
                    Self::$unknown(_) => None,
                }
            }
        }

        impl From<&str> for $name {
            fn from(text: &str) -> Self {
                match text {
                    $($text => Self::$variant,)*
                    other => Self::$unknown(other.to_owned()),
                }
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(self.as_str())
            }
        }
    };
}

wire_names! {
    /// The subject matter of an event, which is sent as its `dataschema` attribute.
    Target, Unknown: "A target that this version does not know.", {
        Application = "application",
        AppProject = "appproject",
        ApplicationSet = "applicationset",
        /// A Secret with a repository or with credentials for repositories.
        Repository = "repository",
        GpgKey = "gpgkey",
        /// A ConfigMap with fleet-wide key/value entries for the edge catalog, or with another cluster's exported services.
        /// It is only sent between peers with the feature `keys`.
        FleetKeys = "fleetKeys",
        /// Argo CD's ConfigMap with SSH host keys. It is only sent between peers with the feature `git-trust`.
        KnownHosts = "knownHosts",
        /// Argo CD's ConfigMap with the CAs of Git servers. It is only sent between peers with the feature `git-trust`.
        TlsCerts = "tlsCerts",
        /// The application controller's part of `argocd-cm`. It is only sent between peers with the feature `settings`.
        Settings = "settings",
        /// The versions on the agent's cluster, and the entries of its ConfigMap `tiphys-cluster-facts`. They are
        /// only sent between peers with the feature `cluster-facts`.
        ClusterFacts = "clusterFacts",
        /// The namespaces to which the agent's cluster Secret limits Argo CD. They are only sent between peers with the feature
        /// `asks-for-settings`.
        ClusterRestrictions = "clusterRestrictions",
        /// Whether an agent is a [candidate](crate::candidate), a request to such an agent, or its answer. These are only sent
        /// between peers with the feature `candidate`.
        Candidate = "candidate",
        /// A request to the cluster's API server, or the response to it.
        Resource = "resource",
        /// A step of a resync, which compares the resources on both sides.
        ResourceResync = "resourceResync",
        /// A command for the cluster's Redis, or the response to it.
        Redis = "redis",
        /// The numbers of Applications, kinds and resources on the agent's cluster. The agent's `cluster-health` reports have
        /// this target, too.
        ClusterCacheInfo = "clusterCacheInfoUpdate",
        ContainerLog = "containerlog",
        Terminal = "terminal",
        Heartbeat = "heartbeat",
        /// The pauses that apply to an agent, or its confirmation of them.
        FleetControl = "fleetControl",
        /// The services and key/value entries that a cluster's catalog offers to other clusters.
        Exports = "exports",
        /// How often a cluster's catalog has looked up other clusters. It is only sent between peers with the feature `uses`.
        Uses = "uses",
        /// How many messages an agent has delivered to each other cluster. It is only sent between peers with the feature
        /// `messages`.
        Messages = "messages",
        /// The acknowledgement of another event.
        EventProcessed = "eventProcessed",
    }
}

impl Target {
    /// Returns the name for a metric label. All unknown names become `unknown`, because a peer could otherwise create
    /// any number of time series.
    pub fn label(&self) -> &'static str {
        self.as_known().unwrap_or("unknown")
    }
}

wire_names! {
    /// The type of an event, which is its `type` attribute without the prefix.
    EventKind, Verb: "A type without the prefix: the HTTP method of a resource request.", {
        /// A heartbeat that an agent sends to keep proxies from closing an idle connection. It is not repeated if its
        /// acknowledgement is missing, and Tiphys neither sends nor expects a `pong`.
        Ping = "ping",
        Pong = "pong",
        Create = "create",
        Delete = "delete",
        /// The owner of a resource sends its new state. In the other direction, from a principal to an autonomous agent, it
        /// only carries a user's requests and approvals for an Application, such as a refresh.
        SpecUpdate = "spec-update",
        /// A managed agent reports the present state of its copy of an Application. With the target `clusterFacts`, an agent
        /// reports its cluster's Kubernetes version and facts instead.
        StatusUpdate = "status-update",
        /// Asks an agent to start an operation on an Application, such as a sync. If the Application in the event has no
        /// operation, the event withdraws the request that it names.
        SetOperation = "set-operation",
        /// Asks an agent to stop the running operation of an Application.
        TerminateOperation = "terminate-operation",
        /// Tells an agent all pauses that are in force for it.
        ControlSet = "control-set",
        /// The agent confirms that it knows its pauses.
        ControlAck = "control-ack",
        /// Reports all services and key/value entries that the catalog of the agent's cluster offers to other clusters.
        ExportsSet = "exports-set",
        /// Reports how often the agent's cluster has looked up each other cluster, or has sent it a message.
        UsesSet = "uses-set",
        /// Acknowledges another event.
        Processed = "processed",
        /// A request to a candidate. Requests to a cluster's API server have the HTTP method as their type, as `Verb`.
        Get = "get",
        /// Answers a request to the cluster's API server, or to a candidate.
        Response = "response",
        RedisRequest = "redis-request",
        RedisResponse = "redis-response",
        /// Asks the peer for the names of all its resources, unless their checksum equals the one in this event.
        RequestSyncedResourceList = "request-synced-resource-list",
        /// Names one resource, in answer to `request-synced-resource-list`.
        ResponseSyncedResource = "response-synced-resource",
        /// Asks the owner of a resource to send it again if its checksum differs, or to report it as deleted.
        RequestUpdate = "request-update",
        /// Asks the peer to send a `request-update` for each of its resources.
        RequestResourceResync = "request-resource-resync",
        /// Reports the checksums of the sender's copies of the receiver's resources. It is only sent between Tiphys peers.
        ResyncReport = "resync-report",
        /// Asks for the parts that make up some checksums of a `resync-report`, to narrow a difference down.
        ResyncQuery = "resync-query",
        ClusterCacheInfoUpdate = "cluster-cache-info-update",
        /// Reports that the agent cannot use its API server or, on a machine without Kubernetes, cannot run commands, or that
        /// it can again. It is only sent between Tiphys peers.
        ClusterHealth = "cluster-health",
        TerminalRequest = "terminal-request",
        /// A managed agent reports that it has failed to apply an Application. The principal shows that as a condition of the
        /// original.
        Error = "error",
    }
}

/// The data of an event. Its target and kind decide which variant it is.
#[derive(Clone, Debug, PartialEq)]
pub enum Payload {
    /// The event has no data and no content type.
    Empty,
    Object(Box<Object>),
    SyncedResourceList(SyncedResourceList),
    SyncedResource(SyncedResource),
    RequestUpdate(RequestUpdate),
    Failure(Failure),
    ResourceRequest(ResourceRequest),
    ResourceResponse(ResourceResponse),
    RedisRequest(RedisRequest),
    RedisResponse(RedisResponse),
    LogRequest(LogRequest),
    TerminalRequest(TerminalRequest),
    /// The data is a JSON document for which no other variant exists.
    Document(Value),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncedResourceList {
    /// The SHA-256 over the sender's whole set of resources. It is empty if the set is empty.
    #[serde(default)]
    pub checksum: Checksum,
}

/// Names one resource in the answer to a `request-synced-resource-list`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncedResource {
    pub name: String,
    /// The namespace that the resource has at the sender.
    pub namespace: String,
    pub uid: String,
    /// The kind of the resource, as [`Kind::as_str`](super::resource::Kind::as_str) writes it.
    pub kind: String,
}

/// The content of a `request-update`: it identifies a resource, and gives the checksum of the sender's copy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestUpdate {
    pub name: String,
    /// The namespace that the resource has at the sender.
    pub namespace: String,
    /// The source UID of the sender's copy. It is empty if the sender does not have the resource.
    pub uid: String,
    /// The kind of the resource, as [`Kind::as_str`](super::resource::Kind::as_str) writes it.
    pub kind: String,
    /// The SHA-256 of the copy's content. It is empty, and omitted in JSON, if the sender does not have the resource.
    #[serde(default, skip_serializing_if = "Checksum::is_empty")]
    pub checksum: Checksum,
}

/// A managed agent's report that it has failed to apply a change to an Application. Failures for other kinds are only logged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Failure {
    pub resource_name: String,
    pub resource_namespace: String,
    /// The explanation that is shown to users.
    pub message: String,
}

/// A request to the cluster's API server, in argocd-agent's JSON form.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ResourceRequest {
    /// The ID of the request. The event with the response has the same ID.
    pub uuid: String,
    /// The namespace of the resource, which is empty for cluster-scoped resources.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub namespace: String,
    /// The name of the resource, which is empty in a request for a list.
    pub name: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub subresource: String,
    /// The HTTP method of the request.
    pub method: String,
    /// The body of the HTTP request, in base64.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub body: String,
    /// The query parameters of the HTTP request.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub params: BTreeMap<String, String>,
    /// The API group, which is empty for the core group.
    pub group: String,
    pub version: String,
    /// The plural name of the resource, such as `pods`.
    pub resource: String,
}

impl ResourceRequest {
    pub fn body_bytes(&self) -> Result<Vec<u8>, base64::DecodeError> {
        BASE64.decode(&self.body)
    }

    pub fn set_body(&mut self, bytes: &[u8]) {
        self.body = BASE64.encode(bytes);
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ResourceResponse {
    /// The ID of the request that this response answers.
    pub uuid: String,
    /// The HTTP status code of the response.
    pub status: u16,
    /// The body of the HTTP response.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub resource: String,
}

/// A SHA-256 digest, or no bytes at all. In JSON it is base64, and `null` is read as empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Checksum(pub Vec<u8>);

impl Checksum {
    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl Serialize for Checksum {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&BASE64.encode(&self.0))
    }
}

impl<'de> Deserialize<'de> for Checksum {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = Option::<String>::deserialize(deserializer)?.unwrap_or_default();
        BASE64.decode(text).map(Self).map_err(serde::de::Error::custom)
    }
}
