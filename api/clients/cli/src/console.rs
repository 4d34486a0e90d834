//! Terminal output helpers shared by all commands.

use std::{
    fmt,
    io::Write as _,
    time::{Duration, UNIX_EPOCH},
};

use clap::ValueEnum;
use heliograph_client::ChangeResponse;
use indicatif::{ProgressBar, ProgressStyle};
use qrcodegen::QrCode;
use serde::Serialize;

use crate::clock;

/// Interval between redraws of a progress bar.
const PROGRESS_TICK_INTERVAL: Duration = Duration::from_millis(100);

/// The output format of a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum OutputFormat {
    /// Print the output as human-readable text
    Text,
    /// One JSON object per line, with message content in Base64
    Json,
}

/// Writes a line to standard output. Write errors are ignored, so that a closed pipe does not
/// terminate the `dev` supervisor.
pub fn print_line(text: fmt::Arguments<'_>) {
    let mut out = std::io::stdout().lock();
    let _ = writeln!(out, "{text}").and_then(|()| out.flush());
}

/// Writes one page of a long listing to standard output. Returns `false` if the reader has closed
/// the pipe, as `head` does, so that the command can stop without an error.
///
/// # Errors
/// Returns any other write error, because the listing is then incomplete.
pub fn print_page(lines: impl Iterator<Item = String>) -> std::io::Result<bool> {
    write_page(&mut std::io::stdout().lock(), lines)
}

fn write_page(
    out: &mut impl std::io::Write,
    lines: impl Iterator<Item = String>,
) -> std::io::Result<bool> {
    let text: String = lines.map(|line| line + "\n").collect();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(false),
        result => result.map(|()| true),
    }
}

/// Writes a diagnostic line to standard error, which keeps it out of the output that scripts parse.
pub fn print_stderr(text: fmt::Arguments<'_>) {
    let _ = writeln!(std::io::stderr(), "heliograph: {text}");
}

/// Calls [`print_line()`] with `format!`-style arguments.
#[macro_export]
macro_rules! outln {
    () => { $crate::console::print_line(format_args!("")) };
    ($($argument:tt)*) => { $crate::console::print_line(format_args!($($argument)*)) };
}

/// Formats a command's result as one line of JSON.
pub fn format_json(result: &impl Serialize) -> String {
    serde_json::to_string(result).expect("results have only UTF-8 strings and string keys")
}

/// Prints a command's result as one line of JSON.
pub fn print_json(result: &impl Serialize) {
    outln!("{}", format_json(result));
}

/// Prints a command's result as JSON, or prints `text`, which describes that result.
pub fn print_result(output: OutputFormat, result: &impl Serialize, text: impl fmt::Display) {
    match output {
        OutputFormat::Text => outln!("{text}"),
        OutputFormat::Json => print_json(result),
    }
}

/// Prints a confirmation that the command succeeded.
pub fn print_done(output: OutputFormat, message: &str) {
    print_result(output, &ChangeResponse::DONE, format!("done: {message}"));
}

/// Formats a duration using its two largest units, rounded up to a whole minute.
pub fn format_duration(seconds: u64) -> String {
    let rounded = Duration::from_secs(seconds.div_ceil(60) * 60);
    let text = humantime::format_duration(rounded).to_string();
    text.split(' ').take(2).collect::<Vec<_>>().join(" ")
}

/// Formats seconds since the Unix epoch as an RFC 3339 timestamp.
pub fn format_timestamp(seconds: u64) -> String {
    /// The last second of the year 9999, the latest time that RFC 3339 can represent.
    const MAX_TIMESTAMP: u64 = 253_402_300_799;
    let time = UNIX_EPOCH + Duration::from_secs(seconds.min(MAX_TIMESTAMP));
    humantime::format_rfc3339_seconds(time).to_string()
}

/// Formats the time that has passed since `time`, which is in Unix seconds.
pub fn format_age(time: u64) -> String {
    format_duration(clock::now_secs().saturating_sub(time))
}

/// Formats the time that is left until `time`, which is in Unix seconds.
pub fn format_time_left(time: u64) -> String {
    format_duration(time.saturating_sub(clock::now_secs()))
}

/// Quotes `value` as one word for a POSIX shell.
pub fn shell_quote(value: &str) -> String {
    format!("'{}'", value.replace('\'', r"'\''"))
}

/// Quotes `value` for a POSIX shell, unless it has only characters that are safe without quotes.
pub fn shell_word(value: &str) -> String {
    let is_safe = |char: char| char.is_ascii_alphanumeric() || "-_.,:/@".contains(char);
    if !value.is_empty() && value.chars().all(is_safe) {
        value.to_owned()
    } else {
        shell_quote(value)
    }
}

/// Formats a count with a noun in the singular or plural, such as `1 message` or `2 copies`.
pub fn plural(count: impl fmt::Display, noun: &str) -> String {
    match (count.to_string().as_str(), noun.strip_suffix("py")) {
        ("1", _) => format!("1 {noun}"),
        (count, Some(stem)) => format!("{count} {stem}pies"),
        (count, None) => format!("{count} {noun}s"),
    }
}

/// Creates a progress bar with `length` steps that redraws periodically. The bar is shown only on a
/// terminal.
pub fn progress_bar(template: &str, length: u64) -> ProgressBar {
    let style =
        ProgressStyle::with_template(template).expect("progress bar templates are valid constants");
    let bar = ProgressBar::new(length).with_style(style);
    bar.enable_steady_tick(PROGRESS_TICK_INTERVAL);
    bar
}

/// Replaces control characters with spaces, so that untrusted text cannot inject terminal escape
/// sequences.
pub fn sanitize(text: &str) -> String {
    text.chars().map(|char| if char.is_control() { ' ' } else { char }).collect()
}

/// Renders a QR code with half-block characters, dark on light regardless of the terminal's colors.
pub fn render_qr_code(code: &QrCode) -> String {
    /// Width of the light border around the QR code, counted in the small squares (modules) that
    /// make up the code.
    const QUIET_ZONE: i32 = 2;
    let range = || -QUIET_ZONE..code.size() + QUIET_ZONE;
    let mut text = String::new();
    for y in range().step_by(2) {
        text.push_str("\u{1b}[30;107m");
        for x in range() {
            text.push(match (code.get_module(x, y), code.get_module(x, y + 1)) {
                (true, true) => '█',
                (true, false) => '▀',
                (false, true) => '▄',
                (false, false) => ' ',
            });
        }
        text.push_str("\u{1b}[0m\n");
    }
    text
}

pub use crate::outln;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plural_agrees_with_count() {
        assert_eq!(
            [0, 1, 2].map(|n| plural(n, "API key")),
            ["0 API keys", "1 API key", "2 API keys"]
        );
        assert_eq!(plural(2, "copy"), "2 copies");
    }

    #[test]
    fn shell_word_quotes_only_unsafe_values() {
        assert_eq!(shell_word("https://a:1,https://b"), "https://a:1,https://b");
        assert_eq!(shell_word("bob's $key"), r"'bob'\''s $key'");
    }

    #[test]
    fn sanitize_replaces_control_characters() {
        assert_eq!(sanitize("hi\u{1b}[2J\r\nthere\u{9b}"), "hi [2J  there ");
    }

    #[test]
    fn page_for_closed_pipe_ends_the_listing_and_full_disk_is_an_error() {
        let lines = || ["a", "b"].map(str::to_owned).into_iter();
        let mut written = Vec::new();
        assert!(write_page(&mut written, lines()).unwrap());
        assert_eq!(written, b"a\nb\n");
        let (_, mut closed) = std::os::unix::net::UnixStream::pair().unwrap();
        closed.shutdown(std::net::Shutdown::Write).unwrap();
        assert!(!write_page(&mut closed, lines()).unwrap());
        assert!(write_page(&mut &mut [0_u8; 1][..], lines()).is_err());
    }
}
