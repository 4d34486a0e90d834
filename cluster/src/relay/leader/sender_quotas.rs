//! Cluster-wide storage quotas: one for each sender, and one that all newly registered devices
//! share.
//!
//! Each shard counts its own usage. Once a second, each leader reports the senders that use the
//! most storage to the other nodes. Leaders reject messages that exceed a quota before proposing
//! them to Raft. A quota can therefore be exceeded by up to one second of traffic. The advantage is
//! that a shard's state machine never depends on other shards.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU8, Ordering::Relaxed},
    },
    time::Duration,
};

use heliograph_cluster_api::Quota;
use parking_lot::{Mutex, RwLock};
use tokio::time::Instant;

use super::{
    disk_admission::{self, DiskAdmission},
    led_shards::LedShards,
    notifier::Notifier,
    sender_usage::{ClusterSenderUsage, MAX_REPORTED_SENDERS, SenderLimit},
};
use crate::{
    Topology,
    health::NodeHealth,
    machine::{Enqueue, MessageOrigin, Outcome, UsageTotals, queries, sender_hash},
    model::{DeviceId, ShardId},
    raft::ShardUsage,
    relay::wire::{RelayNotice, ShardUsageReport},
};

/// Interval at which leaders measure sender usage and report it to other nodes.
const EXCHANGE_INTERVAL: Duration = Duration::from_secs(1);

/// This node's view of how much storage each sender uses across the cluster, and the resulting
/// limits on new messages.
pub(crate) struct SenderQuotas {
    shards: Arc<LedShards>,
    notifier: Arc<Notifier>,
    usage: Mutex<ClusterSenderUsage>,
    /// The storage usage of the senders that may be over their quota, keyed by a hash of the
    /// sender's id. A sender is included if it has reached the smallest quota that is configured
    /// for any device.
    heavy_senders: RwLock<HashMap<u64, UsageTotals>>,
    admission: Mutex<Option<DiskAdmission>>,
    disk_used_percent: AtomicU8,
    /// Whether a storage quota or a disk space limit may currently reject a message. Usually
    /// `false`, in which case new messages skip those checks.
    is_enforcing: AtomicBool,
}

impl SenderQuotas {
    pub(super) fn new(shards: &Arc<LedShards>, notifier: &Arc<Notifier>) -> Self {
        Self {
            shards: Arc::clone(shards),
            notifier: Arc::clone(notifier),
            usage: Mutex::default(),
            heavy_senders: RwLock::default(),
            admission: Mutex::default(),
            disk_used_percent: AtomicU8::default(),
            is_enforcing: AtomicBool::default(),
        }
    }

    /// Periodically exchanges reports of each sender's storage usage with other nodes, and updates
    /// the limits on new messages. Runs until the future is dropped.
    pub(super) async fn run_usage_exchange(self: Arc<Self>, health: Arc<NodeHealth>) {
        loop {
            tokio::time::sleep(EXCHANGE_INTERVAL).await;
            if let Some(topology) = self.shards.topology() {
                self.exchange_usage(&topology, health.disk.space());
            }
        }
    }

    fn exchange_usage(&self, topology: &Topology, disk: (u64, u64)) {
        let now = Instant::now();
        let reports = self.shards.replicas.all().into_iter().filter_map(|shard| {
            let fence = shard.fence()?;
            let ShardUsage { mut senders, new_device_bytes } = shard.usage();
            // Sort the senders by descending storage usage, so that truncating the list drops the
            // senders that use the least.
            senders.sort_unstable_by_key(|(_, total)| {
                std::cmp::Reverse((total.messages, total.bytes))
            });
            senders.truncate(MAX_REPORTED_SENDERS);
            let new_device_mib = new_device_bytes >> 20;
            Some(ShardUsageReport { shard: fence.shard, term: fence.term, senders, new_device_mib })
        });
        let reports: Vec<_> = reports.collect();
        let changed: Vec<ShardUsageReport> = {
            let mut usage = self.usage.lock();
            reports.into_iter().filter(|reports| usage.record_local(reports, now)).collect()
        };
        for usage in changed {
            let peers = topology.members.iter().map(|member| member.id);
            for node in peers.filter(|node| *node != self.notifier.local) {
                self.notifier.notify(node, usage.shard, RelayNotice::SenderUsage(usage.clone()), 0);
            }
        }
        self.update_enforcement(topology, disk, now);
    }

    /// Recomputes which senders may be over their storage quota, and which message sizes the
    /// current disk usage allows.
    fn update_enforcement(&self, topology: &Topology, disk: (u64, u64), now: Instant) {
        let settings = &topology.settings.runtime;
        let quotas = settings.quotas.values().map(|quota| sender_limit(topology, quota));
        let default_limit = SenderLimit::new(settings.sender_messages, settings.sender_bytes);
        let min_limit = quotas.fold(default_limit, SenderLimit::min);
        let (heavy_senders, new_device_bytes) = {
            let mut usage = self.usage.lock();
            (usage.heavy_senders(min_limit, now), usage.new_device_bytes())
        };
        let replicas = topology.shards.first().map_or(1, |shard| shard.target.len().max(1));
        let disk_count = (topology.members.len() / replicas).max(1) as u64;
        let used =
            disk_admission::used_percent(disk, settings.new_device_capacity_percent).unwrap_or(0);
        self.disk_used_percent.store(used, Relaxed);
        let admission = DiskAdmission::new(
            disk,
            disk_count,
            new_device_bytes,
            settings.new_device_capacity_percent,
        );
        let admission = Some(admission).filter(|admission| *admission != disk_admission::UNLIMITED);
        self.is_enforcing.store(!heavy_senders.is_empty() || admission.is_some(), Relaxed);
        *self.heavy_senders.write() = heavy_senders;
        *self.admission.lock() = admission;
    }

    /// Records a usage report from another shard leader.
    pub(crate) fn on_usage_report(&self, report: ShardUsageReport) {
        self.usage.lock().record_remote(report, Instant::now());
    }

    /// Checks a new message against the disk space limits and its sender's cluster-wide quota.
    /// Returns the reason for rejecting the message, or `None` if the message may be stored.
    pub(super) fn check_admission(&self, enqueue: &Enqueue) -> Option<Outcome> {
        if !enqueue.origin.counts_toward_sender_quota() || !self.is_enforcing.load(Relaxed) {
            return None;
        }
        let topology = self.shards.topology()?;
        let rejection = self.check_disk_space(enqueue).or_else(|| {
            self.is_over_quota(&topology, &enqueue.sender).then_some(Outcome::SenderQuotaExceeded)
        })?;
        let shard = topology.shard_of(enqueue.mailbox.slot());
        (!self.is_duplicate(shard, enqueue)).then_some(rejection)
    }

    fn check_disk_space(&self, enqueue: &Enqueue) -> Option<Outcome> {
        let blob = enqueue.blob.as_ref().map_or(0, |uploaded| uploaded.blob.bytes);
        let bytes = blob + enqueue.content.len() as u64;
        (!self.has_space(enqueue.origin, bytes)).then_some(Outcome::InsufficientStorage)
    }

    /// Returns `true` if there is enough disk space to accept `bytes` bytes from a sender. Stricter
    /// limits apply if `origin` is a newly registered device.
    pub(crate) fn has_space(&self, origin: MessageOrigin, bytes: u64) -> bool {
        let admission = *self.admission.lock();
        admission
            .is_none_or(|admission| admission.admits(origin == MessageOrigin::NewDevice, bytes))
    }

    /// Returns the disk usage in percent.
    pub(crate) fn disk_used_percent(&self) -> u8 {
        self.disk_used_percent.load(Relaxed)
    }

    /// Returns `true` if the sender's pending messages have reached its cluster-wide quota.
    pub(crate) fn is_over_quota(&self, topology: &Topology, sender: &DeviceId) -> bool {
        let total = self.heavy_senders.read().get(&sender_hash(sender.as_str())).copied();
        total.is_some_and(|total| {
            let mailbox = topology.key_hasher().mailbox(sender);
            let quota = topology.settings.runtime.quotas.get(&mailbox).copied().unwrap_or_default();
            sender_limit(topology, &quota).is_reached(total)
        })
    }

    /// Returns `true` if the message was already accepted. A retry must get the original response
    /// even if the sender is now over quota.
    fn is_duplicate(&self, shard: ShardId, enqueue: &Enqueue) -> bool {
        let Some(shard) = self.shards.replicas.get(shard) else { return false };
        let (fingerprint, sender) = (enqueue.fingerprint, enqueue.sender_fingerprint);
        let found = shard.read(|rows| queries::find_by_id(rows, &enqueue.mailbox, fingerprint));
        shard.removal_reason(fingerprint, sender).is_some()
            || found.is_ok_and(|found| found.iter().any(|message| message.sender == enqueue.sender))
    }
}

/// Returns the sender limit for a device with this quota. Unset values fall back to the cluster
/// settings.
fn sender_limit(topology: &Topology, quota: &Quota) -> SenderLimit {
    let settings = &topology.settings.runtime;
    let messages = quota.stored_messages.unwrap_or(settings.sender_messages);
    SenderLimit::new(messages, quota.stored_bytes.unwrap_or(settings.sender_bytes))
}
