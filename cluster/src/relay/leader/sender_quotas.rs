//! What one sender may have waiting for others, everywhere together, and what all newcomers may. Each shard counts what it holds;
//! once a second leaders tell each other of those who have much, and refuse more of them before it is proposed. So a limit may be
//! passed by what comes in a second, and no replica has to know of other shards.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU8, Ordering::Relaxed},
    },
    time::Duration,
};

use heliograph_cluster_api::{Feature, Quota};
use parking_lot::{Mutex, RwLock};
use tokio::time::Instant;

use super::{
    disk_admission::{self, DiskAdmission},
    sender_usage::{ClusterSenderUsage, MAX_REPORTED_SENDERS, SenderLimit, ShardUsageReport},
    service::ShardService,
};
use crate::{
    ShardUsage, Topology,
    machine::{Enqueue, MessageOrigin, Outcome, UsageTotals, queries, sender_hash},
    model::{DeviceId, ShardId},
    node::context::Context,
    relay::wire::RelayNotice,
};

/// How often leaders look and tell.
const EXCHANGE_INTERVAL: Duration = Duration::from_secs(1);

/// What a node knows of senders.
#[derive(Default)]
pub(crate) struct SenderQuotas {
    usage: Mutex<ClusterSenderUsage>,
    /// Those who may have all that somebody is allowed.
    heavy_senders: RwLock<HashMap<u64, UsageTotals>>,
    admission: Mutex<Option<DiskAdmission>>,
    disk_used_percent: AtomicU8,
    /// Whether somebody may be refused: mostly nobody is, and no message is looked at.
    is_enforcing: AtomicBool,
}

impl ShardService {
    /// See the module. Runs until it is dropped.
    pub(crate) async fn run_usage_exchange(self: Arc<Self>, context: Arc<Context>) {
        loop {
            tokio::time::sleep(EXCHANGE_INTERVAL).await;
            let topology = self.deps.topology.borrow().clone();
            if let Some(topology) =
                topology.filter(|current| current.has_feature(Feature::RuntimeSettings))
            {
                self.exchange_usage(&topology, context.disk_health.space());
            }
        }
    }

    fn exchange_usage(&self, topology: &Topology, disk: (u64, u64)) {
        let now = Instant::now();
        let reports = self.deps.shards.all().into_iter().filter_map(|shard| {
            let fence = shard.fence()?;
            let ShardUsage { mut senders, new_device_bytes } = shard.usage();
            // Those who have least are told of last.
            senders.sort_unstable_by_key(|(_, total)| {
                std::cmp::Reverse((total.messages, total.bytes))
            });
            senders.truncate(MAX_REPORTED_SENDERS);
            let new_device_mib = new_device_bytes >> 20;
            Some(ShardUsageReport { shard: fence.shard, term: fence.term, senders, new_device_mib })
        });
        let reports: Vec<_> = reports.collect();
        let changed: Vec<ShardUsageReport> = {
            let mut usage = self.sender_quotas.usage.lock();
            reports.into_iter().filter(|reports| usage.record_local(reports, now)).collect()
        };
        for usage in changed {
            let peers = topology.members.iter().map(|member| member.id);
            for node in peers.filter(|node| *node != self.deps.local) {
                self.notify(node, usage.shard, RelayNotice::SenderUsage(usage.clone()), 0);
            }
        }
        self.update_enforcement(topology, disk, now);
    }

    /// Finds out who has no more room.
    fn update_enforcement(&self, topology: &Topology, disk: (u64, u64), now: Instant) {
        let settings = &topology.settings.runtime;
        let quotas = settings.quotas.values().map(|quota| sender_limit(topology, quota));
        let default_limit = SenderLimit::new(settings.sender_messages, settings.sender_bytes);
        let min_limit = quotas.fold(default_limit, SenderLimit::min);
        let (heavy_senders, new_device_bytes) = {
            let mut usage = self.sender_quotas.usage.lock();
            (usage.heavy_senders(min_limit, now), usage.new_device_bytes())
        };
        let replicas = topology.shards.first().map_or(1, |shard| shard.target.len().max(1));
        let disk_count = (topology.members.len() / replicas).max(1) as u64;
        let used =
            disk_admission::used_percent(disk, settings.new_device_capacity_percent).unwrap_or(0);
        self.sender_quotas.disk_used_percent.store(used, Relaxed);
        let admission = DiskAdmission::new(
            disk,
            disk_count,
            new_device_bytes,
            settings.new_device_capacity_percent,
        );
        let admission = Some(admission).filter(|admission| *admission != disk_admission::UNLIMITED);
        self.sender_quotas
            .is_enforcing
            .store(!heavy_senders.is_empty() || admission.is_some(), Relaxed);
        *self.sender_quotas.heavy_senders.write() = heavy_senders;
        *self.sender_quotas.admission.lock() = admission;
    }

    /// Takes what another leader has counted.
    pub(crate) fn on_usage_report(&self, report: ShardUsageReport) {
        self.sender_quotas.usage.lock().record_remote(report, Instant::now());
    }

    /// Why a message is not stored that there would be room for in its mailbox; `None` for one that is.
    pub(crate) fn check_admission(&self, enqueue: &Enqueue) -> Option<Outcome> {
        if !enqueue.origin.counts_toward_sender_quota()
            || !self.sender_quotas.is_enforcing.load(Relaxed)
        {
            return None;
        }
        let topology = self.deps.topology.borrow().clone()?;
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

    /// Whether the disks have room for so much of such a sender.
    pub(crate) fn has_space(&self, origin: MessageOrigin, bytes: u64) -> bool {
        let admission = *self.sender_quotas.admission.lock();
        admission
            .is_none_or(|admission| admission.admits(origin == MessageOrigin::NewDevice, bytes))
    }

    /// See [`heliograph_cluster_api::Relay::disk_used_percent`].
    pub(crate) fn disk_used_percent(&self) -> u8 {
        self.sender_quotas.disk_used_percent.load(Relaxed)
    }

    /// Whether as much of a sender waits as may.
    pub(crate) fn is_over_quota(&self, topology: &Topology, sender: &DeviceId) -> bool {
        let total =
            self.sender_quotas.heavy_senders.read().get(&sender_hash(sender.as_str())).copied();
        total.is_some_and(|total| {
            let mailbox = topology.key_hasher().mailbox(sender);
            let quota = topology.settings.runtime.quotas.get(&mailbox).copied().unwrap_or_default();
            sender_limit(topology, &quota).is_reached(total)
        })
    }

    /// Whether a message was accepted before: then it is answered as it was.
    fn is_duplicate(&self, shard: ShardId, enqueue: &Enqueue) -> bool {
        let Some(shard) = self.deps.shards.get(shard) else { return false };
        let (fingerprint, sender) = (enqueue.fingerprint, enqueue.sender_fingerprint);
        let found = shard.read(|rows| queries::find_by_id(rows, &enqueue.mailbox, fingerprint));
        shard.removal_reason(fingerprint, sender).is_some()
            || found.is_ok_and(|found| found.iter().any(|message| message.sender == enqueue.sender))
    }
}

/// What a device with this quota may have.
fn sender_limit(topology: &Topology, quota: &Quota) -> SenderLimit {
    let settings = &topology.settings.runtime;
    let messages = quota.stored_messages.unwrap_or(settings.sender_messages);
    SenderLimit::new(messages, quota.stored_bytes.unwrap_or(settings.sender_bytes))
}
