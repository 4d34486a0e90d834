//! Per-device bandwidth limits.
//!
//! The client policy sets a rate in bytes per second. All connections of a device to this node
//! share that rate.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use heliograph_cluster_api::{ClientPolicy, Relay, model::DeviceId};
use heliograph_server::{BandwidthLimiter, ClientContext, Throttle, TrafficDirection};
use tokio::time::Instant;

/// Interval between checks of whether any bandwidth limit is configured.
const POLICY_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Bandwidth usage of each device on this node.
pub(crate) struct DeviceBandwidth {
    pub(crate) limiter: BandwidthLimiter<DeviceId>,
    /// Whether any bandwidth limit is configured. Most clusters have none and skip the accounting.
    is_enabled: AtomicBool,
    relay: Arc<dyn Relay>,
}

impl DeviceBandwidth {
    pub(crate) fn new(relay: Arc<dyn Relay>) -> Self {
        Self { limiter: BandwidthLimiter::new(), is_enabled: AtomicBool::new(false), relay }
    }

    /// Returns `true` if any bandwidth limit is configured.
    pub(crate) fn is_enabled(&self) -> bool {
        self.is_enabled.load(Relaxed)
    }

    /// Applies the device's bandwidth limit to the request body and the response body.
    pub(crate) fn apply_throttle(self: &Arc<Self>, client: &ClientContext, device: &DeviceId) {
        if self.is_enabled() {
            let bandwidth = Arc::clone(self);
            client.set_throttle(Arc::new(DeviceThrottle { bandwidth, device: device.clone() }));
        }
    }

    /// Polls the client policy and enables accounting while a bandwidth limit is set. Never
    /// returns.
    pub(crate) async fn watch_policy(self: Arc<Self>) {
        loop {
            let policy = self.relay.client_policy();
            let has_limits =
                policy.device_rate > 0 || policy.link_rate > 0 || policy.has_quota_overrides;
            self.is_enabled.store(has_limits, Relaxed);
            tokio::time::sleep(POLICY_POLL_INTERVAL).await;
        }
    }
}

/// Bandwidth throttle for one device's HTTP requests.
struct DeviceThrottle {
    bandwidth: Arc<DeviceBandwidth>,
    device: DeviceId,
}

impl DeviceThrottle {
    fn rate(&self) -> u64 {
        let relay = &*self.bandwidth.relay;
        device_rate(relay, &self.device, &relay.client_policy())
    }
}

impl Throttle for DeviceThrottle {
    fn available(&self, direction: TrafficDirection) -> Result<usize, Instant> {
        let rate = self.rate();
        self.bandwidth.limiter.available(&self.device, direction, rate, Instant::now())
    }

    fn consume(&self, direction: TrafficDirection, bytes: usize) {
        let rate = self.rate();
        self.bandwidth.limiter.consume(&self.device, direction, bytes, rate, Instant::now());
    }
}

/// Returns a device's bandwidth limit in bytes per second, or 0 if it is unlimited.
pub(crate) fn device_rate(relay: &dyn Relay, device: &DeviceId, policy: &ClientPolicy) -> u64 {
    let rate_override = if policy.has_quota_overrides { relay.quota(device).rate } else { None };
    rate_override.unwrap_or(policy.device_rate)
}
