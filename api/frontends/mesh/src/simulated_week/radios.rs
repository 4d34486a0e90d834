//! The simulated radios, the faults that hit them, and a record of what their users saw.

use std::{future::poll_fn, ops::Range, pin::Pin, task::Poll, time::Duration};

use heliograph_mesh_sim::{RadioAction, RadioSim, RadioSimConfig, RadioSimEvent, Seed};
use heliograph_mesh_wire::NodeNum;
use tokio::{
    io::{AsyncRead as _, AsyncWriteExt as _, DuplexStream, ReadBuf},
    time::{Instant, timeout_at},
};

use super::relay::Relay;

/// Number of places with a gateway. The places are out of each other's range.
const SITES: usize = 3;
/// Initial number of radios per site, including the gateway.
const RADIOS_PER_SITE: usize = 3;
/// Time that a gateway needs to restart and connect again.
const RESTART_DURATION: Duration = Duration::from_secs(30);
/// The gateways' MQTT keep-alive interval. A week of pings every 15 s would dominate the run time.
const KEEP_ALIVE_SECS: u16 = 600;

/// The kinds of faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fault {
    GatewayRestarts,
    GatewayForgetsNodes,
    GatewayGoesOffline,
    RadioRestarts,
    RadioForgetsNodes,
    RadioChangesKey,
    RadioLeavesCoverage,
    RadioRoams,
}

/// A gateway and the radios in its range.
struct Site {
    sim: RadioSim,
    connection: Option<DuplexStream>,
    /// The previous connection. It stays open, because a gateway that fails sends no FIN.
    dead_connection: Option<DuplexStream>,
    reconnect_at: Duration,
}

/// One radio and its history. All times are measured from the start of the simulation.
pub(super) struct Radio {
    pub(super) number: NodeNum,
    /// Index of the radio's site, and of the radio in that site.
    place: (usize, usize),
    /// The time at which the radio returns to coverage, while it is out of range.
    returns_at: Option<Duration>,
    /// Each public key that the radio has had, with the time at which it was generated.
    pub(super) keys: Vec<(Duration, [u8; 32])>,
    /// The periods in which a fault affected the radio or its gateway, ordered by their start.
    pub(super) faults: Vec<Range<Duration>>,
    pub(super) restarts: Vec<Duration>,
    /// The texts that the radio has shown.
    pub(super) shown: Vec<ShownText>,
    /// The ids of the packets that the radio could not decrypt, with the time of their arrival.
    pub(super) unreadable: Vec<(u32, Duration)>,
    pub(super) sent: Vec<RadioText>,
}

/// A text on a radio's screen.
#[derive(Debug)]
pub(super) struct ShownText {
    pub(super) text: String,
    pub(super) at: Duration,
    /// Whether the radio was away from its first gateway.
    pub(super) was_roaming: bool,
}

/// A text from a radio to a web user.
#[derive(Debug)]
pub(super) struct RadioText {
    pub(super) text: String,
    pub(super) to: NodeNum,
    pub(super) at: Duration,
    /// Whether the radio reported the text as delivered. `None` while the radio still tries.
    pub(super) is_acknowledged: Option<bool>,
}

/// All sites and radios.
pub(super) struct Radios {
    started_at: Instant,
    sites: Vec<Site>,
    pub(super) all: Vec<Radio>,
}

impl Radios {
    pub(super) fn new(seed: &Seed) -> Self {
        let (mut sites, mut all) = (Vec::new(), Vec::new());
        for site in 0..SITES {
            let config = RadioSimConfig {
                name: format!("Site {site} radio"),
                nodes: RADIOS_PER_SITE,
                keep_alive_secs: KEEP_ALIVE_SECS,
                ..RadioSimConfig::default()
            };
            let sim = RadioSim::new(config, seed).unwrap();
            all.extend(sim.node_numbers().enumerate().map(|(index, number)| Radio {
                number,
                place: (site, index),
                returns_at: None,
                keys: vec![(Duration::ZERO, sim.public_key(index))],
                faults: Vec::new(),
                restarts: Vec::new(),
                shown: Vec::new(),
                unreadable: Vec::new(),
                sent: Vec::new(),
            }));
            let reconnect_at = Duration::ZERO;
            sites.push(Site { sim, connection: None, dead_connection: None, reconnect_at });
        }
        Self { started_at: Instant::now(), sites, all }
    }

    pub(super) fn now(&self) -> Duration {
        self.started_at.elapsed()
    }

    /// Runs the radios and their connections until the time `end`.
    pub(super) async fn run_until(&mut self, end: Duration, relay: &Relay) {
        loop {
            let now = self.now();
            for radio in 0..self.all.len() {
                if self.all[radio].returns_at.take_if(|at| *at <= now).is_some() {
                    self.apply(radio, RadioAction::EnterCoverage);
                }
            }
            for site in 0..self.sites.len() {
                self.sites[site].step(now, relay).await;
                self.record_events(site);
            }
            if now >= end {
                return;
            }
            let returns = self.all.iter().filter_map(|radio| radio.returns_at);
            let next =
                self.sites.iter().map(Site::deadline).chain(returns).fold(end, Duration::min);
            let input = poll_fn(|cx| match self.sites.iter_mut().any(|site| site.read(cx)) {
                true => Poll::Ready(()),
                false => Poll::Pending,
            });
            let _ = timeout_at(self.started_at + next, input).await;
        }
    }

    fn record_events(&mut self, site: usize) {
        let (at, sim) = (self.started_at.elapsed(), &mut self.sites[site].sim);
        for event in sim.take_events() {
            let (RadioSimEvent::Text { radio: index, .. }
            | RadioSimEvent::Unreadable { radio: index, .. }
            | RadioSimEvent::Delivered { radio: index, .. }
            | RadioSimEvent::Failed { radio: index, .. }) = event
            else {
                let is_lost =
                    matches!(event, RadioSimEvent::Rejected(_) | RadioSimEvent::Disconnected);
                assert!(!is_lost, "the relay should keep a gateway connected: {event:?} at {at:?}");
                continue;
            };
            let number = sim.node_numbers().nth(index).unwrap();
            let position = self.all.iter().position(|radio| radio.number == number).unwrap();
            let radio = &mut self.all[position];
            if let RadioSimEvent::Text { text, .. } = event {
                let was_roaming = site != position / RADIOS_PER_SITE;
                radio.shown.push(ShownText { text, at, was_roaming });
            } else if let RadioSimEvent::Unreadable { packet_id, .. } = event {
                radio.unreadable.push((packet_id, at));
            } else {
                let is_acknowledged = matches!(event, RadioSimEvent::Delivered { .. });
                radio.sent.last_mut().unwrap().is_acknowledged = Some(is_acknowledged);
            }
        }
    }

    pub(super) fn apply(&mut self, radio: usize, action: RadioAction) {
        let ((site, index), now) = (self.all[radio].place, self.now());
        self.sites[site].sim.apply(index, action, now);
    }

    /// Sends a text to a web user, unless the radio still waits for an acknowledgment. If the radio
    /// does not know the user, its owner first opens the user's contact link.
    pub(super) fn send_text(&mut self, radio: usize, (to, public_key): (NodeNum, [u8; 32])) {
        let ((site, index), at) = (self.all[radio].place, self.now());
        let sent = &mut self.all[radio].sent;
        if sent.last().is_some_and(|last| last.is_acknowledged.is_none()) {
            return;
        }
        let (sim, text) = (&mut self.sites[site].sim, format!("radio-{radio}-{}", sent.len()));
        if sim.send_text(index, to, &text, at).is_err() {
            let name = "Contact".into();
            sim.apply(index, RadioAction::ImportContact { number: to, name, public_key }, at);
            sim.send_text(index, to, &text, at).unwrap();
        }
        sent.push(RadioText { text, to, at, is_acknowledged: None });
    }

    /// Injects a fault at a radio or at its gateway. An outage lasts for `duration`. Returns
    /// `false` if the fault is impossible, such as roaming for a gateway.
    pub(super) fn inject(&mut self, fault: Fault, radio: usize, duration: Duration) -> bool {
        let ((site, index), now) = (self.all[radio].place, self.now());
        let gateway = site * RADIOS_PER_SITE;
        let radio = match fault {
            Fault::GatewayRestarts | Fault::GatewayForgetsNodes | Fault::GatewayGoesOffline => {
                gateway
            }
            _ if index == 0 => return false,
            Fault::RadioLeavesCoverage | Fault::RadioRoams
                if self.all[radio].returns_at.is_some() =>
            {
                return false;
            }
            _ => radio,
        };
        let mut end = now;
        match fault {
            Fault::GatewayRestarts => {
                end = self.sites[site].disconnect_until(now + RESTART_DURATION);
                self.restart(radio, RadioAction::Restart);
            }
            Fault::GatewayGoesOffline => end = self.sites[site].disconnect_until(now + duration),
            Fault::GatewayForgetsNodes | Fault::RadioForgetsNodes => {
                self.apply(radio, RadioAction::ForgetAllNodes);
            }
            Fault::RadioRestarts => self.restart(radio, RadioAction::Restart),
            Fault::RadioChangesKey => {
                self.restart(radio, RadioAction::ChangeKey);
                self.all[radio].keys.push((now, self.sites[site].sim.public_key(index)));
            }
            Fault::RadioLeavesCoverage => {
                end = now + duration;
                self.all[radio].returns_at = Some(end);
                self.apply(radio, RadioAction::LeaveCoverage);
            }
            Fault::RadioRoams => {
                let (roaming, next) =
                    (self.sites[site].sim.remove_radio(index), (site + 1) % SITES);
                self.all[radio].place = (next, self.sites[next].sim.add_radio(roaming, now));
                end = now.max(self.sites[next].reconnect_at);
            }
        }
        for (other, state) in self.all.iter_mut().enumerate() {
            if other == radio || radio == gateway && state.place.0 == site {
                state.faults.push(now..end);
            }
        }
        true
    }

    fn restart(&mut self, radio: usize, action: RadioAction) {
        let now = self.now();
        self.all[radio].restarts.push(now);
        self.apply(radio, action);
    }
}

impl Site {
    /// Connects the gateway if that is due, runs the radios, and writes the gateway's output.
    async fn step(&mut self, now: Duration, relay: &Relay) {
        if self.connection.is_none() && now >= self.reconnect_at {
            self.connection = Some(relay.connect_gateway());
            self.sim.on_connected(now);
        }
        self.sim.tick(now);
        let output = self.sim.take_output();
        if let Some(connection) = &mut self.connection {
            connection.write_all(&output).await.unwrap();
        }
    }

    fn deadline(&self) -> Duration {
        let deadline = self.sim.deadline();
        if self.connection.is_some() { deadline } else { deadline.min(self.reconnect_at) }
    }

    /// Passes the relay's output to the gateway. Returns `false` if there is none yet.
    fn read(&mut self, cx: &mut std::task::Context<'_>) -> bool {
        let Some(connection) = &mut self.connection else { return false };
        let mut bytes = [0; 1024];
        let mut buffer = ReadBuf::new(&mut bytes);
        if Pin::new(connection).poll_read(cx, &mut buffer).is_pending() {
            return false;
        }
        assert!(!buffer.filled().is_empty(), "the relay should keep a gateway connected");
        self.sim.handle_input(buffer.filled());
        true
    }

    /// Cuts the gateway's connection until at least `end`, and returns when it will reconnect.
    fn disconnect_until(&mut self, end: Duration) -> Duration {
        self.sim.on_disconnected();
        self.dead_connection = self.connection.take().or(self.dead_connection.take());
        self.reconnect_at = self.reconnect_at.max(end);
        self.reconnect_at
    }
}
