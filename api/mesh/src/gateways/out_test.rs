use heliograph_contracts::entities::{Transaction, TxnError};
use heliograph_mesh_wire::{Data, NodeNum, PacketBuilder};

use super::*;
use crate::{
    gateways::{GatewayMessage, gateway_entity},
    messages::rows::PacketContent,
    mqtt::SubscriptionOptions,
    nodes::rows::DeliveryId,
    world_test::TestWorld,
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
        subscriptions.add(filter, SubscriptionOptions { requires_ack: true, echo: true }).unwrap();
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
        let read =
            |txn: &mut Transaction<'_>| Ok::<_, TxnError>((rules::read_schedule(txn)?, txn.now()?));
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
