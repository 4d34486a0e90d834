//! What a connected gateway is given next, as a function of its jobs, of what it has asked for, and of the time.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use heliograph_mesh_wire::{Channel, Envelope};
use metrics::histogram;
use tokio::time::Instant;

use super::{
    airtime::AirtimeModel,
    rows::{PasswordHash, TransmitJob},
    rules::{self, TransmitSchedule},
};
use crate::{
    metrics::AIRTIME_SECONDS,
    mqtt::{Downlink, TopicFilters},
    nodes::SenderInfo,
    packets,
};

/// Envelopes that a gateway may have without having said that it took them: it has a queue of 16 and drops what is
/// above in silence, and each text brings an acknowledgement, and one of that.
const MAX_IN_FLIGHT: usize = 4;
/// Acknowledgements that wait for their turn; a radio repeats what got none.
const MAX_QUEUED_ACKS: usize = 16;
/// The shortest pause between two packets.
const MIN_PACKET_INTERVAL: Duration = Duration::from_secs(2);
/// What an acknowledgement carries.
const ACK_BYTES: usize = 13;
/// What stands beside a text that a radio seals itself.
const TEXT_OVERHEAD_BYTES: usize = 20;

/// What an envelope that was given out is for.
pub(super) enum DownlinkKind {
    Job(Bytes),
    Announcement(u32),
    Ack,
}

/// What is to be done next.
pub(super) enum SchedulerAction {
    Send(Downlink),
    WaitUntil(Instant),
    Idle,
}

/// See the module.
#[derive(Default)]
pub(super) struct DownlinkScheduler {
    schedule: TransmitSchedule,
    filters: TopicFilters,
    /// Places of jobs that the gateway has, and has not taken.
    dispatched_jobs: BTreeSet<Bytes>,
    acks: VecDeque<Envelope>,
    /// The relay's own node, where radios there do not know it: they meet it before the first web user.
    service_sender: Option<Box<SenderInfo>>,
    /// What it is for, and how long it is in the air.
    in_flight: BTreeMap<u64, (DownlinkKind, Duration)>,
    last_id: u64,
    /// When the next packet may go out.
    next_send_at: Option<Instant>,
}

impl DownlinkScheduler {
    /// For a gateway that came in with this.
    pub(super) fn new(password_hash: Option<PasswordHash>) -> Self {
        Self {
            schedule: TransmitSchedule { password_hash, ..TransmitSchedule::default() },
            ..Self::default()
        }
    }

    /// By what a gateway gets in now.
    pub(super) fn password_hash(&self) -> Option<PasswordHash> {
        self.schedule.password_hash
    }

    /// The gateway asks for this now.
    pub(super) fn filters(&mut self, filters: TopicFilters) {
        self.filters = filters;
    }

    /// Adds an acknowledgement.
    pub(super) fn enqueue_ack(&mut self, ack: Envelope) {
        if self.acks.len() < MAX_QUEUED_ACKS {
            self.acks.push_back(ack);
        }
    }

    /// Web users that were announced, and the gateway has not said yet that it took that.
    pub(super) fn pending_announcements(&self) -> Vec<u32> {
        let number = |(kind, _): &(DownlinkKind, Duration)| match kind {
            DownlinkKind::Announcement(number) => Some(*number),
            _ => None,
        };
        self.in_flight.values().filter_map(number).collect()
    }

    /// Whether it is about to announce the relay's own node.
    pub(super) fn has_service_announcement(&self) -> bool {
        self.service_sender.is_some()
    }

    /// What there is to do has changed.
    pub(super) fn set_schedule(
        &mut self,
        schedule: TransmitSchedule,
        service_sender: Option<SenderInfo>,
    ) {
        let keys: BTreeSet<_> = schedule.jobs.iter().map(|(key, _)| key.clone()).collect();
        self.dispatched_jobs.retain(|key| keys.contains(key));
        self.schedule = schedule;
        self.service_sender = self.service_sender.take().or(service_sender.map(Box::new));
    }

    /// The gateway has taken what has this id. Answers what it was for, and how long it is in the air.
    pub(super) fn in_flight(&mut self, id: u64) -> Option<(DownlinkKind, Duration)> {
        self.in_flight.remove(&id)
    }

    /// That a job was taken is noted, or nobody knows: then it goes out once more, and radios know it again by its id.
    pub(super) fn finish_job(&mut self, key: &Bytes, is_recorded: bool) {
        self.dispatched_jobs.remove(key);
        if is_recorded {
            self.schedule.jobs.retain(|(other, _)| other != key);
        }
    }

    /// What the gateway is given now; `now_ms` is the same in milliseconds since the Unix epoch. Messages wait where it has
    /// transmitted for its hour.
    pub(super) fn next_action(
        &mut self,
        channel: &Channel,
        (now, now_ms): (Instant, u64),
    ) -> SchedulerAction {
        if self.in_flight.len() >= MAX_IN_FLIGHT {
            return SchedulerAction::Idle;
        }
        let accepts_encrypted = self.filters.accepts_encrypted(channel.name());
        let model = AirtimeModel::new(self.filters.root(), channel.name());
        let airtime_log = &self.schedule.airtime_log;
        let available_at_ms = airtime_log.available_at_ms(now_ms, model.budget);
        // Nobody waits for an acknowledgement for long: they go out as long as the radio transmits at all.
        let is_over_duty_cycle = airtime_log.available_at_ms(now_ms, 2 * model.budget).is_some();
        if !accepts_encrypted || is_over_duty_cycle || self.schedule.is_paused {
            self.acks.clear();
        }
        let job = self.next_job(accepts_encrypted);
        if self.acks.is_empty() {
            match available_at_ms {
                _ if job.is_none() => return SchedulerAction::Idle,
                Some(at_ms) => {
                    return SchedulerAction::WaitUntil(now + Duration::from_millis(at_ms - now_ms));
                }
                None => {}
            }
        }
        if let Some(next_send_at) = self.next_send_at.filter(|next_send_at| *next_send_at > now) {
            return SchedulerAction::WaitUntil(next_send_at);
        }
        let (kind, packet) = match (self.acks.pop_front(), job) {
            (Some(ack), _) => (DownlinkKind::Ack, to_outbound_packet(&ack)),
            (None, Some((key, job))) => self.start_job(key, &job, channel),
            (None, None) => return SchedulerAction::Idle,
        };
        let mut airtime = model.time_on_air(packet.on_air_bytes);
        if let DownlinkKind::Job(_) = kind {
            // The radio passes on its acknowledgement as well.
            airtime += model.time_on_air(ACK_BYTES);
        }
        histogram!(AIRTIME_SECONDS).record(airtime);
        self.next_send_at = Some(now + airtime.max(MIN_PACKET_INTERVAL));
        self.last_id += 1;
        self.in_flight.insert(self.last_id, (kind, airtime));
        let OutboundPacket { topic, payload, .. } = packet;
        SchedulerAction::Send(Downlink { id: self.last_id, topic, payload, needs_ack: true })
    }

    /// The first job that the gateway can take. What it has not asked for it is not given: its channel may take nothing
    /// from the Internet, and texts in clear still go.
    fn next_job(&self, accepts_encrypted: bool) -> Option<(Bytes, TransmitJob)> {
        let accepts_text = self.filters.accepts_text();
        let accepts = |job: &TransmitJob| {
            if job.content.is_encrypted { accepts_encrypted } else { accepts_text }
        };
        let mut jobs =
            self.schedule.jobs.iter().filter(|(key, _)| !self.dispatched_jobs.contains(key));
        jobs.find(|(_, job)| self.schedule.can_transmit(job) && accepts(job)).cloned()
    }

    /// Begins with a job: whom radios there do not know they meet first.
    fn start_job(
        &mut self,
        key: Bytes,
        job: &TransmitJob,
        channel: &Channel,
    ) -> (DownlinkKind, OutboundPacket) {
        if job.content.is_encrypted {
            let is_announced = self.schedule.announced.contains(&job.sender.number);
            let service_sender = self.service_sender.take().map(|service_sender| *service_sender);
            let unannounced =
                service_sender.or_else(|| (!is_announced).then(|| job.sender.clone()));
            if let Some(unannounced) = unannounced {
                self.schedule.announced.push(unannounced.number);
                let announcement = packets::announcement_envelope(&unannounced, channel);
                return (
                    DownlinkKind::Announcement(unannounced.number),
                    to_outbound_packet(&announcement),
                );
            }
        }
        self.dispatched_jobs.insert(key.clone());
        let packet = match job.content.is_encrypted {
            true => to_outbound_packet(&packets::message_envelope(job)),
            false => {
                let (topic, payload) =
                    packets::text_document(job, rules::job_queued_at_ms(&key).unwrap_or_default());
                let on_air_bytes = job.sender.name.len() + job.content.payload.len();
                OutboundPacket { topic, payload, on_air_bytes: TEXT_OVERHEAD_BYTES + on_air_bytes }
            }
        };
        (DownlinkKind::Job(key), packet)
    }
}

/// Something for a gateway, and how many bytes of it its radio sends behind the header.
struct OutboundPacket {
    topic: String,
    payload: Bytes,
    on_air_bytes: usize,
}

fn to_outbound_packet(envelope: &Envelope) -> OutboundPacket {
    let Envelope { packet, channel_id, gateway_id } = envelope;
    let encrypted = packet.as_ref().and_then(|packet| packet.encrypted());
    OutboundPacket {
        topic: format!("/2/e/{channel_id}/{gateway_id}"),
        payload: envelope.to_bytes(),
        on_air_bytes: encrypted.map_or(0, Bytes::len),
    }
}

#[cfg(test)]
mod tests {
    use heliograph_cluster_api::entities::{Transaction, TxnError};
    use heliograph_mesh_wire::{Data, NodeNum, PacketBuilder};

    use super::*;
    use crate::{
        gateways::{GatewayMessage, gateway_entity},
        messages::rows::PacketContent,
        mqtt::SubscriptionOptions,
        nodes::rows::DeliveryId,
        test_world::TestWorld,
    };

    fn channel() -> Channel {
        Channel::new("LongFast", &[1]).unwrap()
    }

    /// A message of a web user whom radios know.
    fn job(content: PacketContent) -> (Bytes, TransmitJob) {
        let sender =
            SenderInfo { number: 7, key: [1; 32], name: "Alice [web]".into(), announcement_id: 1 };
        let delivery_id = DeliveryId(7, content.packet_id, 8);
        let key = format!("j/{:016x}{delivery_id}", 0);
        (
            key.into(),
            TransmitJob {
                delivery_id,
                to: 8,
                sender,
                content,
                hop_limit: 3,
                needs_announcement: false,
            },
        )
    }

    /// A gateway that asks for that, with a message that is sealed and one that is not.
    fn scheduler_with(filters: &[&str]) -> DownlinkScheduler {
        let jobs = vec![
            job(PacketContent::encrypted(5, vec![7; 84])),
            job(PacketContent::plaintext("m", "hi".into())),
        ];
        let mut scheduler = DownlinkScheduler::new(None);
        scheduler.set_schedule(
            TransmitSchedule { jobs, announced: vec![7], ..TransmitSchedule::default() },
            None,
        );
        let mut subscriptions = TopicFilters::default();
        for filter in filters {
            subscriptions
                .add(filter, SubscriptionOptions { requires_ack: true, echo: true })
                .unwrap();
        }
        scheduler.filters(subscriptions);
        scheduler
    }

    /// That a radio's message arrived.
    fn ack_envelope() -> Envelope {
        let outgoing = PacketBuilder::new(NodeNum(7), NodeNum(8), 9);
        outgoing.channel_envelope(&channel(), &Data::ack(3), NodeNum(7))
    }

    /// Topics of all that it is given while it takes each.
    fn drain_topics(scheduler: &mut DownlinkScheduler) -> Vec<String> {
        let (mut topics, mut now) = (Vec::new(), Instant::now());
        loop {
            match scheduler.next_action(&channel(), (now, 0)) {
                SchedulerAction::Send(downlink) => {
                    scheduler.in_flight(downlink.id);
                    topics.push(downlink.topic);
                }
                SchedulerAction::WaitUntil(at) => now = at,
                SchedulerAction::Idle => return topics,
            }
        }
    }

    #[test]
    fn gateway_receives_only_subscribed_topics() {
        let [encrypted, text] = ["/2/e/PKI/!00000007", "mesh/outbound/!00000008"];
        let ack = "/2/e/LongFast/!00000007";
        for (filters, expected) in [
            (&["msh/2/e/#", "mesh/outbound/+"][..], &[ack, encrypted, text][..]),
            (&["msh/2/e/PKI/+", "msh/2/e/LongFast/+"], &[ack, encrypted]),
            // Its first channel takes nothing from the Internet.
            (&["msh/2/e/PKI/+", "msh/2/e/Other/+", "mesh/outbound/+"], &[text]),
            (&["mesh/outbound/+"], &[text]),
        ] {
            let mut scheduler = scheduler_with(filters);
            (0..9).for_each(|_| scheduler.enqueue_ack(ack_envelope()));
            let mut topics = drain_topics(&mut scheduler);
            topics.dedup();
            assert_eq!(topics, expected, "{filters:?}");
        }
    }

    #[test]
    fn paused_gateway_receives_no_downlinks() {
        let mut scheduler = scheduler_with(&["msh/2/e/#", "mesh/outbound/+"]);
        scheduler.enqueue_ack(ack_envelope());
        let entity = gateway_entity(9);
        let mut world = TestWorld::default();
        let mut set_paused = |is_paused| {
            world.transact(&entity, |txn| rules::set_paused(txn, is_paused)).unwrap();
            world.transact(&entity, rules::read_schedule).unwrap()
        };
        scheduler.set_schedule(set_paused(true), None);
        assert_eq!(drain_topics(&mut scheduler), [""; 0]);
        scheduler.set_schedule(set_paused(false), None);
        scheduler.enqueue_ack(ack_envelope());
        assert_eq!(drain_topics(&mut scheduler).len(), 1, "the one that is still waited for");
    }

    /// Half of Europe's 360 seconds; a packet of 100 bytes and the acknowledgement that follows take one and a half.
    #[test]
    fn backlog_stays_within_hourly_airtime_budget() {
        let (mut world, entity, start) = (TestWorld::default(), gateway_entity(9), Instant::now());
        let send = |txn: &mut Transaction<'_>| -> Result<(), TxnError> {
            for packet in 0..150 {
                let (_, job) = job(PacketContent::encrypted(packet, vec![7; 84]));
                txn.send_to_entity(&gateway_entity(9), &GatewayMessage::Transmit(job));
            }
            rules::record_announcement(txn, 7)
        };
        world.transact(&entity, send).unwrap();
        let mut scheduler = scheduler_with(&["msh/EU_868/2/e/#"]);
        let mut times = Vec::new();
        loop {
            let read = |txn: &mut Transaction<'_>| {
                Ok::<_, TxnError>((rules::read_schedule(txn)?, txn.now()?))
            };
            let (schedule, now_ms) = world.transact(&entity, read).unwrap();
            scheduler.set_schedule(schedule, None);
            let now = start + Duration::from_millis(world.now_ms);
            match scheduler.next_action(&channel(), (now, now_ms)) {
                SchedulerAction::Send(downlink) => {
                    let (kind, airtime) = scheduler.in_flight(downlink.id).unwrap();
                    let DownlinkKind::Job(key) = kind else { panic!("they know her") };
                    let record = |txn: &mut Transaction<'_>| {
                        rules::record_airtime(txn, airtime)?;
                        rules::complete_job(txn, &key, 9)
                    };
                    world.transact(&entity, record).unwrap();
                    scheduler.finish_job(&key, true);
                    times.push(world.now_ms / 1000);
                }
                SchedulerAction::WaitUntil(at) => world.advance(at - now),
                SchedulerAction::Idle => break,
            }
        }
        assert_eq!(times.len(), 150, "the others waited");
        let in_first_hour = times.iter().filter(|at| **at < 3600).count();
        assert_eq!(in_first_hour, 122);
        assert!(times[149] < 2 * 3600);
    }
}
