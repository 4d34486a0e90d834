//! A simulated Meshtastic gateway and the radios in its range.
//!
//! Tests can interrupt the network connection between the gateway and the cluster. The radios keep
//! running and record the text messages that they display.

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use anyhow::Result;
use heliograph_mesh_sim::{RadioSimConfig, RadioSimEvent, RadioSimHandle, Seed, start};
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
    sync::{Notify, watch},
    task::JoinSet,
};

use super::invariants::DisplayedText;

/// Number of radios per site: the gateway and one radio in its range.
const RADIOS: usize = 2;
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

/// A simulated Meshtastic gateway and the radios in its range. The gateway connects to the cluster
/// through a proxy, so that tests can interrupt the connection.
pub(crate) struct Site {
    /// Ids of the radios, such as `!a1b2c3d4`. The first radio is the gateway.
    pub(crate) radios: Vec<String>,
    link: watch::Sender<LinkState>,
    displayed: Arc<Mutex<Vec<DisplayedText>>>,
    opt_out: Arc<Notify>,
    _tasks: JoinSet<()>,
}

impl Site {
    /// Starts the radios. The gateway connects to the next of `nodes` on each reconnect.
    pub(crate) async fn start(nodes: Vec<SocketAddr>, seed: [u8; 32]) -> Result<Self> {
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
        let (displayed, opt_out) = (Arc::default(), Arc::default());
        let mut tasks = JoinSet::new();
        tasks.spawn(run_proxy(listener, nodes, link_rx));
        tasks.spawn(run_radios(handle, Arc::clone(&displayed), Arc::clone(&opt_out)));
        Ok(Self { radios, link, displayed, opt_out, _tasks: tasks })
    }

    /// Interrupts or restores the network link between the gateway and the cluster.
    pub(crate) fn set_link(&self, link: LinkState) {
        self.link.send_replace(link);
    }

    /// Makes the non-gateway radio opt out of web messages by sending `STOP`.
    pub(crate) fn opt_out(&self) {
        self.opt_out.notify_one();
    }

    /// Returns all texts that the site's radios have displayed so far.
    pub(crate) fn displayed(&self) -> Vec<DisplayedText> {
        self.displayed.lock().expect("no thread panics while holding the lock").clone()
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

/// Records the text messages that the simulated radios display. When `opt_out` is notified, one
/// radio sends `STOP` to the relay, to ask for no more messages from web users.
async fn run_radios(
    mut radios: RadioSimHandle,
    displayed: Arc<Mutex<Vec<DisplayedText>>>,
    opt_out: Arc<Notify>,
) {
    let user_radio = RADIOS - 1;
    let (mut relay, mut should_opt_out, mut stop_sent) = (None, false, false);
    loop {
        let event = tokio::select! {
            event = radios.next_event() => match event {
                None => return,
                event => event,
            },
            () = opt_out.notified() => {
                should_opt_out = true;
                None
            }
        };
        match event {
            None => {}
            Some(RadioSimEvent::PeerDiscovered { radio, from, name })
                if radio == user_radio && name.starts_with("STOP") =>
            {
                relay = Some(from);
            }
            // Ignore the relay's own replies, which do not come from a web user.
            Some(RadioSimEvent::Text { from, .. }) if Some(from) == relay => {}
            Some(RadioSimEvent::Text { radio, text, .. }) => {
                let radio = radios.node_numbers()[radio].to_string();
                displayed
                    .lock()
                    .expect("no thread panics while holding the lock")
                    .push(DisplayedText { radio, text });
            }
            Some(RadioSimEvent::Failed { .. }) => stop_sent = false,
            Some(_) => {}
        }
        if let Some(relay) = relay.filter(|_| should_opt_out && !stop_sent) {
            radios.send_text(user_radio, relay, "STOP").await;
            stop_sent = true;
        }
    }
}
