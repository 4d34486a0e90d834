//! A simulated Meshtastic gateway and the radios in its range.
//!
//! Tests can interrupt the network connection between the gateway and the cluster. The radios keep
//! running and record the text messages that they display.

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use anyhow::{Context as _, Result};
use heliograph_mesh_sim::{
    NodeNum, RadioAction, RadioSimConfig, RadioSimEvent, RadioSimHandle, RoamingRadio, Seed, start,
};
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
    sync::{mpsc, oneshot, watch},
    task::JoinSet,
    time::{Instant, interval_at},
};

use super::invariants::{DisplayedText, RadioLog};

/// Index of the gateway among a site's radios.
pub(crate) const GATEWAY: usize = 0;
/// Index of the radio that gets most messages and faults.
pub(crate) const HANDHELD: usize = 1;
/// Index of a radio that no random fault affects, so that a test can move it deliberately.
pub(crate) const HIKER: usize = 2;
const RADIOS: usize = 3;
/// Interval between a radio's announcements. A real radio waits 3 hours, which no test can afford.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(20);
/// Delay before a disconnected gateway reconnects.
const RECONNECT_DELAY: Duration = Duration::from_millis(500);

/// State of the simulated network link between a Meshtastic gateway and the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LinkState {
    /// The connection between the gateway and the cluster works normally.
    Up,
    /// The connection is closed, and both the gateway and the cluster node see the close.
    Closed,
    /// The gateway is disconnected, but the cluster node is not told, so the node's socket stays
    /// open.
    Blackholed,
}

/// A request to the task that owns a site's radios.
enum Command {
    Apply(usize, RadioAction),
    OptOut,
    Remove(usize, oneshot::Sender<Option<RoamingRadio>>),
    Add(Box<RoamingRadio>, oneshot::Sender<usize>),
}

/// A simulated Meshtastic gateway and the radios in its range. The gateway connects to the cluster
/// through a proxy, so that tests can interrupt the connection.
pub(crate) struct Site {
    /// Ids of the radios, such as `!a1b2c3d4`. The first radio is the gateway.
    pub(crate) radios: Vec<String>,
    link: watch::Sender<LinkState>,
    commands: mpsc::Sender<Command>,
    _tasks: JoinSet<()>,
}

impl Site {
    /// Starts the radios. The gateway connects to the next of `nodes` on each reconnect. The radios
    /// record what they receive in `log`.
    pub(crate) async fn start(
        nodes: Vec<SocketAddr>,
        seed: [u8; 32],
        log: Arc<Mutex<RadioLog>>,
    ) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let url = format!("mqtt://{}", listener.local_addr()?);
        let config = RadioSimConfig {
            nodes: RADIOS,
            reconnect_delay: RECONNECT_DELAY,
            ..RadioSimConfig::default()
        };
        let handle = start(config, &Seed { identity: seed, run: seed }, vec![url])?;
        let radios: Vec<_> = handle.node_numbers().iter().map(ToString::to_string).collect();
        let (link, link_rx) = watch::channel(LinkState::Up);
        let (commands, commands_rx) = mpsc::channel(1);
        let mut tasks = JoinSet::new();
        tasks.spawn(run_proxy(listener, nodes, link_rx));
        tasks.spawn(SiteRadios::new(handle, log).run(commands_rx));
        Ok(Self { radios, link, commands, _tasks: tasks })
    }

    /// Interrupts or restores the network link between the gateway and the cluster.
    pub(crate) fn set_link(&self, link: LinkState) {
        self.link.send_replace(link);
    }

    /// Makes the handheld radio opt out of web messages by sending `STOP`.
    pub(crate) async fn opt_out(&self) {
        self.send(Command::OptOut).await;
    }

    /// Applies a command or a fault to the radio with index `radio`.
    pub(crate) async fn apply(&self, radio: usize, action: RadioAction) {
        self.send(Command::Apply(radio, action)).await;
    }

    /// Moves a radio to another site, where it announces itself. Returns its index at that site.
    pub(crate) async fn roam(&self, radio: usize, destination: &Self) -> Result<usize> {
        let (removed_tx, removed) = oneshot::channel();
        self.send(Command::Remove(radio, removed_tx)).await;
        let roaming = removed.await?.context("the radio simulator has stopped")?;
        let (index_tx, index) = oneshot::channel();
        destination.send(Command::Add(Box::new(roaming), index_tx)).await;
        Ok(index.await?)
    }

    async fn send(&self, command: Command) {
        assert!(self.commands.send(command).await.is_ok(), "the site's radios should be running");
    }
}

/// Proxies the gateway's connections to the nodes in round-robin order.
async fn run_proxy(
    listener: TcpListener,
    nodes: Vec<SocketAddr>,
    mut link: watch::Receiver<LinkState>,
) {
    // Keep blackholed sockets open, so that the nodes must detect the dead peer themselves.
    let mut half_open = Vec::new();
    for node in nodes.iter().cycle() {
        let Ok((mut gateway, _)) = listener.accept().await else { return };
        if *link.borrow_and_update() != LinkState::Up {
            continue;
        }
        let Ok(mut socket) = TcpStream::connect(node).await else { continue };
        tokio::select! {
            _ = copy_bidirectional(&mut gateway, &mut socket) => {}
            _ = link.changed() => {
                if *link.borrow() == LinkState::Blackholed {
                    half_open.push(socket);
                }
            }
        }
    }
}

/// The state of the task that owns a site's radios.
struct SiteRadios {
    handle: RadioSimHandle,
    log: Arc<Mutex<RadioLog>>,
    /// Indexes of the radios that are not at another site.
    present: BTreeSet<usize>,
    /// The relay's own mesh node, once the handheld radio knows it.
    service_node: Option<NodeNum>,
    /// Whether the handheld radio has to send `STOP`, to ask for no more messages from web users.
    should_opt_out: bool,
}

impl SiteRadios {
    fn new(handle: RadioSimHandle, log: Arc<Mutex<RadioLog>>) -> Self {
        let present = (0..RADIOS).collect();
        Self { handle, log, present, service_node: None, should_opt_out: false }
    }

    async fn run(mut self, mut commands: mpsc::Receiver<Command>) {
        let mut announcements = interval_at(Instant::now() + ANNOUNCE_INTERVAL, ANNOUNCE_INTERVAL);
        loop {
            tokio::select! {
                Some(event) = self.handle.next_event() => self.on_event(event),
                Some(command) = commands.recv() => self.on_command(command).await,
                _ = announcements.tick() => {
                    for radio in &self.present {
                        self.handle.apply(*radio, RadioAction::Announce).await;
                    }
                }
            }
            if let Some(service_node) = self.service_node.filter(|_| self.should_opt_out) {
                self.handle.send_text(HANDHELD, service_node, "STOP").await;
                self.should_opt_out = false;
            }
        }
    }

    fn log(&self) -> MutexGuard<'_, RadioLog> {
        self.log.lock().expect("no thread panics while holding the lock")
    }

    fn on_event(&mut self, event: RadioSimEvent) {
        match event {
            RadioSimEvent::PeerDiscovered { radio: HANDHELD, from, name }
                if name.starts_with("STOP") =>
            {
                self.service_node = Some(from);
            }
            // Ignore the relay's own replies, which do not come from a web user.
            RadioSimEvent::Text { from, .. } if Some(from) == self.service_node => {}
            RadioSimEvent::Text { radio, text, .. } => {
                let radio = self.handle.node_numbers()[radio].to_string();
                self.log().displayed.push(DisplayedText { radio, text });
            }
            RadioSimEvent::Unreadable { packet_id, .. } => self.log().unreadable.push(packet_id),
            RadioSimEvent::Failed { .. } => self.should_opt_out = true,
            _ => {}
        }
    }

    async fn on_command(&mut self, command: Command) {
        match command {
            Command::Apply(radio, action) => {
                if matches!(action, RadioAction::Restart | RadioAction::ChangeKey) {
                    self.log().restarts.push(self.handle.node_numbers()[radio].to_string());
                }
                self.handle.apply(radio, action).await;
            }
            Command::OptOut => self.should_opt_out = true,
            Command::Remove(radio, removed) => {
                self.present.remove(&radio);
                let _ = removed.send(self.handle.remove_radio(radio).await);
            }
            Command::Add(radio, index) => {
                let Some(radio) = self.handle.add_radio(*radio).await else { return };
                self.present.insert(radio);
                self.handle.apply(radio, RadioAction::Announce).await;
                let _ = index.send(radio);
            }
        }
    }
}
