//! Simulates a week in which radios restart, forget nodes, change keys and roam, and web users
//! sleep.
//!
//! The test runs the real HTTP API, MQTT server and entity logic against simulated radios, on a
//! paused clock. Only replication is replaced, by an in-memory cluster. To repeat a run of the
//! nightly test, set `MESH_WEEK_SEED` to the seed in its failure message.
//!
//! - `relay`: the frontend under test.
//! - `radios`: the radios and their faults.
//! - `user`: a web user.
//! - `checks`: the promises that must hold at the end.

mod checks;
mod radios;
mod relay;
mod user;

use std::{collections::BTreeMap, ops::Range, time::Duration};

use heliograph_mesh_sim::{RadioAction, Seed};
use heliograph_mesh_wire::{Data, Position};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use self::{
    checks::{HOLD_TIME, MeshOutcome, Report},
    radios::{Fault, Radios},
    relay::Relay,
    user::User,
};

const USERS: u8 = 4;
const MINUTE: Duration = Duration::from_mins(1);
const HOUR: Duration = Duration::from_hours(1);
const WEEK: Duration = Duration::from_hours(7 * 24);
/// The faults take turns in this order, so that every run has all of them.
const FAULTS: [Fault; 11] = [
    Fault::GatewayRestarts,
    Fault::RadioRoams,
    Fault::RadioForgetsNodes,
    Fault::GatewayGoesOffline,
    Fault::RadioRestarts,
    Fault::RadioLeavesCoverage,
    Fault::GatewayRestarts,
    Fault::RadioChangesKey,
    Fault::GatewayForgetsNodes,
    Fault::RadioRoams,
    Fault::RadioRestarts,
];
/// The outcomes that every run must have.
const REQUIRED_OUTCOMES: [MeshOutcome; 8] = [
    MeshOutcome::DeliveredAtOnce,
    MeshOutcome::DeliveredAfterHours,
    MeshOutcome::DeliveredThroughOtherGateway,
    MeshOutcome::DeliveredWithNewKey,
    MeshOutcome::ExpiredAndRefunded,
    MeshOutcome::RefundedAfterKeyChange,
    MeshOutcome::ReceivedFromRadio,
    MeshOutcome::NotReceivedFromRadio,
];

/// Something that happens during the week. The numbers are indexes of users or radios.
#[derive(Clone, Copy)]
enum Event {
    UserWakes(usize),
    RadioWrites,
    RadioSharesPosition(usize),
    RandomFault,
    /// A fault at a radio to which a message is on its way.
    AimedFault(usize),
}

struct Week {
    rng: StdRng,
    relay: Relay,
    radios: Radios,
    users: Vec<User>,
    /// The coming events, by their time and the order in which they were scheduled.
    agenda: BTreeMap<(Duration, u32), Event>,
    scheduled: u32,
    faults: Vec<Fault>,
}

impl Week {
    async fn start(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let relay = Relay::start(rng.random());
        let radios = Radios::new(&Seed { identity: rng.random(), run: rng.random() });
        let mut users = Vec::new();
        for index in 0..USERS {
            users.push(User::register(index, &relay).await);
        }
        let (agenda, scheduled, faults) = Default::default();
        let mut week = Self { rng, relay, radios, users, agenda, scheduled, faults };
        let wake_ups = (0..week.users.len()).map(Event::UserWakes);
        let positions = (0..week.radios.all.len()).map(Event::RadioSharesPosition);
        for event in wake_ups.chain(positions).chain([Event::RadioWrites, Event::RandomFault]) {
            week.schedule(event, MINUTE..HOUR);
        }
        week
    }

    fn schedule(&mut self, event: Event, delay: Range<Duration>) {
        self.scheduled += 1;
        let at = self.radios.now() + self.rng.random_range(delay);
        self.agenda.insert((at, self.scheduled), event);
    }

    fn random_radio(&mut self) -> usize {
        self.rng.random_range(0..self.radios.all.len())
    }

    /// Runs the week, and then the time for which the relay may hold the last message.
    async fn run(&mut self) {
        let end = WEEK + HOLD_TIME + HOUR;
        while let Some(((at, _), event)) = self.agenda.pop_first().filter(|entry| entry.0.0 < end) {
            self.radios.run_until(at, &self.relay).await;
            if at < WEEK || matches!(event, Event::RadioSharesPosition(_)) {
                self.on_event(event).await;
            }
        }
        self.radios.run_until(end, &self.relay).await;
    }

    async fn on_event(&mut self, event: Event) {
        let pause = match event {
            Event::UserWakes(user) => {
                self.wake_user(user).await;
                HOUR..9 * HOUR
            }
            Event::RadioWrites => {
                let radio = self.random_radio();
                let user = &self.users[self.rng.random_range(0..self.users.len())];
                self.radios.send_text(radio, (user.number, user.key.public_key()));
                MINUTE..3 * HOUR
            }
            Event::RadioSharesPosition(radio) => {
                let position =
                    Position { latitude: Some(1), longitude: Some(2), precision_bits: 13 };
                self.radios.apply(radio, RadioAction::Broadcast(Data::position(&position)));
                HOUR..3 * HOUR
            }
            Event::RandomFault => {
                let radio = self.random_radio();
                self.inject_next_fault(radio).await;
                MINUTE..4 * HOUR
            }
            Event::AimedFault(radio) => return self.inject_next_fault(radio).await,
        };
        self.schedule(event, pause);
    }

    async fn wake_user(&mut self, user: usize) {
        let now = self.radios.now();
        self.users[user].catch_up(&self.relay, now).await;
        for _ in 0..self.rng.random_range(1..=2) {
            let radio = self.random_radio();
            self.users[user].send(&self.relay, self.radios.all[radio].number, now).await;
            if self.rng.random_bool(0.25) {
                self.schedule(Event::AimedFault(radio), Duration::ZERO..Duration::from_secs(6));
            }
        }
    }

    async fn inject_next_fault(&mut self, radio: usize) {
        let fault = FAULTS[self.faults.len() % FAULTS.len()];
        let duration = match fault {
            // Every third absence outlasts the messages that are sent at its start.
            Fault::RadioLeavesCoverage if (self.faults.len() / FAULTS.len()).is_multiple_of(3) => {
                2 * HOLD_TIME
            }
            Fault::RadioLeavesCoverage => self.rng.random_range(MINUTE..18 * HOUR),
            _ => self.rng.random_range(MINUTE..6 * HOUR),
        };
        if !self.radios.inject(fault, radio, duration) {
            return;
        }
        self.faults.push(fault);
        if fault == Fault::RadioChangesKey {
            // A user writes before the relay has heard of the new key.
            let now = self.radios.now();
            self.users[0].catch_up(&self.relay, now).await;
            self.users[0].send(&self.relay, self.radios.all[radio].number, now).await;
        }
    }

    async fn check(&mut self, seed: u64) {
        let mut report = Report::default();
        for user in &mut self.users {
            user.catch_up(&self.relay, self.radios.now()).await;
            let subscription = user.get(&self.relay, "billing/subscription").await;
            report.check_user(user, &subscription, &self.radios.all);
        }
        let sent = || self.users.iter().flat_map(|user| &user.sent);
        for radio in &self.radios.all {
            for shown in &radio.shown {
                let is_own = sent().any(|sent| sent.id == shown.text && sent.to == radio.number);
                assert!(is_own, "seed {seed}: a radio showed a text for another radio: {shown:?}");
            }
        }
        let Report { outcomes, violations } = report;
        let (messages, faults) = (sent().count(), self.faults.len());
        println!("seed {seed}: {messages} messages, {faults} faults, {outcomes:?}");
        assert!(violations.is_empty(), "seed {seed}:\n{}", violations.join("\n"));
        for fault in FAULTS {
            assert!(self.faults.contains(&fault), "seed {seed}: {fault:?} never happened");
        }
        for outcome in REQUIRED_OUTCOMES {
            assert!(outcomes.contains_key(&outcome), "seed {seed}: {outcome:?} never happened");
        }
    }
}

fn simulate_week(seed: u64) {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_all().start_paused(true).build().unwrap().block_on(async {
        let mut week = Week::start(seed).await;
        week.run().await;
        week.check(seed).await;
    });
}

#[test]
#[ignore = "slow"]
fn every_message_is_delivered_once_or_refunded_once() {
    simulate_week(std::env::var("MESH_WEEK_SEED").map_or(0, |seed| seed.parse().unwrap()));
}

#[test]
#[ignore = "takes minutes; run by .ci/night"]
fn nightly_every_message_is_delivered_once_or_refunded_once_with_more_seeds() {
    (1..=10).for_each(simulate_week);
}
