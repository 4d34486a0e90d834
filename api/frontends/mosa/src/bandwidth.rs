//! Per-device bandwidth limits.
//!
//! The setting `device-bandwidth` is a rate in bytes per second. All connections of a device to
//! this node share that rate.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use heliograph_cluster_api::{Relay, Settings, model::DeviceId};
use heliograph_server::{BandwidthLimiter, ClientContext, Throttle, TrafficDirection};
use tokio::time::Instant;

/// Interval between checks of whether any bandwidth limit is configured.
const SETTINGS_POLL_INTERVAL: Duration = Duration::from_millis(250);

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

    /// Polls the settings and enables accounting while a bandwidth limit is set. Never returns.
    pub(crate) async fn watch_settings(self: Arc<Self>) {
        loop {
            let settings = self.relay.settings();
            let has_limits = settings.device_bandwidth > 0
                || settings.connection_bandwidth > 0
                || self.relay.has_quota_overrides();
            self.is_enabled.store(has_limits, Relaxed);
            tokio::time::sleep(SETTINGS_POLL_INTERVAL).await;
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
        device_rate(relay, &self.device, &relay.settings())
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
pub(crate) fn device_rate(relay: &dyn Relay, device: &DeviceId, settings: &Settings) -> u64 {
    relay.quota(device).device_bandwidth.unwrap_or(settings.device_bandwidth)
}
