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

use heliograph_contracts::{Feature, Quota};
use parking_lot::{Mutex, RwLock};
use tokio::time::Instant;

use super::{
    pressure::{self, Pressure},
    service::Service,
    sums::{Allowed, ShardSums, Sums, TOLD_MAX},
    wire::RelayNotice,
};
use crate::{
    Stored, Topology,
    context::Context,
    machine::{Enqueue, Origin, Outcome, Tally, queries, sender_hash},
    model::{DeviceId, ShardId},
};

/// How often leaders look and tell.
const LOOK: Duration = Duration::from_secs(1);

/// What a node knows of senders.
#[derive(Default)]
pub(super) struct Senders {
    sums: Mutex<Sums>,
    /// Those who may have all that somebody is allowed.
    much: RwLock<HashMap<u64, Tally>>,
    pressure: Mutex<Option<Pressure>>,
    disk_used_percent: AtomicU8,
    /// Whether somebody may be refused: mostly nobody is, and no message is looked at.
    is_bounded: AtomicBool,
}

impl Service {
    /// See the module. Runs until it is dropped.
    pub(crate) async fn keep_sums(self: Arc<Self>, context: Arc<Context>) {
        loop {
            tokio::time::sleep(LOOK).await;
            let topology = self.parts.topology.borrow().clone();
            if let Some(topology) = topology.filter(|known| known.has(Feature::Shaping)) {
                self.exchange(&topology, context.fitness.disk());
            }
        }
    }

    fn exchange(&self, topology: &Topology, disk: (u64, u64)) {
        let now = Instant::now();
        let counted = self.parts.shards.all().into_iter().filter_map(|shard| {
            let fence = shard.fence()?;
            let Stored { mut senders, newcomers_bytes } = shard.stored();
            // Those who have least are told of last.
            senders.sort_unstable_by_key(|(_, tally)| {
                std::cmp::Reverse((tally.messages, tally.bytes))
            });
            senders.truncate(TOLD_MAX);
            let newcomers_mib = newcomers_bytes >> 20;
            Some(ShardSums { shard: fence.shard, term: fence.term, senders, newcomers_mib })
        });
        let counted: Vec<_> = counted.collect();
        let news: Vec<ShardSums> = {
            let mut sums = self.senders.sums.lock();
            counted.into_iter().filter(|counted| sums.count(counted, now)).collect()
        };
        for sums in news {
            let others = topology.members.iter().map(|member| member.id);
            for node in others.filter(|node| *node != self.parts.local) {
                self.notify(node, sums.shard, RelayNotice::Sums(sums.clone()), 0);
            }
        }
        self.judge(topology, disk, now);
    }

    /// Finds out who has no more room.
    fn judge(&self, topology: &Topology, disk: (u64, u64), now: Instant) {
        let shape = &topology.settings.shape;
        let quotas = shape.quotas.values().map(|quota| allowed(topology, quota));
        let for_all = Allowed::new(shape.sender_messages, shape.sender_bytes);
        let least = quotas.fold(for_all, Allowed::or_less);
        let (much, newcomers) = {
            let mut sums = self.senders.sums.lock();
            (sums.much(least, now), sums.newcomers())
        };
        let replicas = topology.shards.first().map_or(1, |shard| shard.target.len().max(1));
        let parts = (topology.members.len() / replicas).max(1) as u64;
        let used = pressure::used_percent(disk, shape.newcomers_room).unwrap_or(0);
        self.senders.disk_used_percent.store(used, Relaxed);
        let pressure = Pressure::of(disk, parts, newcomers, shape.newcomers_room);
        let pressure = Some(pressure).filter(|pressure| *pressure != pressure::NONE);
        self.senders.is_bounded.store(!much.is_empty() || pressure.is_some(), Relaxed);
        *self.senders.much.write() = much;
        *self.senders.pressure.lock() = pressure;
    }

    /// Takes what another leader has counted.
    pub(crate) fn hear_sums(&self, sums: ShardSums) {
        self.senders.sums.lock().hear(sums, Instant::now());
    }

    /// Why a message is not stored that there would be room for in its mailbox; `None` for one that is.
    pub(super) fn refusal(&self, enqueue: &Enqueue) -> Option<Outcome> {
        if !enqueue.origin.is_counted() || !self.senders.is_bounded.load(Relaxed) {
            return None;
        }
        let topology = self.parts.topology.borrow().clone()?;
        let refusal = self.pressed(enqueue).or_else(|| {
            self.has_too_much(&topology, &enqueue.sender).then_some(Outcome::SenderFull)
        })?;
        let shard = topology.shard_of(enqueue.mailbox.slot());
        (!self.is_known(shard, enqueue)).then_some(refusal)
    }

    fn pressed(&self, enqueue: &Enqueue) -> Option<Outcome> {
        let blob = enqueue.blob.as_ref().map_or(0, |uploaded| uploaded.blob.bytes);
        let bytes = blob + enqueue.content.len() as u64;
        (!self.has_space(enqueue.origin, bytes)).then_some(Outcome::NoRoom)
    }

    /// Whether the disks have room for so much of such a sender.
    pub(super) fn has_space(&self, origin: Origin, bytes: u64) -> bool {
        let pressure = *self.senders.pressure.lock();
        pressure.is_none_or(|pressure| pressure.admits(origin == Origin::Newcomer, bytes))
    }

    /// See [`heliograph_contracts::Relay::disk_used_percent`].
    pub(super) fn disk_used_percent(&self) -> u8 {
        self.senders.disk_used_percent.load(Relaxed)
    }

    /// Whether as much of a sender waits as may.
    pub(super) fn has_too_much(&self, topology: &Topology, sender: &DeviceId) -> bool {
        let tally = self.senders.much.read().get(&sender_hash(sender.as_str())).copied();
        tally.is_some_and(|tally| {
            let mailbox = topology.key_hasher().mailbox(sender);
            let quota = topology.settings.shape.quotas.get(&mailbox).copied().unwrap_or_default();
            allowed(topology, &quota).is_used_up(tally)
        })
    }

    /// Whether a message was accepted before: then it is answered as it was.
    fn is_known(&self, shard: ShardId, enqueue: &Enqueue) -> bool {
        let Some(shard) = self.parts.shards.get(shard) else { return false };
        let (fingerprint, sender) = (enqueue.fingerprint, enqueue.sender_fingerprint);
        let found = shard.read(|rows| queries::find_by_id(rows, &enqueue.mailbox, fingerprint));
        shard.left(fingerprint, sender).is_some()
            || found.is_ok_and(|found| found.iter().any(|one| one.sender == enqueue.sender))
    }
}

/// What a device with this quota may have.
fn allowed(topology: &Topology, quota: &Quota) -> Allowed {
    let shape = &topology.settings.shape;
    let messages = quota.stored_messages.unwrap_or(shape.sender_messages);
    Allowed::new(messages, quota.stored_bytes.unwrap_or(shape.sender_bytes))
}
