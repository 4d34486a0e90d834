//! The command line.

use std::path::PathBuf;

use clap::{Parser, builder::BoolishValueParser};

use crate::{radio::RadioPort, relay::RelayUrl};

/// Carries what a Meshtastic radio says over its cable to a Heliograph relay, and back.
///
/// The radio needs the settings mqtt.enabled, mqtt.proxy_to_client_enabled and mqtt.encryption_enabled, and uplink and
/// downlink on its first channel. `heliograph mesh gateway add '!ID'` lets it in at the relay and gives its password.
#[derive(Debug, Parser)]
#[command(
    version,
    after_help = "Example:\n  \
    heliograph-bridge --radio /dev/ttyUSB0 --relay wss://relay.example.org --password-file password"
)]
pub struct Args {
    /// Where the radio is: a serial port, or the address of one with a network, whose port is 4403
    #[arg(long, value_name = "PORT", env = "HELIOGRAPH_RADIO")]
    pub(crate) radio: RadioPort,
    /// A node of the relay, e.g. wss://relay.example.org; several, separated by commas, are tried one after the other
    #[arg(
        long,
        value_name = "URL",
        env = "HELIOGRAPH_RELAY",
        value_delimiter = ',',
        required = true
    )]
    pub(crate) relay: Vec<RelayUrl>,
    /// A file with the password that `heliograph mesh gateway add` gave
    #[arg(long, value_name = "FILE", env = "HELIOGRAPH_PASSWORD_FILE")]
    pub(crate) password_file: PathBuf,
    /// Where to keep what the radio says while no relay can be reached
    #[arg(
        long,
        value_name = "FILE",
        env = "HELIOGRAPH_BACKLOG",
        default_value = "heliograph-bridge.backlog"
    )]
    pub(crate) backlog: PathBuf,
    /// How large that may become, in MiB of 2,000 envelopes; the oldest make room
    #[arg(
        long,
        value_name = "MIB",
        env = "HELIOGRAPH_BACKLOG_MIB",
        default_value_t = 8,
        value_parser = clap::value_parser!(u64).range(1..=64)
    )]
    pub(crate) backlog_mib: u64,
    /// Also have the radio send texts of web users in its own name, and pass on what is written to it, for radios that
    /// ignore what comes over MQTT. Whoever runs this bridge, or the relay, can read these texts
    #[arg(long, env = "HELIOGRAPH_IN_CLEAR", value_parser = BoolishValueParser::new())]
    pub(crate) in_clear: bool,
    /// Trust the certificate authorities in this PEM file in place of those that browsers trust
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
        assert!(!Args::try_parse_from(&ARGV[..4]).unwrap().in_clear);
        let mut argv = ARGV;
        argv[4] = "--in-clear";
        assert!(Args::try_parse_from(argv).unwrap().in_clear);
    }

    #[test]
    fn invalid_arguments_produce_helpful_errors() {
        let parse_error = |argv: &[&str]| Args::try_parse_from(argv).unwrap_err().to_string();
        assert!(parse_error(&["heliograph-bridge"]).contains("--radio <PORT>"));
        let mut argv = ARGV;
        argv[4] = "--relay=mqtt://a";
        assert!(parse_error(&argv).contains("a relay is named like wss://relay.example.org"));
        argv[4] = "--backlog-mib=0";
        assert!(parse_error(&argv).contains("1..=64"));
    }
}
