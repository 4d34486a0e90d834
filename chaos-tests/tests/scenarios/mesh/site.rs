//! A gateway and the radios that it hears. Its way to the cluster can be cut; they stay on, and remember what they read.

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

/// Radios at a place: the gateway, and one that it hears.
const RADIOS: usize = 2;
/// How long a gateway waits until it connects again.
const RECONNECT_DELAY: Duration = Duration::from_millis(500);

/// How a gateway's way to the cluster is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LinkState {
    /// There.
    Up,
    /// Gone, which both ends know.
    Closed,
    /// Gone, which nobody has told the node.
    Blackholed,
}

/// See the module.
pub(crate) struct Site {
    /// The radios, such as `!a1b2c3d4`; the first is the gateway.
    pub(crate) radios: Vec<String>,
    link: watch::Sender<LinkState>,
    displayed: Arc<Mutex<Vec<DisplayedText>>>,
    opt_out: Arc<Notify>,
    _tasks: JoinSet<()>,
}

impl Site {
    /// Switches radios on whose gateway goes from node to node.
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

    /// Changes the gateway's way.
    pub(crate) fn set_link(&self, link: LinkState) {
        self.link.send_replace(link);
    }

    /// Whoever has the radio that is no gateway has had enough of the web.
    pub(crate) fn opt_out(&self) {
        self.opt_out.notify_one();
    }

    /// All that was to be read at its radios so far.
    pub(crate) fn displayed(&self) -> Vec<DisplayedText> {
        self.displayed.lock().expect("nobody panics there").clone()
    }
}

/// Carries what the gateway and a node say, to the next node with each connection.
async fn run_proxy(
    listener: TcpListener,
    nodes: Vec<SocketAddr>,
    mut link: watch::Receiver<LinkState>,
) {
    // The nodes find out by themselves that nobody is there.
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

/// Takes down what the radios show, and says STOP to the relay once somebody has had enough.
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
            // What the relay itself answers is no web user's.
            Some(RadioSimEvent::Text { from, .. }) if Some(from) == relay => {}
            Some(RadioSimEvent::Text { radio, text, .. }) => {
                let radio = radios.node_numbers()[radio].to_string();
                displayed.lock().expect("nobody panics there").push(DisplayedText { radio, text });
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
