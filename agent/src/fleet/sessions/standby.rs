//! Failover between the two sites of a control plane, if it has a standby. The agent connects to the site that serves it, and
//! "visits" the other one: it sends a periodic gRPC request there, which carries the newest term and returns that site's.
//!
//! Each takeover begins a new term, which the active site signs. A ConfigMap keeps the second site's address and the newest term.
//! With them, a restarted agent finds the second site while the first one is lost, and is not served by a site that was replaced.
//!
//! Over NATS, subjects take the place of addresses, and follow the roles: the first site is always the one that is active or was
//! so last, and the second one is its standby.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use parking_lot::Mutex;
use tiphys_core::process::options::HostPort;
use tiphys_core::process::retry::{FOREVER, QUICK, retry_with};
use tiphys_core::security::token::unverified_term;
use tiphys_kube::client::is_transient;
use tiphys_kube::config_map;
use tiphys_net::transport::bus::Recipient;
use tiphys_net::transport::{self, Channel, DialOptions};
use tiphys_proto::site::VisitRequest;
use tiphys_proto::site::visits_client::VisitsClient;
use tiphys_sync::session::other_site::{ADDRESS_KEY, AGENT_CONFIG_MAP, ON_STANDBY, TERM_KEY};
use tokio::sync::OnceCell;
use tokio::time::MissedTickBehavior;
use tonic::Request;
use tonic::metadata::MetadataMap;

use super::{Error, Grpc, MAX_RESPONSE_BYTES, response};

/// The time between two requests to the site that does not serve this agent, and the timeout of one. They carry the newest term,
/// so a site that was replaced hears of it within twice this time.
const VISIT_INTERVAL: Duration = Duration::from_secs(10);

/// One of the two sites of a control plane. Either can be the active one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum SiteId {
    /// The site whose address is in the agent's options.
    #[default]
    First,
    /// The site whose address the agent has learned from the first one.
    Second,
}

impl SiteId {
    fn other(self) -> Self {
        match self {
            Self::First => Self::Second,
            Self::Second => Self::First,
        }
    }
}

/// Everything that the agent knows about the two sites.
#[derive(Debug, Default)]
struct KnownSites {
    /// The address of the second site, if the control plane has one.
    second: Option<HostPort>,
    /// The site that the agent tries first when it connects.
    in_use: SiteId,
    /// The site that has accepted the last session.
    last_session: SiteId,
    /// The newest term that the agent has got, as the active site has signed it. Each failover begins a new term. It is `None` if
    /// the control plane has sent none, as without a standby.
    term: Option<String>,
    /// The data of the ConfigMap, as it was last read or written.
    saved: BTreeMap<String, String>,
}

impl KnownSites {
    /// Returns the data that the ConfigMap should have. It is empty without a second site, and if the first one serves the agent
    /// without a term. `first` leads to the first site.
    fn entries(&self, first: &DialOptions) -> BTreeMap<String, String> {
        let Some(second) = &self.second else { return BTreeMap::new() };
        // Without a term, only one site is left. The second one's address is then needed only if it is that site.
        if self.term.is_none() && self.in_use == SiteId::First {
            return BTreeMap::new();
        }
        let in_use = match self.in_use {
            SiteId::First => "first",
            SiteId::Second => "second",
        };
        let entries = [
            ("first", address(first)),
            ("second", second.to_string()),
            ("in-use", in_use.to_owned()),
            ("term", self.term.clone().unwrap_or_default()),
        ];
        entries.map(|(key, value)| (key.to_owned(), value)).into()
    }

    /// Restores the sites from the ConfigMap's data. Data that was saved for another address than that of `first` is ignored,
    /// because it belongs to another control plane.
    fn restore(&mut self, saved: BTreeMap<String, String>, first: &DialOptions) {
        if saved.get("first") == Some(&address(first)) {
            self.second = saved.get("second").and_then(|second| second.parse().ok());
            let uses_second =
                self.second.is_some() && saved.get("in-use").is_some_and(|site| site == "second");
            self.in_use = if uses_second { SiteId::Second } else { SiteId::First };
            self.term = saved.get("term").filter(|term| !term.is_empty()).cloned();
        }
        self.saved = saved;
    }
}

/// Tracks which of a control plane's two sites serves this agent. Clones share the state. The default value keeps it in memory only.
#[derive(Clone, Debug, Default)]
pub struct Sites {
    state: Arc<Mutex<KnownSites>>,
    maps: Option<Api<ConfigMap>>,
    loaded: Arc<OnceCell<()>>,
}

impl Sites {
    /// Creates a tracker that keeps its state in a ConfigMap in `namespace`, so that it survives restarts.
    pub fn stored(client: kube::Client, namespace: &str) -> Self {
        Self { maps: Some(Api::namespaced(client, namespace)), ..Self::default() }
    }

    /// Restores the state from the ConfigMap, and waits while the API server is unavailable. If the API server refuses the read,
    /// the agent starts with the configured site. Only the first call does anything.
    async fn load(&self, first: &DialOptions) {
        let Some(maps) = &self.maps else { return };
        let reading = || async {
            let warn = |error: &kube::Error, _| tracing::warn!(%error, "cannot read the ConfigMap {AGENT_CONFIG_MAP}; retrying");
            match retry_with(QUICK, FOREVER, is_transient, warn, || maps.get_opt(AGENT_CONFIG_MAP)).await {
                Ok(map) => self.state.lock().restore(map.and_then(|map| map.data).unwrap_or_default(), first),
                // The ConfigMap matters only with a second site, and then the failure to save it causes a warning.
                Err(error) => tracing::debug!(%error, "cannot read the ConfigMap {AGENT_CONFIG_MAP}"),
            }
        };
        self.loaded.get_or_init(reading).await;
    }

    /// Writes the ConfigMap if it is outdated.
    async fn save(&self, first: &DialOptions) -> Result<(), kube::Error> {
        let Some(maps) = &self.maps else { return Ok(()) };
        let entries = self.state.lock().entries(first);
        if self.state.lock().saved == entries {
            return Ok(());
        }
        config_map::put(maps, AGENT_CONFIG_MAP, entries.clone()).await?;
        self.state.lock().saved = entries;
        Ok(())
    }

    /// Returns the options for dialling the site in use. `first` has those of the first site, which over NATS are always used.
    pub(super) fn in_use(&self, first: &DialOptions) -> DialOptions {
        let state = self.state.lock();
        match &state.second {
            Some(second) if state.in_use == SiteId::Second && first.bus.is_none() => of_second(first, second),
            _ => first.clone(),
        }
    }

    /// Returns the options for dialling the site that is not `current`. Returns `None` without a second site.
    fn other(&self, first: &DialOptions, current: SiteId) -> Option<DialOptions> {
        let second = self.state.lock().second.clone()?;
        if first.bus.is_some() {
            return Some(DialOptions { bus_recipient: Recipient::Standby, ..first.clone() });
        }
        Some(match current {
            SiteId::First => of_second(first, &second),
            SiteId::Second => first.clone(),
        })
    }

    /// Returns the site that has accepted the last session, or the first site if none has.
    pub(super) fn of_last_session(&self) -> SiteId {
        self.state.lock().last_session
    }

    /// Records that `site` has accepted the event stream, and reads the term and the second site's address from its `metadata`.
    pub(super) fn begin_session(&self, metadata: &MetadataMap, site: SiteId) {
        self.learn_address(metadata, site);
        let term = metadata.get(TERM_KEY).and_then(|term| term.to_str().ok()).filter(|term| !term.is_empty());
        let mut state = self.state.lock();
        state.last_session = site;
        // An older term is accepted, too. The principal then could not verify the newer one, which is of a former control plane.
        state.term = term.map(str::to_owned);
    }

    /// Takes the second site's address from the `metadata` of a response of the first site, and forgets it if that has none.
    ///
    /// Responses of the second site are ignored. It knows the first one only by an address for principals, which may not work for
    /// this agent.
    fn learn_address(&self, metadata: &MetadataMap, sender: SiteId) {
        if sender == SiteId::First {
            let address = metadata.get(ADDRESS_KEY).and_then(|address| address.to_str().ok());
            self.state.lock().second = address.and_then(|address| address.parse().ok());
        }
    }

    /// Switches to the visited site if the `term` that it has signed is newer than the known one. Returns true if it has switched.
    fn switch_if_newer(&self, term: String) -> bool {
        let mut state = self.state.lock();
        let is_newer = unverified_term(&term) > state.term.as_deref().and_then(unverified_term);
        if is_newer {
            state.in_use = state.last_session.other();
            state.term = Some(term);
        }
        is_newer
    }

    /// Adds the newest term to the metadata of a request, so that a site that was replaced notices it.
    pub(super) fn add_term(&self, metadata: &mut MetadataMap) {
        if let Some(term) = self.state.lock().term.as_ref().and_then(|term| term.parse().ok()) {
            metadata.insert(TERM_KEY, term);
        }
    }
}

impl Grpc {
    /// Runs `attempt` with the address of the site in use, and if that site is unavailable, with that of the other one, which on
    /// success becomes the site in use. If both fail and one of them is on standby, the error says that it can be promoted.
    pub(super) async fn at_serving_site<T, F: Future<Output = Result<T, Error>>>(
        &self,
        attempt: impl Fn(DialOptions) -> F,
    ) -> Result<T, Error> {
        self.sites.load(&self.dial).await;
        let in_use = self.dial_in_use();
        let site = self.site_of(&in_use);
        let error = match attempt(in_use).await {
            Err(error) if error.is_unavailable() => error,
            outcome => return outcome,
        };

        let is_standby = self.note_standby(&error, site);
        let Some(other) = self.sites.other(&self.dial, site) else { return Err(error) };
        match attempt(other).await {
            Ok(done) => {
                self.sites.state.lock().in_use = site.other();
                Ok(done)
            }
            Err(refusal) if self.note_standby(&refusal, site.other()) => Err(Error::Standby(Box::new(error))),
            Err(other_error) if is_standby => Err(Error::Standby(Box::new(other_error))),
            // The error of the site in use says more.
            Err(_) => Err(error),
        }
    }

    /// Returns true if `error` says that `site` is on standby, and then keeps the other site's address that comes with it.
    fn note_standby(&self, error: &Error, site: SiteId) -> bool {
        match error {
            Error::Refused(status) if status.message() == ON_STANDBY => {
                self.sites.learn_address(status.metadata(), site);
                true
            }
            _ => false,
        }
    }

    /// Sends periodic requests ("visits") to the site that does not serve this session, and returns when that site has taken
    /// over. Without a second site or a term, it never returns. Meanwhile it saves the sites in the ConfigMap.
    ///
    /// The visits tell a standby that this agent can reach it, and tell a site that was replaced the newer term.
    pub(super) async fn visit_other_site(&self) {
        let other = self.sites.other(&self.dial, self.sites.of_last_session());
        // A site without a term is no longer one of two.
        let has_term = self.sites.state.lock().term.is_some();
        let visiting = async {
            match other {
                Some(other) if has_term => self.visit_until_takeover(&other).await,
                _ => std::future::pending().await,
            }
        };
        let saving = async {
            self.save_sites().await;
            std::future::pending::<()>().await;
        };
        tokio::select! {
            biased;
            () = visiting => {}
            () = saving => {}
        }
    }

    /// Visits a site at each interval, until it answers with a newer term. Only the first of several failures in a row is logged.
    async fn visit_until_takeover(&self, other: &DialOptions) {
        let mut channel = None;
        let mut has_failed = false;
        let mut ticks = tokio::time::interval(VISIT_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let visit = tokio::time::timeout(VISIT_INTERVAL, self.visit(other, channel.take()));
            match visit.await.unwrap_or(Err(Error::TimedOut)) {
                Ok((open, term)) => {
                    if self.sites.switch_if_newer(term) {
                        return;
                    }
                    channel = Some(open);
                    has_failed = false;
                }
                Err(error) => {
                    if !has_failed {
                        let address = other.bus.is_none().then(|| address(other));
                        tracing::warn!(%error, address, "cannot reach the other site");
                    }
                    has_failed = true;
                }
            }
        }
    }

    /// Saves the sites in the ConfigMap. Retries while the API server is unavailable, and warns if it refuses.
    async fn save_sites(&self) {
        let saved = retry_with(QUICK, FOREVER, is_transient, |_, _| {}, || self.sites.save(&self.dial)).await;
        if let Err(error) = saved {
            tracing::warn!(
                %error,
                "this agent forgets the standby site at a restart; it needs permission to get, create and update the \
                 ConfigMap {AGENT_CONFIG_MAP}"
            );
        }
    }

    /// Visits a site once: on the `open` connection if that works, and otherwise on a new one. Returns the connection for the next
    /// visit, and the site's signed term, which is empty unless the site is active.
    async fn visit(&self, dial: &DialOptions, open: Option<Channel>) -> Result<(Channel, String), Error> {
        let visit = |channel: Channel| async move {
            let method = self.credentials.method().to_owned();
            let credentials = self.credentials.load().await?;
            let mut request = Request::new(VisitRequest { method, credentials });
            self.sites.add_term(request.metadata_mut());
            let mut client = VisitsClient::new(channel.clone()).max_decoding_message_size(MAX_RESPONSE_BYTES);
            let answer = response(client.visit(request)).await?;
            Ok::<_, Error>((channel, answer.term))
        };
        // A site closes its connections when it is promoted.
        if let Some(open) = open
            && let Ok(done) = visit(open).await
        {
            return Ok(done);
        }
        visit(transport::dial(dial).await?).await
    }
}

fn address(dial: &DialOptions) -> String {
    format!("{}:{}", dial.host, dial.port)
}

/// Returns the options for dialling the second site. TLS still verifies the first site's name, because the certificates of both sites
/// are valid for the address that agents are configured with.
fn of_second(first: &DialOptions, second: &HostPort) -> DialOptions {
    let server_name = first.server_name.clone().unwrap_or_else(|| first.host.clone());
    DialOptions {
        host: second.host.clone(),
        port: second.port,
        server_name: Some(server_name),
        ..first.clone()
    }
}

#[cfg(test)]
mod tests {
    use tiphys_net::transport::bus::BusOptions;

    use super::*;

    fn metadata(address: &str) -> MetadataMap {
        let mut metadata = MetadataMap::new();
        metadata.insert(ADDRESS_KEY, address.parse().unwrap());
        metadata.insert(TERM_KEY, "signed".parse().unwrap());
        metadata
    }

    #[test]
    fn only_first_site_names_the_second_one() {
        let (sites, first) = (Sites::default(), DialOptions::new("a.example.com", 443, None));
        assert!(sites.other(&first, SiteId::First).is_none());
        sites.begin_session(&metadata("b.example.com:8443"), SiteId::First);
        sites.begin_session(&metadata("internal-a:8443"), SiteId::Second);
        let second = sites.other(&first, SiteId::First).unwrap();
        assert_eq!((second.host.as_str(), second.port), ("b.example.com", 8443));
        assert_eq!(second.server_name.as_deref(), Some("a.example.com"));
        assert_eq!(sites.other(&first, SiteId::Second).unwrap().host, "a.example.com");
    }

    #[test]
    fn other_site_over_nats_is_the_standby() {
        let options = BusOptions { bus: Some("nats://127.0.0.1:4222".to_owned()), ..BusOptions::default() };
        let bus = options.check(false).unwrap();
        let first = DialOptions { bus, ..DialOptions::new("a.example.com", 443, None) };
        let sites = Sites::default();
        assert!(sites.other(&first, SiteId::First).is_none());
        sites.begin_session(&metadata("b.example.com:8443"), SiteId::First);
        let other = sites.other(&first, SiteId::First).unwrap();
        assert_eq!((other.host.as_str(), other.bus_recipient), ("a.example.com", Recipient::Standby));
        assert_eq!(sites.in_use(&first).bus_recipient, Recipient::Active);
    }

    #[test]
    fn second_site_is_kept_when_first_one_is_given_up() {
        let first = DialOptions::new("a.example.com", 443, None);
        let state = KnownSites {
            second: "b.example.com:443".parse().ok(),
            in_use: SiteId::Second,
            ..KnownSites::default()
        };
        let mut restored = KnownSites::default();
        restored.restore(state.entries(&first), &first);
        assert_eq!((restored.second, restored.in_use, restored.term), (state.second, SiteId::Second, None));
    }

    #[test]
    fn stored_sites_of_another_address_are_ignored() {
        let (sites, first) = (Sites::default(), DialOptions::new("a.example.com", 443, None));
        sites.begin_session(&metadata("[fd00::1]:443"), SiteId::First);
        let saved = sites.state.lock().entries(&first);
        let restored = |host| {
            let mut state = KnownSites::default();
            state.restore(saved.clone(), &DialOptions::new(host, 443, None));
            (state.second, state.term)
        };
        assert_eq!(
            restored("a.example.com"),
            (HostPort::new("fd00::1", 443).ok(), Some("signed".to_owned()))
        );
        assert_eq!(restored("c.example.com"), (None, None));
    }
}
