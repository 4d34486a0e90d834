//! `heliograph top`: a terminal dashboard for a cluster's traffic, nodes, shards and problems.
//!
//! This module owns the terminal and polls the cluster. The other modules perform no I/O:
//!
//! - [`view`] draws the screen.
//! - [`dashboard`] holds the history of the charts, and reacts to keys.
//! - [`charts`] and [`tables`] turn a cluster status into text.

mod charts;
mod dashboard;
mod tables;
#[cfg(test)]
mod tests;
mod view;

use std::{
    io::{self, IsTerminal as _},
    ops::ControlFlow,
    pin::pin,
    time::Duration,
};

use anyhow::Context as _;
use heliograph_cluster_api::admin::ClusterStatus;
use ratatui::{
    DefaultTerminal,
    crossterm::event::{self, Event, KeyEventKind},
};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep, sleep_until},
};

use self::dashboard::Dashboard;
use super::{args::AdminArgs, client::ClusterClient, print_status};
use crate::{
    cli::{
        console::{OutputFormat, outln},
        runtime::block_on,
    },
    exit::ExitError,
    signals::Signals,
};

/// Interval at which the cluster status is fetched. Each request makes every node sync its disk.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// If a status request takes longer than this, the next request starts with another URL. A healthy
/// node responds within 3 s even if its peers do not.
const SLOW_REQUEST: Duration = Duration::from_secs(5);
/// Maximum time between two redraws, which keeps the age of the data on the screen correct.
const REDRAW_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of queued updates. When the queue is full, the sources of updates wait.
const MAX_QUEUED_UPDATES: usize = 64;

/// An event that changes the screen.
enum Update {
    Terminal(io::Result<Event>),
    Status(Result<Box<ClusterStatus>, ExitError>),
}

/// Shows the dashboard until the user quits. Without a terminal, prints one report.
pub(crate) fn run(args: &AdminArgs) -> Result<(), ExitError> {
    block_on(async {
        let client = ClusterClient::from_args(args)?;
        // Exit if the first request fails, because the connection options are probably wrong.
        let status = client.status().await?;
        if args.output == OutputFormat::Json {
            print_status(args.output, &status);
            return Ok(());
        }
        if !io::stdout().is_terminal() || std::env::var_os("TERM").is_some_and(|it| it == "dumb") {
            outln!("{}", charts::format_summary(&status));
            print_status(args.output, &status);
            return Ok(());
        }
        let signals = Signals::listen().context("cannot install signal handlers")?;
        // This also installs a panic hook that restores the terminal.
        let mut terminal = ratatui::try_init().context("cannot set up the terminal")?;
        let result = show(&mut terminal, client, status, signals).await;
        if terminal.show_cursor().is_err() {
            // The terminal was closed. The destructor would panic when it reports that error.
            std::mem::forget(terminal);
        }
        let _ = ratatui::try_restore();
        Ok(result.context("cannot use the terminal")?)
    })
}

async fn show(
    terminal: &mut DefaultTerminal,
    client: ClusterClient,
    status: ClusterStatus,
    mut signals: Signals,
) -> io::Result<()> {
    let (sender, mut updates) = mpsc::channel(MAX_QUEUED_UPDATES);
    let mut polling = pin!(poll_status(client, sender.clone()));
    // The thread blocks until the next key, so it ends only with the process.
    std::thread::Builder::new()
        .name("terminal-input".to_owned())
        .spawn(move || while sender.blocking_send(Update::Terminal(event::read())).is_ok() {})?;
    let mut dashboard = Dashboard::new(status, Instant::now());
    loop {
        terminal.draw(|frame| view::draw(frame, &mut dashboard, Instant::now()))?;
        let update = tokio::select! {
            biased; // A signal ends the program even while keys keep arriving.
            _ = signals.recv() => return Ok(()),
            () = &mut polling => return Ok(()),
            Some(update) = updates.recv() => update,
            () = sleep(REDRAW_INTERVAL) => continue,
        };
        match update {
            Update::Status(Ok(status)) => dashboard.on_status(*status, Instant::now()),
            Update::Status(Err(error)) => dashboard.on_error(error.to_string()),
            // After any other event, such as a resize, it is enough to draw again.
            Update::Terminal(event) => {
                if let Event::Key(key) = event?
                    && key.kind != KeyEventKind::Release
                    && dashboard.on_key(key) == ControlFlow::Break(())
                {
                    return Ok(());
                }
            }
        }
    }
}

/// Fetches the cluster status periodically, until the receiver of `updates` is dropped.
async fn poll_status(mut client: ClusterClient, updates: mpsc::Sender<Update>) {
    let mut started_at = Instant::now();
    loop {
        sleep_until(started_at + POLL_INTERVAL).await;
        started_at = Instant::now();
        let result = client.status().await.map(Box::new);
        if started_at.elapsed() > SLOW_REQUEST {
            client.prefer_next_url();
        }
        if updates.send(Update::Status(result)).await.is_err() {
            return;
        }
    }
}
