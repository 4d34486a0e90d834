//! `heliograph radio`: a Meshtastic radio for whoever has none, in a second terminal.

mod args;
mod setup;

use std::{fs, io, thread, time::Duration};

use anyhow::Context as _;
use heliograph_mesh_sim::{
    ConnectRejection, RadioSimConfig, RadioSimEvent, RadioSimHandle, listen, start,
};
use heliograph_mesh_wire::NodeNum;
use tokio::{net::TcpListener, sync::mpsc};

pub(crate) use args::RadioArgs;

use self::setup::RadioSetup;
use crate::{
    cli::console::{outln, sanitize},
    exit::{ExitError, ExitReason, OrExit as _},
    signals::Signals,
};

/// A real one waits for half a minute; whoever tries it does not want to.
const RECONNECT_DELAY: Duration = Duration::from_secs(2);
/// Lines that were typed and are not sent yet.
const MAX_QUEUED_LINES: usize = 16;

/// Runs the command.
pub(crate) fn run(args: &RadioArgs) -> Result<(), ExitError> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start the runtime")?;
    runtime.block_on(async {
        let mut signals = Signals::listen().context("cannot listen for signals")?;
        tokio::select! {
            biased; // Ctrl-C is how it ends
            _ = signals.recv() => Ok(()),
            result = simulate(args) => result,
        }
    })
}

async fn simulate(args: &RadioArgs) -> Result<(), ExitError> {
    let setup = RadioSetup::from_args(args)?;
    let mut config = RadioSimConfig {
        name: args.name.clone(),
        nodes: args.nodes,
        reconnect_delay: RECONNECT_DELAY,
        ..RadioSimConfig::default()
    };
    if let Some(path) = &args.password_file {
        let password = fs::read_to_string(path)
            .with_context(|| format!("--password-file: {}", path.display()))
            .or_exit(ExitReason::Configuration)?;
        config.password = password.trim().to_owned();
    }
    let radio = match args.listen {
        Some(address) => {
            let listener = TcpListener::bind(address).await;
            let listener = listener.with_context(|| format!("--listen {address}"));
            listen(config, &setup.seed, listener.or_exit(ExitReason::AddressInUse)?)
                .map_err(anyhow::Error::new)
        }
        None => start(config, &setup.seed, setup.mqtt_urls.clone()).map_err(anyhow::Error::new),
    };
    let mut radio = radio.context("no radio is like that").or_exit(ExitReason::Configuration)?;
    print_banner(args, &setup, radio.node_numbers());
    let upstream = if args.listen.is_some() { "bridge" } else { "node" };
    let mut console = RadioConsole {
        auto_reply: args.answer.clone(),
        last_sender: None,
        upstream,
        is_online: false,
    };
    let mut lines = spawn_stdin_reader();
    loop {
        tokio::select! {
            biased; // what came shows before what is typed goes to whoever wrote
            event = radio.next_event() => match event {
                Some(event) => console.on_event(event, &radio).await?,
                None => return Ok(()),
            },
            Some(line) = lines.recv() => console.on_input(&line, &radio).await,
        }
    }
}

/// What it is, where to write to it from, and how to answer.
fn print_banner(args: &RadioArgs, setup: &RadioSetup, numbers: &[NodeNum]) {
    outln!(
        "This is a Meshtastic radio, simulated. On the list of radios it is \"{}\".\n",
        args.name
    );
    if let Some(url) = &setup.http_url {
        outln!("  write to it   {url}/messages");
    }
    for (index, number) in numbers.iter().enumerate() {
        match index {
            0 => outln!("  its id        {number}"),
            _ => outln!("  behind it     {number}  \"{} {}\"", args.name, index + 1),
        }
    }
    if let Some(address) = args.listen {
        outln!(
            "  its cable     heliograph-bridge --radio {address} --relay URL --password-file FILE"
        );
    }
    outln!();
    match &args.answer {
        Some(_) => {
            outln!("It answers each message by itself. What you type goes to who wrote last.")
        }
        None => outln!("What comes shows here. To answer, type a line and press Enter."),
    }
    outln!("Ctrl-C switches it off.\n");
}

/// Lines from the terminal. A thread waits for them: nothing else can.
fn spawn_stdin_reader() -> mpsc::Receiver<String> {
    let (tx, rx) = mpsc::channel(MAX_QUEUED_LINES);
    thread::spawn(move || {
        for line in io::stdin().lines().map_while(Result::ok) {
            if tx.blocking_send(line).is_err() {
                return;
            }
        }
    });
    rx
}

/// Who sits in front of the radio.
struct RadioConsole {
    auto_reply: Option<String>,
    /// Which of the radios got the last message, from whom, and their name.
    last_sender: Option<(usize, NodeNum, String)>,
    /// What it is connected to.
    upstream: &'static str,
    is_online: bool,
}

impl RadioConsole {
    async fn on_event(
        &mut self,
        event: RadioSimEvent,
        radio: &RadioSimHandle,
    ) -> Result<(), ExitError> {
        match event {
            RadioSimEvent::Connected if !self.is_online => {
                self.is_online = true;
                outln!("(connected)");
            }
            RadioSimEvent::Disconnected if self.is_online => {
                self.is_online = false;
                outln!("(its {} is gone: it looks for another one)", self.upstream);
            }
            RadioSimEvent::Unreachable => {
                outln!("(no node answers: it tries again until one does)")
            }
            RadioSimEvent::Rejected(
                rejection @ (ConnectRejection::BadCredentials | ConnectRejection::NotAuthorized),
            ) => {
                let hint = format!(
                    "`heliograph mesh gateway add '{}'` gives a password for --password-file",
                    radio.node_numbers()[0]
                );
                let error = anyhow::Error::new(rejection).context(hint);
                return Err(ExitError::new(ExitReason::Remote, error));
            }
            RadioSimEvent::Rejected(rejection) => outln!("({rejection}: it tries again)"),
            RadioSimEvent::Text { radio: index, from, name, text } => {
                let name = name.unwrap_or_else(|| from.to_string());
                let to = if radio.node_numbers().len() > 1 {
                    format!(" to {}", radio.node_numbers()[index])
                } else {
                    String::new()
                };
                outln!("{}{to}: {}", sanitize(&name), sanitize(&text));
                self.last_sender = Some((index, from, name));
                if let Some(auto_reply) = &self.auto_reply {
                    radio.send_text(index, from, auto_reply).await;
                    outln!("> {}", sanitize(auto_reply));
                }
            }
            RadioSimEvent::Delivered { .. } => outln!("  (arrived)"),
            RadioSimEvent::Failed { reason, .. } => outln!("  (did not arrive: {reason})"),
            _ => {}
        }
        Ok(())
    }

    async fn on_input(&self, line: &str, radio: &RadioSimHandle) {
        if line.trim().is_empty() {
            return;
        }
        match &self.last_sender {
            Some((index, to, _)) => radio.send_text(*index, *to, line).await,
            None => outln!("(nobody has written yet: write to this radio first, then answer)"),
        }
    }
}
