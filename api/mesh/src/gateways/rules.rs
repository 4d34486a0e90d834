//! What becomes of a gateway's jobs.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use heliograph_cluster_api::entities::{
    EntityHandler, EntityKind, EntityMessage, HandlerError, Row, Transaction, TxnError,
};
use serde::{Deserialize, Serialize};

use super::rows::{
    AirtimeLog, AnnouncementRow, GATEWAY_KIND, GATEWAY_LIST_KIND, GatewayCountRow, JobKeyRow,
    LastLoginRow, LastSenderRow, NeighborRow, PasswordHash, PausedRow, TransmitJob,
    gateway_list_entity,
};
use crate::{
    node_set::parse_hex_number,
    nodes::{self, rows::DeliveryId},
};

/// What may wait at one gateway, sealed and as much in clear, as it may take the one alone: some hours of airtime. What does
/// not fit is asked of another one.
const MAX_JOBS: usize = 300;
/// How many jobs of each kind are looked at ahead.
const JOB_LOOKAHEAD: usize = 16;
/// Radios that are listed of one gateway: they remember 80 to 250 themselves.
const MAX_NEIGHBORS: usize = 500;
/// How long a radio is listed after it was heard last.
const NEIGHBOR_TTL: Duration = Duration::from_secs(30 * 24 * 60 * 60);
/// How long radios remember who a web user is, as far as we rely on it.
pub(crate) const ANNOUNCEMENT_TTL: Duration = Duration::from_secs(24 * 60 * 60);
/// Web users who write through one gateway at a time: radios remember 80 to 250 nodes, and most of them are to be their
/// own.
pub(crate) const MAX_ACTIVE_SENDERS: usize = 20;
/// How long somebody counts as one of them after their last message there.
const ACTIVE_SENDER_TTL: Duration = Duration::from_secs(60 * 60);
/// Gateways that are listed.
const MAX_GATEWAYS: usize = 1_000;

/// What a gateway is told.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum GatewayMessage {
    /// It is to transmit this.
    Transmit(TransmitJob),
    /// It is not to transmit it any more.
    #[serde(rename = "Withdraw")]
    Cancel(DeliveryId),
    /// The time of a row is over.
    #[serde(rename = "Forget")]
    ExpireRow(String),
}
impl Row for GatewayMessage {}

/// What is next, and who was announced.
#[derive(Clone, Debug, Default)]
pub(crate) struct TransmitSchedule {
    /// Jobs and where they lie, the first first.
    pub(crate) jobs: Vec<(Bytes, TransmitJob)>,
    /// Numbers of web users who need no announcement.
    pub(crate) announced: Vec<u32>,
    /// How many of them have written within the last hour.
    pub(crate) active_senders: usize,
    /// By which password it gets in.
    pub(crate) password_hash: Option<PasswordHash>,
    /// What it has transmitted.
    pub(crate) airtime_log: AirtimeLog,
    /// Whether an operator has it transmit nothing.
    pub(crate) is_paused: bool,
}

impl TransmitSchedule {
    /// Whether it can transmit this now: radios know its writer, have room for them, or need not know them.
    pub(crate) fn can_transmit(&self, job: &TransmitJob) -> bool {
        let is_known = self.announced.contains(&job.sender.number);
        self.active_senders < MAX_ACTIVE_SENDERS || is_known || !job.content.is_encrypted
    }
}

/// Lets a radio in with this password, or with none any more. Answers whether it had one.
pub(crate) fn set_password(
    txn: &mut Transaction<'_>,
    password_hash: Option<PasswordHash>,
) -> Result<bool, TxnError> {
    let had_password = txn.get::<PasswordHash>("")?.is_some();
    match password_hash {
        Some(password_hash) => txn.put("", &password_hash),
        None => txn.delete(""),
    }
    Ok(had_password)
}

/// What there is of a gateway.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct GatewayStatus {
    /// Messages that it is to transmit.
    pub(crate) queued: usize,
    /// Since when the first of them waits, in milliseconds since the Unix epoch.
    pub(crate) oldest_queued_ms: Option<u64>,
    /// Radios that it hears.
    pub(crate) neighbors: usize,
    /// How long it was in the air within the last hour.
    pub(crate) airtime: Duration,
    /// Whether an operator has it transmit nothing.
    pub(crate) is_paused: bool,
}

/// See [`GatewayStatus`].
pub(crate) fn read_status(txn: &mut Transaction<'_>) -> Result<GatewayStatus, TxnError> {
    let jobs = list_jobs(txn)?;
    let oldest_queued_ms = jobs.first().and_then(|(key, _)| job_queued_at_ms(key));
    let neighbors = txn.scan::<NeighborRow>("h/", "h0", MAX_NEIGHBORS)?.len();
    let is_paused = txn.get::<PausedRow>(PausedRow::KEY)?.is_some();
    let airtime_log: AirtimeLog = txn.get(AirtimeLog::KEY)?.unwrap_or_default();
    let airtime = airtime_log.last_hour_total(txn.wall_clock()?);
    Ok(GatewayStatus { queued: jobs.len(), oldest_queued_ms, neighbors, airtime, is_paused })
}

/// All that waits, by when it came.
fn list_jobs(txn: &mut Transaction<'_>) -> Result<Vec<(Bytes, TransmitJob)>, TxnError> {
    txn.scan("j/", "j0", 2 * MAX_JOBS)
}

/// Since when the job at this place waits.
pub(crate) fn job_queued_at_ms(key: &[u8]) -> Option<u64> {
    u64::from_str_radix(str::from_utf8(key.get(2..18)?).ok()?, 16).ok()
}

/// Has the gateway transmit nothing, or go on.
pub(crate) fn set_paused(txn: &mut Transaction<'_>, is_paused: bool) -> Result<(), TxnError> {
    match is_paused {
        true => txn.put(PausedRow::KEY, &PausedRow),
        false => txn.delete(PausedRow::KEY),
    }
    Ok(())
}

/// What the gateway is to do next.
pub(crate) fn read_schedule(txn: &mut Transaction<'_>) -> Result<TransmitSchedule, TxnError> {
    let now = txn.now()?;
    let is_unexpired = |at_ms: u64| now.saturating_sub(at_ms) < ANNOUNCEMENT_TTL.as_millis() as u64;
    let announcements = txn.scan::<AnnouncementRow>("a/", "a0", usize::MAX)?;
    let is_active = |at_ms: u64| now.saturating_sub(at_ms) < ACTIVE_SENDER_TTL.as_millis() as u64;
    let active_senders = announcements
        .iter()
        .filter(|(_, AnnouncementRow(_, last_sent_ms))| is_active(*last_sent_ms))
        .count();
    let unexpired =
        announcements.iter().filter(|(_, AnnouncementRow(at_ms, _))| is_unexpired(*at_ms));
    let announced = unexpired.filter_map(|(key, _)| parse_hex_number(&key[2..])).collect();
    let mut schedule = TransmitSchedule {
        jobs: Vec::new(),
        announced,
        active_senders,
        password_hash: txn.get("")?,
        airtime_log: txn.get(AirtimeLog::KEY)?.unwrap_or_default(),
        is_paused: txn.get::<PausedRow>(PausedRow::KEY)?.is_some(),
    };
    if !schedule.is_paused {
        let LastSenderRow(last_sender) = txn.get(LastSenderRow::KEY)?.unwrap_or_default();
        // Whoever has to wait for room holds up nobody behind.
        let jobs = list_jobs(txn)?.into_iter().filter(|(_, job)| schedule.can_transmit(job));
        schedule.jobs = round_robin(jobs, last_sender);
    }
    Ok(schedule)
}

/// The next jobs of each kind. Writers take turns, by their numbers and from the one on who had the last: else whoever writes
/// to a hundred radios at once has the air for hours.
fn round_robin(
    jobs: impl Iterator<Item = (Bytes, TransmitJob)>,
    last_sender: u32,
) -> Vec<(Bytes, TransmitJob)> {
    let mut rounds = BTreeMap::<(bool, u32), usize>::new();
    let mut jobs: Vec<_> = jobs
        .map(|(key, job)| {
            let number = job.sender.number;
            let round = rounds.entry((job.content.is_encrypted, number)).or_default();
            *round += 1;
            ((*round, number.wrapping_sub(last_sender).wrapping_sub(1)), (key, job))
        })
        .collect();
    jobs.sort_by_key(|(rank, _)| *rank);
    let mut counts = [0; 2];
    jobs.retain(|(_, (_, job))| {
        let counts = &mut counts[usize::from(job.content.is_encrypted)];
        *counts += 1;
        *counts <= JOB_LOOKAHEAD
    });
    jobs.into_iter().map(|(_, job)| job).collect()
}

/// The gateway has taken something that is in the air for so long.
pub(crate) fn record_airtime(txn: &mut Transaction<'_>, airtime: Duration) -> Result<(), TxnError> {
    let mut airtime_log: AirtimeLog = txn.get(AirtimeLog::KEY)?.unwrap_or_default();
    airtime_log.record(txn.wall_clock()?, airtime);
    txn.put(AirtimeLog::KEY, &airtime_log);
    Ok(())
}

/// The gateway has taken the job at `place`.
pub(crate) fn complete_job(
    txn: &mut Transaction<'_>,
    key: &[u8],
    gateway: u32,
) -> Result<(), TxnError> {
    let Some(job) = txn.get::<TransmitJob>(key)? else { return Ok(()) };
    let message = nodes::NodeMessage::Transmitted(job.delivery_id, gateway, job.content.packet_id);
    txn.send_to_entity(&nodes::node_entity(job.to), &message);
    txn.delete(key);
    txn.delete(format!("w/{}", job.delivery_id));
    txn.put(LastSenderRow::KEY, &LastSenderRow(job.sender.number));
    let announcement_key = format!("a/{:08x}", job.sender.number);
    if let Some(AnnouncementRow(at_ms, _)) = txn.get(&announcement_key)? {
        let now = txn.now()?;
        txn.put(announcement_key, &AnnouncementRow(at_ms, now));
    }
    Ok(())
}

/// The gateway has announced a web user.
pub(crate) fn record_announcement(txn: &mut Transaction<'_>, number: u32) -> Result<(), TxnError> {
    let key = format!("a/{number:08x}");
    let now = txn.now()?;
    txn.put(&key, &AnnouncementRow(now, now));
    txn.set_timer(&key, ANNOUNCEMENT_TTL, &GatewayMessage::ExpireRow(key.clone()));
    Ok(())
}

/// Whether this radio is listed, or can be.
pub(crate) fn can_list_neighbor(txn: &mut Transaction<'_>, number: u32) -> Result<bool, TxnError> {
    let is_known = txn.get::<NeighborRow>(format!("h/{number:08x}"))?.is_some();
    Ok(is_known || txn.scan::<NeighborRow>("h/", "h0", MAX_NEIGHBORS)?.len() < MAX_NEIGHBORS)
}

/// The gateway hears a radio that has said who it is.
pub(crate) fn record_neighbor(
    txn: &mut Transaction<'_>,
    number: u32,
    neighbor: &NeighborRow,
) -> Result<(), TxnError> {
    if can_list_neighbor(txn, number)? {
        let key = format!("h/{number:08x}");
        let position = txn.get::<NeighborRow>(&key)?.and_then(|existing| existing.position);
        txn.put(&key, &NeighborRow { position, ..neighbor.clone() });
        txn.set_timer(&key, NEIGHBOR_TTL, &GatewayMessage::ExpireRow(key.clone()));
    }
    Ok(())
}

/// A radio that the gateway hears has told where it is.
pub(crate) fn record_position(
    txn: &mut Transaction<'_>,
    number: u32,
    position: nodes::rows::GeoPosition,
) -> Result<(), TxnError> {
    let key = format!("h/{number:08x}");
    if let Some(existing) = txn.get::<NeighborRow>(&key)? {
        let last_heard_ms = txn.wall_clock()?;
        txn.put(&key, &NeighborRow { position: Some(position), last_heard_ms, ..existing });
    }
    Ok(())
}

/// The radios that the gateway hears, and that want to be known, by number.
pub(crate) fn list_neighbors(
    txn: &mut Transaction<'_>,
) -> Result<Vec<(u32, NeighborRow)>, TxnError> {
    let entries = txn.scan::<NeighborRow>("h/", "h0", usize::MAX)?;
    let parse_entry = |(key, neighbor): (Bytes, _)| Some((parse_hex_number(&key[2..])?, neighbor));
    let entries = entries.into_iter().filter(|(_, neighbor)| neighbor.user.is_public());
    Ok(entries.filter_map(parse_entry).collect())
}

/// The gateway signs in.
pub(crate) fn record_login(txn: &mut Transaction<'_>) -> Result<(), TxnError> {
    let now = txn.wall_clock()?;
    txn.send_to_entity(&gateway_list_entity(), &LastLoginRow(now));
    Ok(())
}

/// All gateways, by number, and when they signed in last.
pub(crate) fn list_gateways(txn: &mut Transaction<'_>) -> Result<Vec<(u32, u64)>, TxnError> {
    let entries = txn.scan::<LastLoginRow>("", "g", MAX_GATEWAYS)?;
    Ok(entries
        .iter()
        .filter_map(|(key, LastLoginRow(at_ms))| Some((parse_hex_number(key)?, *at_ms)))
        .collect())
}

fn enqueue_job(txn: &mut Transaction<'_>, job: &TransmitJob) -> Result<(), TxnError> {
    if let Some(JobKeyRow(key)) = txn.get(format!("w/{}", job.delivery_id))?
        && txn
            .get::<TransmitJob>(&key)?
            .is_some_and(|existing| existing.content.packet_id == job.content.packet_id)
    {
        // It keeps its turn.
        return Ok(());
    }
    cancel_job(txn, job.delivery_id)?;
    if job.needs_announcement {
        // Then the announcement comes before it, once.
        txn.delete(format!("a/{:08x}", job.sender.number));
    }
    let mut queued = list_jobs(txn)?;
    queued.retain(|(_, candidate)| candidate.content.is_encrypted == job.content.is_encrypted);
    if queued.len() >= MAX_JOBS {
        // Whoever has the most there makes room for who has less: the last one goes, as if it had not fitted.
        let jobs_of_sender = |candidate: &TransmitJob| {
            let has_same_sender =
                |(_, other): &&(_, TransmitJob)| other.sender.number == candidate.sender.number;
            queued.iter().filter(has_same_sender).count()
        };
        match queued
            .iter()
            .map(|(_, candidate)| candidate)
            .max_by_key(|candidate| jobs_of_sender(candidate))
        {
            Some(victim) if jobs_of_sender(victim) > jobs_of_sender(job) + 1 => {
                cancel_job(txn, victim.delivery_id)?
            }
            _ => return Ok(()),
        }
    }
    let key = format!("j/{:016x}{}", txn.wall_clock()?, job.delivery_id);
    txn.put(format!("w/{}", job.delivery_id), &JobKeyRow(key.clone()));
    txn.put(key, job);
    Ok(())
}

fn cancel_job(txn: &mut Transaction<'_>, delivery_id: DeliveryId) -> Result<(), TxnError> {
    let index_key = format!("w/{delivery_id}");
    if let Some(JobKeyRow(key)) = txn.get(&index_key)? {
        txn.delete(key);
        txn.delete(index_key);
    }
    Ok(())
}

/// Gateways, which are told what to do.
pub(crate) struct GatewayHandler;

impl EntityHandler for GatewayHandler {
    fn kind(&self) -> EntityKind {
        GATEWAY_KIND
    }

    fn on_message(
        &self,
        txn: &mut Transaction<'_>,
        message: &EntityMessage,
    ) -> Result<(), HandlerError> {
        match message.decode()? {
            GatewayMessage::Transmit(job) => enqueue_job(txn, &job)?,
            GatewayMessage::Cancel(delivery_id) => cancel_job(txn, delivery_id)?,
            GatewayMessage::ExpireRow(key) => txn.delete(key),
        }
        Ok(())
    }
}

/// The list of gateways, which each tells that it is there.
pub(crate) struct GatewayListHandler;

impl EntityHandler for GatewayListHandler {
    fn kind(&self) -> EntityKind {
        GATEWAY_LIST_KIND
    }

    fn on_message(
        &self,
        txn: &mut Transaction<'_>,
        message: &EntityMessage,
    ) -> Result<(), HandlerError> {
        let last_login: LastLoginRow = message.decode()?;
        let key = message.from.key.as_str();
        if txn.get::<LastLoginRow>(key)?.is_none() {
            let GatewayCountRow(count) = txn.get(GatewayCountRow::KEY)?.unwrap_or_default();
            if count >= MAX_GATEWAYS {
                return Ok(());
            }
            txn.put(GatewayCountRow::KEY, &GatewayCountRow(count + 1));
        }
        txn.put(key, &last_login);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        gateways::gateway_entity, messages::rows::PacketContent, nodes::SenderInfo,
        test_world::TestWorld,
    };

    /// Has a gateway transmit what this web user wrote.
    fn submit_job(world: &mut TestWorld, number: u32, content: PacketContent) {
        let delivery_id = DeliveryId(number, content.packet_id, 8);
        let sender = SenderInfo { number, key: [1; 32], name: "Alice".into(), announcement_id: 1 };
        let job = TransmitJob {
            delivery_id,
            to: 8,
            sender,
            content,
            hop_limit: 3,
            needs_announcement: false,
        };
        let message = GatewayMessage::Transmit(job);
        let send = |txn: &mut Transaction<'_>| {
            txn.send_to_entity(&gateway_entity(9), &message);
            Ok::<_, TxnError>(())
        };
        world.transact(&gateway_entity(1), send).unwrap();
    }

    #[test]
    fn full_queue_still_accepts_plaintext_and_other_senders() {
        let mut world = TestWorld::default();
        for packet in 0..=MAX_JOBS as u32 {
            submit_job(&mut world, 7, PacketContent::encrypted(packet, vec![7; 40]));
        }
        submit_job(&mut world, 7, PacketContent::plaintext("m", "hi".into()));
        let jobs = world.transact(&gateway_entity(9), read_schedule).unwrap().jobs;
        let plaintext = jobs.iter().filter(|(_, job)| !job.content.is_encrypted).count();
        assert_eq!((jobs.len(), plaintext), (JOB_LOOKAHEAD + 1, 1));
        submit_job(&mut world, 8, PacketContent::encrypted(1, vec![7; 40]));
        let jobs = world.transact(&gateway_entity(9), read_schedule).unwrap().jobs;
        assert!(jobs.iter().any(|(_, job)| job.sender.number == 8));
        assert_eq!(world.transact(&gateway_entity(9), read_status).unwrap().queued, MAX_JOBS + 1);
    }

    #[test]
    fn senders_are_served_round_robin() {
        let mut world = TestWorld::default();
        for (number, packets) in [(8, 0..100), (7, 100..102), (9, 102..103)] {
            for packet in packets {
                submit_job(&mut world, number, PacketContent::encrypted(packet, vec![7; 40]));
            }
        }
        let order = [(); 6].map(|()| {
            let (key, job) =
                world.transact(&gateway_entity(9), read_schedule).unwrap().jobs.remove(0);
            world.transact(&gateway_entity(9), |txn| complete_job(txn, &key, 9)).unwrap();
            job.sender.number
        });
        assert_eq!(order, [7, 8, 9, 7, 8, 8]);
    }

    #[test]
    fn gateway_list_is_capped_at_1000() {
        let mut world = TestWorld::default();
        let mut log_in = |number| {
            world.advance(Duration::from_secs(1));
            world.transact(&gateway_entity(number), record_login).unwrap();
        };
        (0..=1_000).for_each(&mut log_in);
        // Who comes again takes no room, and was there later.
        log_in(0);
        let gateways = world.transact(&gateway_list_entity(), list_gateways).unwrap();
        assert_eq!((gateways.len(), gateways[0].0, gateways[999].0), (1_000, 0, 999));
        assert!(gateways[0].1 > gateways[999].1);
    }
}
