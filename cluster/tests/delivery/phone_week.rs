//! A simulated week of phones that sleep, are suspended with an open socket, roam between nodes and
//! lose coverage. No phone ever connects by itself: only a push notification wakes it.
//!
//! Each hour starts with a burst of activity. The clock skips the rest of the hour in one step,
//! because simulating the heartbeats of an idle cluster would take minutes.

use std::{collections::BTreeSet, ops::Range, time::Duration};

use heliograph_cluster_api::{MessageRef, MessageStatus, model::Message};
use heliograph_testkit::eventually;
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};
use tokio::time::{Instant, advance, sleep};

use crate::{
    seeds::seeds_or,
    simulate,
    support::{
        cluster::{Cluster, NODES, TEST_TIMEOUT, deadline},
        device::{Connection, Device, by_id},
        wake_ups::{WakeUps, register_phone},
    },
};

const HOUR: Duration = Duration::from_secs(3600);
/// Time for which a push service keeps a notification.
const PUSH_TTL: Duration = Duration::from_secs(24 * 3600);
const PHONES: usize = 8;
const STEP: Duration = Duration::from_millis(250);
/// Number of steps at the start of each hour in which messages are sent.
const SENDING_STEPS: usize = 16;
/// Number of further steps within which every phone with coverage must have all its messages.
const MAX_DELIVERY_STEPS: usize = 32;

struct Phone {
    device: Device,
    /// The app's socket and its node. The socket stays open while the app is suspended.
    socket: Option<(usize, Connection)>,
    /// Sockets that the phone left behind when it roamed. The relay still considers them open.
    abandoned: Vec<Connection>,
    /// The time until which the app runs.
    awake_until: Option<Instant>,
    /// The first hour in which the phone has coverage again.
    covered_from: u32,
    /// The expiry time of the notification that waits at the push service.
    notification: Option<Instant>,
    /// The accepted messages that the phone has not acknowledged.
    missing: BTreeSet<String>,
}

/// The number of times that each situation occurred.
#[derive(Debug, Default)]
struct Counts {
    messages: usize,
    reconnected: usize,
    resumed: usize,
    roamed: usize,
}

struct Week {
    cluster: Cluster,
    wake_ups: WakeUps,
    phones: Vec<Phone>,
    rng: SmallRng,
    hour: u32,
    /// The hours in which the first phone is switched off. It gets a message only in the first of
    /// them, so after a day only a repeated notification can wake it.
    switched_off: Range<u32>,
    counts: Counts,
    seed: u64,
}

impl Week {
    async fn start(seed: u64, switched_off: Range<u32>) -> Self {
        let cluster = Cluster::start(seed).await;
        let mut phones = Vec::new();
        for number in 0..PHONES {
            phones.push(Phone {
                device: register_phone(&cluster, &format!("phone-{number}")).await,
                socket: None,
                abandoned: Vec::new(),
                awake_until: None,
                covered_from: 0,
                notification: None,
                missing: BTreeSet::new(),
            });
        }
        let (wake_ups, rng) = (WakeUps::collect(&cluster), SmallRng::seed_from_u64(seed));
        Self {
            cluster,
            wake_ups,
            phones,
            rng,
            hour: 0,
            switched_off,
            counts: Counts::default(),
            seed,
        }
    }

    async fn run(&mut self, hours: u32) {
        let start = Instant::now();
        for hour in 0..hours {
            self.hour = hour;
            advance((start + HOUR * hour).saturating_duration_since(Instant::now())).await;
            if hour % 24 == 23 && hour >= self.switched_off.end {
                self.crash_and_restart_node().await;
            }
            self.move_phones(hours - 1);
            self.run_burst().await;
        }
    }

    async fn crash_and_restart_node(&mut self) {
        let node = self.rng.random_range(0..NODES);
        self.cluster.crash(node);
        for phone in &mut self.phones {
            phone.socket.take_if(|(socket_node, _)| *socket_node == node);
        }
        sleep(Duration::from_secs(3)).await;
        self.cluster.start_node(node).await;
        self.cluster.wait_until_ready().await;
        self.wake_ups.collect_from(&self.cluster, node);
        // Wait until the leaders have moved back to the node.
        sleep(Duration::from_secs(30)).await;
    }

    /// Takes some phones out of coverage, but not beyond the last hour.
    fn move_phones(&mut self, last_hour: u32) {
        for phone in &mut self.phones {
            phone.abandoned.clear();
            phone.awake_until = None;
            if phone.covered_from < self.hour && self.rng.random_bool(0.05) {
                phone.covered_from = last_hour.min(self.hour + self.rng.random_range(1..10));
            }
        }
        if self.hour == self.switched_off.start {
            (self.phones[0].covered_from, self.phones[0].socket) = (self.switched_off.end, None);
        }
    }

    async fn run_burst(&mut self) {
        if self.hour == self.switched_off.start {
            self.send(0).await;
        }
        for step in 0..SENDING_STEPS + MAX_DELIVERY_STEPS {
            let to = self.rng.random_range(0..PHONES);
            let is_forgotten =
                to == 0 && (self.switched_off.start..=self.switched_off.end).contains(&self.hour);
            if step < SENDING_STEPS && !is_forgotten && self.rng.random_bool(0.5) {
                self.send(to).await;
            }
            for (_, wake_up) in self.wake_ups.take() {
                let phone = self.phones.iter_mut().find(|phone| phone.device.id == wake_up.device);
                phone.unwrap().notification = Some(Instant::now() + PUSH_TTL);
            }
            for index in 0..PHONES {
                self.run_phone(index).await;
            }
            sleep(STEP).await;
            if step >= SENDING_STEPS && self.waiting_phone().is_none() {
                return;
            }
        }
        let (Self { seed, hour, .. }, phone) = (&*self, self.waiting_phone().unwrap());
        panic!("seed {seed}, hour {hour}: {:?} lacks {:?}", phone.device.id, phone.missing);
    }

    /// Returns a phone that has coverage, but does not have all its messages.
    fn waiting_phone(&self) -> Option<&Phone> {
        let is_waiting =
            |phone: &&Phone| phone.covered_from <= self.hour && !phone.missing.is_empty();
        self.phones.iter().find(is_waiting)
    }

    async fn send(&mut self, to: usize) {
        self.counts.messages += 1;
        let (id, node) = (format!("m{}", self.counts.messages), self.rng.random_range(0..NODES));
        let from = &self.phones[(to + 1) % PHONES].device;
        from.send(&self.cluster, node, &self.phones[to].device, &id).await.unwrap();
        self.phones[to].missing.insert(id);
    }

    async fn run_phone(&mut self, index: usize) {
        let (phone, now) = (&mut self.phones[index], Instant::now());
        if self.hour < phone.covered_from {
            return;
        }
        if phone.notification.take().is_some_and(|expires_at| now < expires_at) {
            if phone.socket.is_some() && self.rng.random_bool(0.5) {
                self.counts.resumed += 1;
            } else {
                let node = self.rng.random_range(0..NODES);
                let connection = phone.device.connect_with_retry(&self.cluster, node).await;
                match phone.socket.replace((node, connection)) {
                    Some((_, old)) => {
                        phone.abandoned.push(old);
                        self.counts.roamed += 1;
                    }
                    None => self.counts.reconnected += 1,
                }
            }
            phone.awake_until = Some(Instant::now() + STEP * self.rng.random_range(4..12));
        }
        let (Some(awake_until), Some((_, connection))) = (phone.awake_until, &mut phone.socket)
        else {
            return;
        };
        connection.read();
        let received = std::mem::take(&mut connection.received);
        for message in &received {
            let (id, seed) = (message.message_id.as_str(), self.seed);
            assert!(phone.missing.remove(id), "seed {seed}: {id} came after its acknowledgement");
            connection.session.acknowledge(&[by_id(id)]);
        }
        for message in received {
            wait_until_acknowledged(&self.cluster, &phone.device, &message).await;
        }
        if awake_until <= now {
            phone.awake_until = None;
            // The system either ends the app, or suspends it and leaves its socket open.
            phone.socket.take_if(|_| self.rng.random_bool(0.5));
        }
    }
}

/// Waits until an acknowledgement is committed. Until then, the relay may deliver the message again.
async fn wait_until_acknowledged(cluster: &Cluster, phone: &Device, message: &Message) {
    let reference = MessageRef {
        sender: message.sender.clone(),
        recipient: phone.id.clone(),
        message_id: message.message_id.clone(),
    };
    eventually("the acknowledgement is committed", TEST_TIMEOUT, async || {
        let status = cluster.relay(0).message_status(reference.clone(), deadline()).await;
        // The relay forgets the status of a message that was accepted more than an hour ago.
        matches!(status, Ok(None | Some(MessageStatus::Acknowledged)))
    })
    .await;
}

fn simulate_days(days: u32, switched_off: Range<u32>) {
    for seed in seeds_or([1]) {
        simulate(seed, async |seed| {
            let mut week = Week::start(seed, switched_off.clone()).await;
            week.run(days * 24).await;
            for phone in &week.phones {
                assert!(phone.missing.is_empty(), "seed {seed}: {:?}", phone.missing);
                let pending = phone.device.receive(&week.cluster, 0, Duration::ZERO).await;
                assert!(pending.is_empty(), "seed {seed}: {pending:?}");
            }
            let Counts { reconnected, resumed, roamed, .. } = week.counts;
            let rarest = reconnected.min(resumed).min(roamed);
            assert!(rarest > 5 * days as usize, "seed {seed}: {:?}", week.counts);
        });
    }
}

#[test]
#[ignore = "slow"]
fn sim_sleeping_phones_get_every_message_once_in_a_day() {
    simulate_days(1, 3..15);
}

#[test]
#[ignore = "takes about 40 s; run by .ci/night"]
fn nightly_sim_sleeping_phones_get_every_message_once_in_a_week() {
    simulate_days(7, 3..60);
}
