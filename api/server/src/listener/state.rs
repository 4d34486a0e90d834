//! What the connections of a port, or of several, are judged by and share.

use std::{net::IpAddr, sync::Arc, time::Duration};

use heliograph_cluster_api::Relay;
use http::HeaderMap;
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, OwnedSemaphorePermit, Semaphore},
    time::{Instant, sleep},
};

use crate::{
    LimitPolicy, ListenerConfig, ListenerLimits, MemoryBudget, Problem, Scheme, Subnet, codes,
    http::forwarded,
    limits::{
        connections::{
            ClientAddr, ConnectionLimiter, ConnectionPermit, is_nearly_full, per_client_limit,
        },
        memory::MemoryPool,
    },
};

/// How long somebody may wait for something to happen who has a place that others need. Whoever is sent away comes
/// back at once: more often would cost more than it gives.
const MIN_WAIT_BEFORE_EVICTION: Duration = Duration::from_secs(10);
/// Between two lines in the log that say the same.
const WARNING_INTERVAL: Duration = Duration::from_secs(60 * 60);

/// See the module.
pub(crate) struct ListenerState {
    pub(crate) limits: ListenerLimits,
    pub(crate) scheme: Scheme,
    pub(crate) trusted_proxies: Vec<Subnet>,
    permits: Arc<Semaphore>,
    /// Told when few places are left.
    nearly_full: Notify,
    limiter: Arc<ConnectionLimiter>,
    memory: Arc<MemoryPool>,
    /// Says how many connections an address may have, where operators do.
    relay: Option<Arc<dyn Relay>>,
    /// When it was said last that a proxy is refused as one client is, and how often it was since.
    last_warning: Mutex<Option<(Instant, u64)>>,
}

/// A connection's right to be there, given back when it is dropped.
pub(crate) struct AdmissionPermit {
    _permit: OwnedSemaphorePermit,
    client_permit: Option<ConnectionPermit>,
}

impl ListenerState {
    /// Those of a port, whose clients the terms of `relay` are for.
    pub(crate) fn new(config: &ListenerConfig, relay: Option<Arc<dyn Relay>>) -> Arc<Self> {
        let limits = config.limits.clone();
        Arc::new(Self {
            permits: Arc::new(Semaphore::new(limits.max_connections)),
            nearly_full: Notify::new(),
            limiter: Arc::default(),
            memory: MemoryPool::new(limits.max_memory_bytes),
            limits,
            scheme: Scheme::from_security(&config.security),
            trusted_proxies: config.trusted_proxies.clone(),
            relay,
            last_warning: Mutex::default(),
        })
    }

    /// A place for one more connection from this address, if there is one for it. Proxies that are trusted
    /// bring many clients: for them only the limit of all counts.
    pub(crate) fn admit(&self, address: IpAddr) -> Option<AdmissionPermit> {
        let permit = Arc::clone(&self.permits).try_acquire_owned();
        let (free, capacity) = (self.permits.available_permits(), self.limits.max_connections);
        if is_nearly_full(free, capacity) {
            self.nearly_full.notify_one();
        }
        let permit = permit.ok()?;
        if Subnet::any_contains(&self.trusted_proxies, address) {
            return Some(AdmissionPermit { _permit: permit, client_permit: None });
        }
        let client_addr = self.client_addr_for_ip(address);
        let client_permit = self.limiter.try_acquire(
            client_addr,
            per_client_limit(free, capacity).min(self.max_connections(client_addr)),
        )?;
        Some(AdmissionPermit { _permit: permit, client_permit: Some(client_permit) })
    }

    /// How many connections and unfinished requests a source may have.
    fn max_connections(&self, client_addr: ClientAddr) -> usize {
        let max_connections = self
            .relay
            .as_ref()
            .map_or(0, |relay| relay.client_policy().max_connections_per_address);
        if max_connections == 0 {
            usize::MAX
        } else {
            client_addr.scale_limit(max_connections) as usize
        }
    }

    /// The source that a connection from there counts for.
    pub(crate) fn client_addr_for_ip(&self, address: IpAddr) -> ClientAddr {
        let is_shared = self.relay.as_ref().is_some_and(|relay| relay.is_shared_address(address));
        ClientAddr::from(address).with_shared(is_shared)
    }

    /// Whether operators let nobody in from an address.
    pub(crate) fn is_banned(&self, address: IpAddr) -> bool {
        self.relay.as_ref().is_some_and(|relay| relay.is_banned_address(address))
    }

    /// Whether a connection from an address ends before it costs anything. Those whom a proxy brings are judged by
    /// request.
    pub(crate) fn should_drop(&self, address: IpAddr) -> bool {
        self.is_banned(address) && !Subnet::any_contains(&self.trusted_proxies, address)
    }

    /// The source that a request counts for.
    pub(crate) fn client_addr(&self, headers: &HeaderMap, peer: IpAddr) -> ClientAddr {
        let (address, is_ambiguous) =
            forwarded::rate_limit_ip(headers, peer, &self.trusted_proxies);
        self.client_addr_for_ip(address).with_ambiguous(is_ambiguous)
    }

    /// A request met a limit of its source. Where that is a proxy many clients are refused as one, and the operator
    /// alone can mend it.
    pub(crate) fn record_rejection(&self, headers: &HeaderMap, peer: IpAddr) {
        let (address, _) = forwarded::rate_limit_ip(headers, peer, &self.trusted_proxies);
        if !Subnet::any_contains(&self.trusted_proxies, address) {
            return;
        }
        let (now, mut last_warning) = (Instant::now(), self.last_warning.lock());
        if let Some((at, suppressed)) = &mut *last_warning
            && now < *at + WARNING_INTERVAL
        {
            *suppressed += 1;
            return;
        }
        let suppressed = last_warning.replace((now, 0)).map_or(0, |(_, suppressed)| suppressed);
        tracing::warn!(
            suppressed,
            "clients of a trusted proxy that does not say who they are were refused, as they have the limits of one \
             address together: have it send `X-Forwarded-For`, or add its address to `shared-networks` \
             (`heliograph cluster set`)"
        );
    }

    /// Counts an unfinished request, or a WebSocket, for whom a proxy brings: the connection is the proxy's.
    ///
    /// # Errors
    /// 403 where nobody gets in from its address, 503 where that has too many.
    pub(crate) fn admit_request(
        &self,
        headers: &HeaderMap,
        peer: IpAddr,
    ) -> Result<Option<ConnectionPermit>, Problem> {
        let (address, is_ambiguous) =
            forwarded::rate_limit_ip(headers, peer, &self.trusted_proxies);
        if self.is_banned(address) {
            return Err(codes::ADDRESS_BANNED.into());
        }
        if !Subnet::any_contains(&self.trusted_proxies, peer) {
            return Ok(None);
        }
        let client_addr = self.client_addr_for_ip(address).with_ambiguous(is_ambiguous);
        let max_connections = self.max_connections(client_addr);
        match self.limiter.try_acquire(client_addr, max_connections) {
            Some(client_permit) => Ok(Some(client_permit)),
            None => {
                self.record_rejection(headers, peer);
                let max_connections = u32::try_from(max_connections).unwrap_or(u32::MAX);
                let limit =
                    LimitPolicy { name: "connections", quota: max_connections, window_secs: None };
                Err(Problem::from(codes::CONNECTION_LIMIT).limit_exceeded(limit))
            }
        }
    }

    /// Waits until a connection of this source is worth more to others than to one who waits for something to happen:
    /// those are cut short, the longest wait first, before anybody is refused.
    pub(crate) async fn eviction_requested(&self, client_addr: Option<ClientAddr>) {
        sleep(MIN_WAIT_BEFORE_EVICTION).await;
        let client_nearly_full = client_addr
            .and_then(|client_addr| self.limiter.nearly_full(client_addr))
            .unwrap_or_default();
        tokio::select! {
            () = self.nearly_full.notified() => {}
            () = client_nearly_full.notified() => {}
        }
    }

    /// What a connection may hold.
    pub(crate) fn budget(&self, admission: &AdmissionPermit) -> MemoryBudget {
        self.memory.budget(
            admission
                .client_permit
                .as_ref()
                .map(|client_permit| Arc::clone(&client_permit.memory_usage)),
        )
    }
}

impl AdmissionPermit {
    /// One over the limit, which has this place for a moment.
    pub(crate) fn overflow(permit: OwnedSemaphorePermit) -> Self {
        Self { _permit: permit, client_permit: None }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;
    use heliograph_cluster_api::fakes::InMemoryRelay;
    use tokio::time::timeout;

    use super::*;
    use crate::Security;

    const HOUR: Duration = Duration::from_secs(3600);

    /// Has connections of these addresses come in until somebody who waits makes room, or one is refused.
    async fn admit_until_eviction(addresses: impl Iterator<Item = u8>) -> usize {
        let mut config = ListenerConfig::new(([127, 0, 0, 1], 0).into(), Security::Plaintext);
        config.limits.max_connections = 64;
        let state = ListenerState::new(&config, None);
        let mut addresses = addresses.map(|last| IpAddr::from([192, 0, 2, last]));
        let first = addresses.next().unwrap();
        let mut held = vec![state.admit(first).unwrap()];
        let mut eviction = pin!(state.eviction_requested(Some(first.into())));
        assert!(timeout(HOUR, &mut eviction).await.is_err(), "nobody needs its place");
        while eviction.as_mut().now_or_never().is_none() {
            held.push(state.admit(addresses.next().unwrap()).expect("a wait ends before"));
        }
        held.len()
    }

    #[tokio::test]
    async fn spoofed_forwarding_headers_do_not_consume_proxy_limit() {
        let relay = Arc::new(InMemoryRelay::default());
        relay.update_client_policy(|terms| terms.max_connections_per_address = 1);
        relay.set_banned_networks(
            ["192.0.2.0/24", "127.0.0.1"].map(|network| network.parse().unwrap()).into(),
        );
        let config = ListenerConfig::new(([127, 0, 0, 1], 0).into(), Security::Plaintext);
        let state = ListenerState::new(&config, Some(relay));
        let proxy = IpAddr::from([127, 0, 0, 2]);
        let spoofed = [("forwarded", "for=1.1.1.1"), ("x-forwarded-for", "203.0.113.7")];
        let spoofed = spoofed.map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
        let spoofed = HeaderMap::from_iter(spoofed);
        let _held = state.admit_request(&spoofed, proxy).unwrap().unwrap();
        assert!(
            state.admit_request(&spoofed, proxy).is_err()
                && state.admit_request(&spoofed, proxy).is_err()
        );
        assert_eq!(
            state.last_warning.lock().map(|(_, suppressed)| suppressed),
            Some(1),
            "said once"
        );
        assert!(state.admit_request(&HeaderMap::new(), proxy).is_ok());
        assert!(state.should_drop([192, 0, 2, 1].into()), "before it costs anything");
        assert!(
            !state.should_drop([127, 0, 0, 1].into()),
            "what a proxy brings is judged by request"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn long_poll_is_evicted_before_connections_are_rejected() {
        assert_eq!(admit_until_eviction(0..=255).await, 60, "of 64 places");
        assert!(admit_until_eviction(std::iter::repeat(7)).await < 32, "of one address");
    }
}
