//! Command-line arguments of `heliograph-bridge`.

use std::path::PathBuf;

use clap::{Parser, builder::BoolishValueParser};

use crate::{radio::RadioPort, relay::RelayUrl};

/// Forward messages between a Meshtastic radio and a Heliograph relay
///
/// On the radio, turn on mqtt.enabled, mqtt.proxy_to_client_enabled and mqtt.encryption_enabled,
/// and enable uplink and downlink on the first channel. Run `heliograph mesh gateway add '!ID'` to
/// register the radio with the relay and get its password.
#[derive(Debug, Parser)]
#[command(
    version,
    after_help = "Example:\n  \
    heliograph-bridge --radio /dev/ttyUSB0 --relay wss://relay.example.org --password-file password"
)]
pub struct Args {
    /// Serial port of the radio, or its network address (the TCP port defaults to 4403)
    #[arg(long, value_name = "PORT", env = "HELIOGRAPH_RADIO")]
    pub(crate) radio: RadioPort,
    /// URL of a relay node, such as `wss://relay.example.org`. Separate several URLs with commas to
    /// try them in order
    #[arg(
        long,
        value_name = "URL",
        env = "HELIOGRAPH_RELAY",
        value_delimiter = ',',
        required = true
    )]
    pub(crate) relay: Vec<RelayUrl>,
    /// File that contains the password printed by `heliograph mesh gateway add`
    #[arg(long, value_name = "FILE", env = "HELIOGRAPH_PASSWORD_FILE")]
    pub(crate) password_file: PathBuf,
    /// File that stores messages from the radio while no relay is reachable
    #[arg(
        long,
        value_name = "FILE",
        env = "HELIOGRAPH_BACKLOG",
        default_value = "heliograph-bridge.backlog"
    )]
    pub(crate) backlog: PathBuf,
    /// Maximum size of the backlog file in MiB (about 2,000 messages per MiB). When the file is
    /// full, the oldest messages are dropped, except for texts saved with --plaintext
    #[arg(
        long,
        value_name = "MIB",
        env = "HELIOGRAPH_BACKLOG_MIB",
        default_value_t = 8,
        value_parser = clap::value_parser!(u64).range(1..=64)
    )]
    pub(crate) backlog_mib: u64,
    /// Also exchange texts under this radio's own identity, to reach radios that ignore MQTT
    /// traffic. The operators of the bridge and the relay can read these texts
    #[arg(long, env = "HELIOGRAPH_PLAINTEXT", value_parser = BoolishValueParser::new())]
    pub(crate) plaintext: bool,
    /// PEM file of certificate authorities to trust instead of the public and system ones
    #[arg(long, value_name = "FILE", env = "HELIOGRAPH_CA_FILE")]
    pub(crate) ca_file: Option<PathBuf>,
}

#[cfg(test)]
mod tests {
    use super::*;

    const ARGV: [&str; 5] = [
        "heliograph-bridge",
        "--radio=/dev/ttyUSB0",
        "--relay=wss://a,ws://b",
        "--password-file=p",
        "",
    ];

    #[test]
    fn relay_flag_accepts_comma_separated_urls() {
        let args = Args::try_parse_from(&ARGV[..4]).unwrap();
        let relays: Vec<_> = args.relay.iter().map(RelayUrl::to_string).collect();
        assert_eq!(relays, ["wss://a/mqtt", "ws://b/mqtt"]);
    }

    #[test]
    fn plaintext_mode_is_off_by_default() {
        assert!(!Args::try_parse_from(&ARGV[..4]).unwrap().plaintext);
        let mut argv = ARGV;
        argv[4] = "--plaintext";
        assert!(Args::try_parse_from(argv).unwrap().plaintext);
    }

    #[test]
    fn invalid_arguments_produce_helpful_errors() {
        let parse_error = |argv: &[&str]| Args::try_parse_from(argv).unwrap_err().to_string();
        assert!(parse_error(&["heliograph-bridge"]).contains("--radio <PORT>"));
        let mut argv = ARGV;
        argv[4] = "--relay=mqtt://a";
        assert!(parse_error(&argv).contains("expected a URL such as wss://relay.example.org"));
        argv[4] = "--backlog-mib=0";
        assert!(parse_error(&argv).contains("1..=64"));
    }
}
