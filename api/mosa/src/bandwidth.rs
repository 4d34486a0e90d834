//! How fast devices send and get: the terms say how many bytes a second, and all connections of a device at this node
//! have them together.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use heliograph_cluster_api::{ClientPolicy, Relay, model::DeviceId};
use heliograph_server::{BandwidthLimiter, RequestContext, Throttle, TrafficDirection};
use tokio::time::Instant;

use crate::gateway::Gateway;

/// How often it is looked whether there are rates at all.
const POLICY_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// What went of each device.
pub(crate) struct DeviceBandwidth {
    pub(crate) limiter: BandwidthLimiter<DeviceId>,
    /// Whether there is a rate at all: most clusters have none, and then nothing is counted.
    is_enabled: AtomicBool,
}

impl DeviceBandwidth {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self { limiter: BandwidthLimiter::new(), is_enabled: AtomicBool::new(false) })
    }

    /// See [`DeviceBandwidth::is_enabled`].
    pub(crate) fn is_enabled(&self) -> bool {
        self.is_enabled.load(Relaxed)
    }
}

/// The pace of one device.
pub(crate) struct DeviceThrottle {
    bandwidth: Arc<DeviceBandwidth>,
    relay: Arc<dyn Relay>,
    device: DeviceId,
}

impl Throttle for DeviceThrottle {
    fn available(&self, direction: TrafficDirection) -> Result<usize, Instant> {
        let rate = device_rate(&*self.relay, &self.device, &self.relay.client_policy());
        self.bandwidth.limiter.available(&self.device, direction, rate, Instant::now())
    }

    fn consume(&self, direction: TrafficDirection, bytes: usize) {
        let rate = device_rate(&*self.relay, &self.device, &self.relay.client_policy());
        self.bandwidth.limiter.consume(&self.device, direction, bytes, rate, Instant::now());
    }
}

/// Bytes a second that a device has; 0 for no bound.
pub(crate) fn device_rate(relay: &dyn Relay, device: &DeviceId, policy: &ClientPolicy) -> u64 {
    let rate_override = if policy.has_quota_overrides { relay.quota(device).rate } else { None };
    rate_override.unwrap_or(policy.device_rate)
}

impl Gateway {
    /// Has a call's body and its answer keep to the device's rate.
    pub(crate) fn apply_throttle(&self, ctx: &mut RequestContext, device: &DeviceId) {
        if self.bandwidth.is_enabled() {
            let (bandwidth, relay) = (Arc::clone(&self.bandwidth), Arc::clone(&self.relay));
            ctx.throttle(Arc::new(DeviceThrottle { bandwidth, relay, device: device.clone() }));
        }
    }

    /// Looks whether there are rates, for ever.
    pub(crate) async fn watch_bandwidth_policy(self: Arc<Self>) {
        loop {
            let policy = self.relay.client_policy();
            let has_limits =
                policy.device_rate > 0 || policy.link_rate > 0 || policy.has_quota_overrides;
            self.bandwidth.is_enabled.store(has_limits, Relaxed);
            tokio::time::sleep(POLICY_POLL_INTERVAL).await;
        }
    }
}
