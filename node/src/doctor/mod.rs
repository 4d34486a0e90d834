//! `heliograph doctor`: looks at a machine and a configuration, and says what would keep a node from doing its work.
//!
//! - [`machine`]: the clock, the disk, and what the system allows.
//! - [`network`]: this node's ports, and the other nodes.

mod machine;
mod network;

use std::{fs, path::PathBuf};

use clap::Args;
use heliograph_contracts::admin::CertificateKind;
use serde::Serialize;
use serde_json::json;

use crate::{
    clock,
    config::{Config, drift::InForce},
    console::{Output, say},
    exit::{Failure, Reason},
    pki::certificate,
    serve,
};

/// Arguments of `doctor`.
#[derive(Debug, Args)]
pub(crate) struct DoctorArgs {
    /// The node's configuration
    #[arg(long, value_name = "FILE", default_value = "/etc/heliograph/heliograph.toml")]
    config: PathBuf,
    /// Lines for people, or one JSON object a line
    #[arg(long, value_enum, default_value_t = Output::Text)]
    output: Output,
}

/// How it is about something.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum State {
    Ok,
    /// The node works, and not as well as it could; or not for long.
    Warning,
    /// The node does not start, or is of no use.
    Wrong,
}

/// What was found, and what to do about it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
struct Finding {
    what: &'static str,
    state: State,
    says: String,
    advice: Option<String>,
}

impl Finding {
    fn ok(what: &'static str, says: impl Into<String>) -> Self {
        Self { what, state: State::Ok, says: says.into(), advice: None }
    }

    fn warning(what: &'static str, says: impl Into<String>, advice: impl Into<String>) -> Self {
        Self { what, state: State::Warning, says: says.into(), advice: Some(advice.into()) }
    }

    fn wrong(what: &'static str, says: impl Into<String>, advice: impl Into<String>) -> Self {
        Self { what, state: State::Wrong, says: says.into(), advice: Some(advice.into()) }
    }
}

/// Too much is wrong for a node.
#[derive(Debug, thiserror::Error)]
#[error("what is WRONG keeps the node from doing its work")]
struct Sick;

/// Runs the command.
pub(crate) fn run(args: &DoctorArgs) -> Result<(), Failure> {
    let mut is_sick = false;
    let mut lacks_quorum = false;
    let mut tell = |finding: Finding| {
        is_sick |= finding.state == State::Wrong;
        lacks_quorum |= finding.what == network::QUORUM;
        print(args.output, &finding);
    };
    match serve::load_config(&args.config) {
        Ok(config) => {
            tell(files(&args.config, &config));
            drift(&config).into_iter().for_each(&mut tell);
            certificates(&config).into_iter().for_each(&mut tell);
            machine::look(&config).into_iter().for_each(&mut tell);
            network::look(&config, tell);
        }
        Err(failure) => {
            tell(Finding::wrong("configuration", failure.to_string(), "mend it, then ask again"));
        }
    }
    if lacks_quorum {
        return Err(Failure::new(Reason::Unavailable, Sick));
    }
    if is_sick {
        return Err(Failure::new(Reason::Configuration, Sick));
    }
    Ok(())
}

fn print(output: Output, finding: &Finding) {
    let Finding { what, state, says, advice } = finding;
    if output == Output::Json {
        return say!("{}", json!(finding));
    }
    let state = match state {
        State::Ok => "ok",
        State::Warning => "warning",
        State::Wrong => "WRONG",
    };
    say!("{state:<8} {what:<14} {says}");
    if let Some(advice) = advice {
        say!("{:<8} {:<14} -> {advice}", "", "");
    }
}

fn files(path: &std::path::Path, config: &Config) -> Finding {
    match serve::check(config) {
        Ok(()) => Finding::ok("configuration", path.display().to_string()),
        Err(failure) => Finding::wrong(
            "configuration",
            failure.to_string(),
            "mend what it names; files must be readable for the user that runs the node",
        ),
    }
}

/// Compares the configuration with the values that the node last saw in force.
fn drift(config: &Config) -> Vec<Finding> {
    const WHAT: &str = "drift";
    // A node that has not joined a cluster has nothing to compare with.
    let Some(in_force) = InForce::load(&config.node.data_dir) else { return Vec::new() };
    let drift = in_force.drift(config);
    if drift.is_empty() {
        return vec![Finding::ok(WHAT, "the configuration matches the cluster")];
    }
    drift.into_iter().map(|drift| Finding::warning(WHAT, drift.problem, drift.fix)).collect()
}

fn certificates(config: &Config) -> Vec<Finding> {
    let now = clock::since_epoch().as_secs();
    let end = |path: &PathBuf| certificate::first_end(&fs::read(path).ok()?).ok();
    // What cannot be read was told already.
    let known = serve::certificate_files(config).into_iter();
    let known = known.filter_map(|(which, path)| Some((which, end(&path)?, path)));
    let judge = known.map(|(which, end, path)| {
        let of = match which {
            CertificateKind::Peer => "for peers",
            CertificateKind::Ca => "authority",
            _ => "for clients",
        };
        let days = end.saturating_sub(now) / clock::DAY;
        let says = format!("{of}: ends in {days} days ({})", path.display());
        let advice = "renew it: docs/operations.md, Certificates";
        match () {
            () if end <= now => {
                let says = format!("{of}: has ended ({})", path.display());
                Finding::wrong("certificate", says, advice)
            }
            () if days < certificate::WARNING_DAYS => Finding::warning("certificate", says, advice),
            () => Finding::ok("certificate", says),
        }
    });
    judge.collect()
}
