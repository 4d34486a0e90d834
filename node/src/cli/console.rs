//! What commands tell a person on standard output.

use std::{fmt, io::Write as _, time::Duration};

use clap::ValueEnum;
use indicatif::{ProgressBar, ProgressStyle};

/// How often a progress bar moves.
const PROGRESS_TICK_INTERVAL: Duration = Duration::from_millis(100);

/// How a command prints.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum OutputFormat {
    /// Lines for people.
    Text,
    /// One JSON object a line; content as Base64.
    Json,
}

/// Writes a line to standard output. A reader that has gone away must not end a supervisor, so
/// errors are passed over.
pub(crate) fn print_line(text: fmt::Arguments<'_>) {
    let mut out = std::io::stdout().lock();
    let _ = writeln!(out, "{text}").and_then(|()| out.flush());
}

/// Writes a line to standard error: for a person, and not among what scripts read.
pub(crate) fn print_stderr(text: fmt::Arguments<'_>) {
    let _ = writeln!(std::io::stderr(), "heliograph: {text}");
}

/// [`print_line()`] with the arguments of `format!`.
macro_rules! outln {
    () => { $crate::cli::console::print_line(format_args!("")) };
    ($($argument:tt)*) => { $crate::cli::console::print_line(format_args!($($argument)*)) };
}

/// Says that a command has done what it was to do.
pub(crate) fn print_done(output: OutputFormat, message: &str) {
    match output {
        OutputFormat::Text => outln!("done: {message}"),
        OutputFormat::Json => outln!("{{\"outcome\":\"done\"}}"),
    }
}

/// A time in its two largest units.
pub(crate) fn format_duration(seconds: u64) -> String {
    let rounded = Duration::from_secs(seconds.div_ceil(60) * 60);
    let text = humantime::format_duration(rounded).to_string();
    text.split(' ').take(2).collect::<Vec<_>>().join(" ")
}

/// A progress bar of `length` steps that moves by itself, too; shown on a terminal alone.
pub(crate) fn progress_bar(template: &str, length: u64) -> ProgressBar {
    let style = ProgressStyle::with_template(template).expect("templates are constant");
    let bar = ProgressBar::new(length).with_style(style);
    bar.enable_steady_tick(PROGRESS_TICK_INTERVAL);
    bar
}

/// A text that a terminal shows as it is: what strangers send must not move its cursor.
pub(crate) fn sanitize(text: &str) -> String {
    text.chars().map(|char| if char.is_control() { ' ' } else { char }).collect()
}

pub(crate) use outln;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sanitize_replaces_control_characters() {
        assert_eq!(sanitize("hi\u{1b}[2J\r\nthere\u{9b}"), "hi [2J  there ");
    }
}
