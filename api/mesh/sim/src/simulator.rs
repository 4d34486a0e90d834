//! The whole of it: radios, the air between them, and the client of the one that is on the Internet. What comes in, and
//! the time since some beginning, decide what comes out.

use std::time::Duration;

use heliograph_mesh_wire::{
    NodeNum, Packet,
    stream::{FromRadioPayload, QueueStatus},
};

use crate::{
    ConnectRejection, RadioSimConfig, RadioSimConfigError, SendTextError,
    client_api::{ClientApi, EMPTY_QUEUE_STATUS},
    gateway,
    link::{Link, LinkEvent},
    medium::Medium,
    mqtt::MqttClient,
    node::{NodeEvent, SimNode},
};

/// How often a radio says who it is.
const NODE_INFO_INTERVAL: Duration = Duration::from_secs(3 * 60 * 60);

/// Why a text did not arrive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TextFailure {
    /// Nobody answered, three times.
    #[error("nobody answered")]
    NoAck,
    /// It never left.
    #[error(transparent)]
    NotSent(SendTextError),
    /// The recipient, or a radio on the way, refused it with this code.
    #[error("it was refused (error {0})")]
    Rejected(i32),
}

/// Something that a person at the radio would see.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RadioSimEvent {
    /// The server let it in; or an application at its cable will speak with that.
    Connected,
    /// The server did not.
    Rejected(ConnectRejection),
    /// The server is gone, or silent.
    Disconnected,
    /// No server can be reached; it goes on trying.
    Unreachable,
    /// Somebody said who they are.
    PeerDiscovered {
        /// Which of our radios heard it.
        radio: usize,
        /// Who.
        from: NodeNum,
        /// Their name.
        name: String,
    },
    /// A text came.
    Text {
        /// Which of our radios it came to.
        radio: usize,
        /// Who wrote it.
        from: NodeNum,
        /// Their name, if they said it.
        name: Option<String>,
        /// What they wrote.
        text: String,
    },
    /// A text that we sent arrived.
    Delivered {
        /// Which of our radios sent it.
        radio: usize,
        /// To whom.
        to: NodeNum,
    },
    /// A text that we sent did not arrive.
    Failed {
        /// Which of our radios sent it.
        radio: usize,
        /// To whom.
        to: NodeNum,
        /// Why.
        reason: TextFailure,
    },
}

/// What decides who the radios are and what they draw.
#[derive(Clone)]
pub struct Seed {
    /// Whose keys they have: kept by whoever wants to be the same again.
    pub identity: [u8; 32],
    /// Another one at each start.
    pub run: [u8; 32],
}

/// Simulated radios, the first of which is connected to the Internet.
pub struct RadioSim {
    config: RadioSimConfig,
    nodes: Vec<SimNode>,
    medium: Medium,
    link: Box<dyn Link>,
    last_node_info_at: Option<Duration>,
    events: Vec<RadioSimEvent>,
}

impl RadioSim {
    /// Radios that were just switched on.
    ///
    /// # Errors
    /// A setting that no radio takes.
    pub fn new(config: RadioSimConfig, seed: &Seed) -> Result<Self, RadioSimConfigError> {
        config.validate()?;
        let node = |index: usize| {
            let name = match index {
                0 => config.name.clone(),
                _ => format!("{} {}", config.name, index + 1),
            };
            SimNode::new(&seed.identity, seed.run, &name, config.channel.clone())
        };
        let nodes: Vec<SimNode> = (0..config.nodes).map(node).collect();
        let link: Box<dyn Link> = match config.proxy_enabled {
            true => Box::new(ClientApi::new(nodes[0].number, config.root_topic.clone())),
            false => Box::new(mqtt_client(&config, nodes[0].number)),
        };
        let (medium, last_node_info_at, events) = Default::default();
        Ok(Self { config, nodes, medium, link, last_node_info_at, events })
    }

    /// Who they are.
    pub fn node_numbers(&self) -> impl Iterator<Item = NodeNum> {
        self.nodes.iter().map(|node| node.number)
    }

    /// The socket is open.
    pub fn on_connected(&mut self, now: Duration) {
        self.link.on_connected(now);
    }

    /// The socket is gone.
    pub fn on_disconnected(&mut self) {
        self.link.on_disconnected();
    }

    /// Takes what came from the socket.
    pub fn handle_input(&mut self, bytes: &[u8]) {
        self.link.handle_input(bytes);
    }

    /// What is to be written to the socket.
    pub fn take_output(&mut self) -> Vec<u8> {
        self.link.take_output()
    }

    /// What happened since somebody asked.
    pub fn events(&mut self) -> Vec<RadioSimEvent> {
        std::mem::take(&mut self.events)
    }

    /// How many packets the radios dropped since their queues were full.
    pub fn dropped(&self) -> usize {
        self.medium.dropped()
    }

    /// One of the radios writes to somebody.
    ///
    /// # Errors
    /// See [`SendTextError`].
    ///
    /// # Panics
    /// When there is no such radio.
    pub fn send_text(
        &mut self,
        radio: usize,
        to: NodeNum,
        text: &str,
        now: Duration,
    ) -> Result<(), SendTextError> {
        let packet = self.nodes[radio].send_text(to, text, now)?;
        self.transmit(radio, packet, now);
        Ok(())
    }

    /// When [`RadioSim::tick`] has something to do, if nothing comes.
    pub fn deadline(&self) -> Duration {
        let node_info_at =
            self.last_node_info_at.map_or(Duration::ZERO, |at| at + NODE_INFO_INTERVAL);
        let nodes = self.nodes.iter().filter_map(SimNode::deadline);
        let others = nodes.chain(self.medium.deadline()).chain(self.link.deadline());
        others.fold(node_info_at, Duration::min)
    }

    /// Does all that it is time for.
    pub fn tick(&mut self, now: Duration) {
        if self.last_node_info_at.is_none_or(|at| now >= at + NODE_INFO_INTERVAL) {
            self.last_node_info_at = Some(now);
            for radio in 0..self.nodes.len() {
                let packet = self.nodes[radio].node_info_packet(NodeNum::BROADCAST);
                self.transmit(radio, packet, now);
            }
        }
        while let Some(event) = self.link.poll_event(now) {
            match event {
                LinkEvent::Connected => self.events.push(RadioSimEvent::Connected),
                LinkEvent::Rejected(rejection) => {
                    self.events.push(RadioSimEvent::Rejected(rejection))
                }
                LinkEvent::Closed => {
                    self.link.on_disconnected();
                    self.events.push(RadioSimEvent::Disconnected);
                }
                LinkEvent::Envelope(envelope) => {
                    let channel = &self.config.channel;
                    if let Some(packet) = gateway::downlink(&envelope, &self.nodes[0], channel) {
                        self.on_downlink(packet, now);
                    }
                }
                LinkEvent::SendRequest(packet) => self.send_for_app(&packet, now),
                LinkEvent::Handled => {}
            }
        }
        for radio in 0..self.nodes.len() {
            for packet in self.nodes[radio].retransmit(now) {
                self.transmit(radio, packet, now);
            }
        }
        while let Some((sender, packet)) = self.medium.receive(now) {
            let packet = gateway::with_rx_metadata(packet);
            for radio in (0..self.nodes.len()).filter(|radio| *radio != sender) {
                if radio == 0 {
                    self.publish(&packet, now);
                }
                self.deliver(radio, &packet, now);
            }
        }
        for radio in 0..self.nodes.len() {
            self.collect_events(radio);
        }
    }

    /// The gateway takes a packet from the Internet: for itself, for the others, or both.
    fn on_downlink(&mut self, packet: Packet, now: Duration) {
        self.deliver(0, &packet, now);
        if packet.recipient() != self.nodes[0].number
            && let Some(packet) = gateway::rebroadcast(packet)
        {
            self.medium.transmit(0, packet, now);
        }
    }

    /// The gateway sends a packet of an application in its own name, and says at once whether it does.
    fn send_for_app(&mut self, request: &Packet, now: Duration) {
        let result = self.nodes[0].send_for_app(request, now);
        let error = result.as_ref().err().map_or(0, |error| (*error).into());
        self.link.send_to_app(FromRadioPayload::QueueStatus(QueueStatus {
            error,
            packet_id: request.id,
            ..EMPTY_QUEUE_STATUS
        }));
        if let Ok(packet) = result {
            self.transmit(0, packet, now);
        }
    }

    fn deliver(&mut self, radio: usize, packet: &Packet, now: Duration) {
        if packet.via_mqtt && self.config.ignores_mqtt {
            return;
        }
        if let Some(reply) = self.nodes[radio].on_packet(packet, now) {
            self.transmit(radio, reply, now);
        }
    }

    fn transmit(&mut self, radio: usize, packet: Packet, now: Duration) {
        if radio == 0 {
            self.publish(&packet, now);
        }
        self.medium.transmit(radio, packet, now);
    }

    fn publish(&mut self, packet: &Packet, now: Duration) {
        let (number, channel) = (self.nodes[0].number, &self.config.channel);
        if let Some((channel, envelope)) = gateway::uplink(packet, number, channel) {
            let topic = format!("{}/2/e/{channel}/{number}", self.config.root_topic);
            self.link.publish(topic, envelope, now);
        }
    }

    /// Makes events of what happened to a radio, and tells the gateway's application.
    fn collect_events(&mut self, radio: usize) {
        let node = &mut self.nodes[radio];
        for packet in std::mem::take(&mut node.to_app).into_iter().filter(|_| radio == 0) {
            self.link.send_to_app(FromRadioPayload::Packet(packet));
        }
        for event in std::mem::take(&mut node.events) {
            let name = |number| node.peer_name(number).map(str::to_owned);
            self.events.push(match event {
                NodeEvent::PeerDiscovered(from) => RadioSimEvent::PeerDiscovered {
                    radio,
                    from,
                    name: name(from).unwrap_or_default(),
                },
                NodeEvent::Text(from, text) => {
                    RadioSimEvent::Text { radio, from, name: name(from), text }
                }
                NodeEvent::Delivered(to) => RadioSimEvent::Delivered { radio, to },
                NodeEvent::Failed(to, error) => {
                    let reason = error.map_or(TextFailure::NoAck, TextFailure::Rejected);
                    RadioSimEvent::Failed { radio, to, reason }
                }
            });
        }
    }
}

/// The client by which a radio speaks with the server itself.
fn mqtt_client(config: &RadioSimConfig, number: NodeNum) -> MqttClient {
    let filter = |channel: &str| format!("{}/2/e/{channel}/+", config.root_topic);
    let filters = [config.channel.name(), "PKI"].map(filter).to_vec();
    let id = number.to_string();
    // As `heliograph mesh gateway add` tells people to enter it.
    let is_password_only = config.username.is_empty() && !config.password.is_empty();
    let username = if is_password_only { &id } else { &config.username };
    MqttClient::new(&id, username, &config.password, filters)
}
