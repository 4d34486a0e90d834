//! A radio on a socket or a cable.

use std::{future::pending, io, time::Duration};

use heliograph_mesh_wire::NodeNum;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    sync::mpsc::{self, error::TrySendError},
    time::{Instant, sleep_until, timeout},
};

use crate::{RadioSim, RadioSimConfig, RadioSimConfigError, RadioSimEvent, Seed, TextFailure};

/// How long a connection may take to open.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// What is read at once.
const READ_BUFFER_BYTES: usize = 4096;
/// Between two looks for somebody who connects, where the system had nothing for them.
const ACCEPT_BACKOFF: Duration = Duration::from_secs(1);
/// Texts and events that wait for somebody.
const CHANNEL_CAPACITY: usize = 256;

/// An address that a simulated radio cannot use.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0} is no address of MQTT without TLS, like mqtt://127.0.0.1:1883")]
pub struct InvalidMqttUrl(String);

/// A text to send.
struct SendText {
    radio: usize,
    to: NodeNum,
    text: String,
}

/// Radios that run. They are switched off with it.
pub struct RadioSimHandle {
    texts: mpsc::Sender<SendText>,
    events: mpsc::Receiver<RadioSimEvent>,
    node_numbers: Vec<NodeNum>,
}

impl RadioSimHandle {
    /// Who they are; the first is the gateway.
    pub fn node_numbers(&self) -> &[NodeNum] {
        &self.node_numbers
    }

    /// What happens next; `None` once they are off.
    pub async fn next_event(&mut self) -> Option<RadioSimEvent> {
        self.events.recv().await
    }

    /// One of the radios writes to somebody; [`RadioSimEvent::Delivered`] or [`RadioSimEvent::Failed`] follows.
    ///
    /// # Panics
    /// When there is no such radio.
    pub async fn send_text(&self, radio: usize, to: NodeNum, text: &str) {
        assert!(radio < self.node_numbers.len(), "there are {} radios", self.node_numbers.len());
        // Where they are off the events have ended, too.
        let _ = self.texts.send(SendText { radio, to, text: text.to_owned() }).await;
    }
}

/// Switches radios on that connect to one of these addresses, and to the next when that one is gone.
///
/// # Errors
/// A setting or an address that no radio takes.
///
/// # Panics
/// Outside of a tokio runtime.
pub fn start(
    config: RadioSimConfig,
    seed: &Seed,
    addresses: Vec<String>,
) -> Result<RadioSimHandle, RadioSimStartError> {
    if addresses.is_empty() {
        return Err(RadioSimStartError::NoAddress);
    }
    let addresses =
        addresses.iter().map(|url| parse_mqtt_url(url)).collect::<Result<Vec<_>, _>>()?;
    let reconnect_delay = config.reconnect_delay;
    let (driver, handle) = Driver::new(RadioSimConfig { proxy_enabled: false, ..config }, seed)?;
    tokio::spawn(driver.run(addresses, reconnect_delay));
    Ok(handle)
}

/// Switches radios on at which an application connects, which speaks with the server for them. Another one that connects
/// takes its place.
///
/// # Errors
/// A setting that no radio takes.
///
/// # Panics
/// Outside of a tokio runtime.
pub fn listen(
    config: RadioSimConfig,
    seed: &Seed,
    listener: TcpListener,
) -> Result<RadioSimHandle, RadioSimConfigError> {
    let (driver, handle) = Driver::new(RadioSimConfig { proxy_enabled: true, ..config }, seed)?;
    tokio::spawn(driver.listen(listener));
    Ok(handle)
}

/// Switches radios on with an application at this cable; see [`listen`]. They are off when it is pulled.
///
/// # Errors
/// A setting that no radio takes.
///
/// # Panics
/// Outside of a tokio runtime.
pub fn attach(
    config: RadioSimConfig,
    seed: &Seed,
    stream: impl Duplex + 'static,
) -> Result<RadioSimHandle, RadioSimConfigError> {
    let (mut driver, handle) = Driver::new(RadioSimConfig { proxy_enabled: true, ..config }, seed)?;
    tokio::spawn(async move {
        driver.radio.on_connected(driver.started_at.elapsed());
        driver.drive(Some(Box::new(stream)), None).await
    });
    Ok(handle)
}

/// What carries bytes both ways.
pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// Why radios do not start.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RadioSimStartError {
    /// A setting.
    #[error(transparent)]
    Config(#[from] RadioSimConfigError),
    /// Nowhere to connect to.
    #[error("a radio needs an address to connect to")]
    NoAddress,
    /// An address.
    #[error(transparent)]
    Address(#[from] InvalidMqttUrl),
}

/// The host and port of an MQTT URL.
fn parse_mqtt_url(url: &str) -> Result<String, InvalidMqttUrl> {
    let host = url.strip_prefix("mqtt://").filter(|host| !host.is_empty() && !host.contains('/'));
    let host = host.ok_or_else(|| InvalidMqttUrl(url.to_owned()))?;
    let has_port = host.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    Ok(if has_port { host.to_owned() } else { format!("{host}:1883") })
}

/// The task's own.
struct Driver {
    radio: RadioSim,
    started_at: Instant,
    texts: mpsc::Receiver<SendText>,
    events: mpsc::Sender<RadioSimEvent>,
}

/// Nobody holds the radios any more.
struct HandleDropped;

impl Driver {
    fn new(
        config: RadioSimConfig,
        seed: &Seed,
    ) -> Result<(Self, RadioSimHandle), RadioSimConfigError> {
        let radio = RadioSim::new(config, seed)?;
        let node_numbers = radio.node_numbers().collect();
        let (texts_tx, texts) = mpsc::channel(CHANNEL_CAPACITY);
        let (events_tx, events) = mpsc::channel(CHANNEL_CAPACITY);
        let driver = Self { radio, started_at: Instant::now(), texts, events: events_tx };
        Ok((driver, RadioSimHandle { texts: texts_tx, events, node_numbers }))
    }

    /// Is there for one application after the other.
    async fn listen(mut self, listener: TcpListener) -> Result<(), HandleDropped> {
        let mut stream: Option<Box<dyn Duplex>> = None;
        let mut retry_at = None;
        loop {
            if stream.is_some() {
                self.radio.on_connected(self.started_at.elapsed());
            }
            let was_connected = stream.is_some();
            let accepted = tokio::select! {
                biased; // who comes takes the place of who is there
                accepted = listener.accept(), if retry_at.is_none() => Some(accepted),
                result = self.drive(stream.take(), retry_at) => {
                    result?;
                    None
                }
            };
            self.radio.on_disconnected();
            retry_at = None;
            match accepted {
                Some(Ok((socket, _))) => {
                    if was_connected {
                        self.emit(RadioSimEvent::Disconnected)?;
                    }
                    stream = Some(Box::new(socket));
                }
                Some(Err(_)) => retry_at = Some(Instant::now() + ACCEPT_BACKOFF),
                None => {}
            }
        }
    }

    /// Goes from one address to the next, and rests when none is left to try.
    async fn run(
        mut self,
        addresses: Vec<String>,
        reconnect_delay: Duration,
    ) -> Result<(), HandleDropped> {
        let mut untried = addresses.len();
        for address in addresses.iter().cycle() {
            let result = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await;
            let mut was_connected = false;
            if let Ok(Ok(socket)) = result {
                self.radio.on_connected(self.started_at.elapsed());
                was_connected = self.drive(Some(Box::new(socket)), None).await?;
                self.radio.on_disconnected();
            }
            // The others may have come back since.
            untried = if was_connected { addresses.len() - 1 } else { untried - 1 };
            if untried == 0 {
                if !was_connected {
                    self.emit(RadioSimEvent::Unreachable)?;
                }
                self.drive(None, Some(Instant::now() + reconnect_delay)).await?;
                untried = addresses.len();
            }
        }
        Ok(())
    }

    /// Lets time go by until the connection ends, or until then. Answers whether the server let it in.
    async fn drive(
        &mut self,
        mut socket: Option<Box<dyn Duplex>>,
        until: Option<Instant>,
    ) -> Result<bool, HandleDropped> {
        let mut buffer = vec![0; READ_BUFFER_BYTES];
        let mut was_connected = false;
        loop {
            self.radio.tick(self.started_at.elapsed());
            let mut is_done = until.is_some_and(|until| Instant::now() >= until);
            for event in self.radio.events() {
                was_connected |= event == RadioSimEvent::Connected;
                is_done |=
                    matches!(event, RadioSimEvent::Rejected(_) | RadioSimEvent::Disconnected);
                self.emit(event)?;
            }
            let out = self.radio.take_output();
            if let Some(socket) = socket.as_mut().filter(|_| !out.is_empty()) {
                // A lost connection shows when it is read.
                let _ = timeout(CONNECT_TIMEOUT, socket.write_all(&out)).await;
            }
            if is_done {
                return Ok(was_connected);
            }
            let next = self.started_at + self.radio.deadline();
            tokio::select! {
                result = read_or_pending(&mut socket, &mut buffer) => match result {
                    Ok(len) if len > 0 => self.radio.handle_input(&buffer[..len]),
                    _ => {
                        self.emit(RadioSimEvent::Disconnected)?;
                        return Ok(was_connected);
                    }
                },
                text = self.texts.recv() => self.send_text(text.ok_or(HandleDropped)?)?,
                () = sleep_until(until.map_or(next, |until| until.min(next))) => {}
            }
        }
    }

    fn send_text(&mut self, text: SendText) -> Result<(), HandleDropped> {
        let SendText { radio, to, text } = text;
        match self.radio.send_text(radio, to, &text, self.started_at.elapsed()) {
            Ok(()) => Ok(()),
            Err(error) => {
                self.emit(RadioSimEvent::Failed { radio, to, reason: TextFailure::NotSent(error) })
            }
        }
    }

    /// What nobody looks at is forgotten: a radio does not stand still for that.
    fn emit(&self, event: RadioSimEvent) -> Result<(), HandleDropped> {
        match self.events.try_send(event) {
            Err(TrySendError::Closed(_)) => Err(HandleDropped),
            _ => Ok(()),
        }
    }
}

async fn read_or_pending(
    socket: &mut Option<Box<dyn Duplex>>,
    buffer: &mut [u8],
) -> io::Result<usize> {
    match socket {
        Some(socket) => socket.read(buffer).await,
        None => pending().await,
    }
}
