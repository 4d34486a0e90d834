//! `heliograph top`: shows the cluster status in the terminal and refreshes it continuously.

use std::{io::Write as _, time::Duration};

use anyhow::Context as _;
use rustix::termios::tcgetwinsize;

use super::{args::AdminArgs, client::ClusterClient, print_status, render};
use crate::{
    cli::{console::OutputFormat, runtime::block_on},
    clock,
    exit::ExitError,
    signals::Signals,
};

/// Interval at which `heliograph top` fetches and redraws the cluster status.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// Terminal height to assume if the actual height is unknown.
const DEFAULT_TERMINAL_ROWS: usize = 24;
/// The escape sequences that enter and leave the terminal's alternate screen.
const ALTERNATE_SCREEN: [&str; 2] = ["\x1b[?1049h\x1b[?25l", "\x1b[?25h\x1b[?1049l"];

/// Shows the cluster status until the user presses Ctrl-C.
pub(crate) fn run(args: &AdminArgs) -> Result<(), ExitError> {
    block_on(watch(args))
}

async fn watch(args: &AdminArgs) -> Result<(), ExitError> {
    let client = ClusterClient::from_args(args)?;
    let mut signals = Signals::listen().context("cannot install signal handlers")?;
    // Exit if the first request fails, because the connection options are probably wrong.
    let mut result = client.status().await;
    if args.output == OutputFormat::Json || result.is_err() {
        return print_status(args.output, &result?);
    }
    draw(ALTERNATE_SCREEN[0]);
    loop {
        let now = clock::since_epoch().as_secs();
        let text = match &result {
            Ok(status) => render::format_status(status, now),
            Err(failure) => format!("{failure}\n"),
        };
        draw(&render_frame(&text, terminal_rows()));
        tokio::select! {
            _ = signals.recv() => break,
            () = tokio::time::sleep(REFRESH_INTERVAL) => result = client.status().await,
        }
    }
    draw(ALTERNATE_SCREEN[1]);
    Ok(())
}

/// Returns the terminal output that replaces the screen's content with `text`. Lines that do not
/// fit in `rows` rows are omitted.
fn render_frame(text: &str, rows: usize) -> String {
    let total = text.trim_end().lines().count();
    // If the text does not fit, leave room for a last line that says how many lines were omitted.
    let visible = if total < rows { total } else { rows.saturating_sub(2) };
    // Remove what is left of the previous screen: `\x1b[K` erases the rest of each line, and
    // `\x1b[J` erases everything below the last line.
    let mut frame: String =
        text.lines().take(visible).map(|line| format!("{line}\x1b[K\r\n")).collect();
    if visible < total {
        frame += &format!("and {} more lines\x1b[K", total - visible);
    }
    format!("\x1b[H{frame}\x1b[J")
}

fn terminal_rows() -> usize {
    let size = tcgetwinsize(std::io::stdout()).ok();
    size.map(|size| usize::from(size.ws_row))
        .filter(|rows| *rows > 2)
        .unwrap_or(DEFAULT_TERMINAL_ROWS)
}

/// Writes to the terminal. Errors are ignored, because a closed terminal stops the process with a
/// signal.
fn draw(text: &str) {
    let mut out = std::io::stdout().lock();
    let _ = out.write_all(text.as_bytes()).and_then(|()| out.flush());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frame_is_truncated_to_terminal_height() {
        assert_eq!(render_frame("a\nb\n", 5), "\x1b[Ha\x1b[K\r\nb\x1b[K\r\n\x1b[J");
        assert_eq!(
            render_frame("a\nb\nc\nd\n", 4),
            "\x1b[Ha\x1b[K\r\nb\x1b[K\r\nand 2 more lines\x1b[K\x1b[J"
        );
    }
}
