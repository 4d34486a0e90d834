//! `heliograph doctor`: checks a machine and a node's configuration for problems.
//!
//! - [`system`]: checks the clock, the disk and operating system limits.
//! - [`network`]: checks this node's ports and the connections to its peers.
//! - [`dependencies`]: calls the other servers that the node uses.

mod dependencies;
mod network;
mod system;

use std::{fs, path::PathBuf};

use clap::Args;
use heliograph_cluster_api::admin::{CertificateKind, Comparison};
use serde::Serialize;

use crate::{
    cli::console::{OutputFormat, outln, plural, print_json},
    clock,
    config::{Config, drift::EffectiveConfig},
    exit::{ExitError, ExitReason},
    pki::certificate,
    serve,
    server_dir::ServerDir,
};

/// The configuration file of a cluster node that was installed from the Debian package.
const PACKAGE_CONFIG_FILE: &str = "/etc/heliograph/heliograph.toml";

/// Arguments of `doctor`.
#[derive(Debug, Args)]
pub(crate) struct DoctorArgs {
    /// Configuration file of the node to check (default: `/etc/heliograph/heliograph.toml` if it
    /// exists, or else the file that `serve --domain` created)
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Data directory of the server to check, if you passed `--data-dir` to `serve --domain`
    #[arg(long, value_name = "DIR", conflicts_with = "config")]
    data_dir: Option<PathBuf>,
    /// Location of the backups to check, such as `s3://bucket/folder`. The credentials come from
    /// the `AWS_*` environment variables
    #[arg(long, value_name = "URL")]
    backups: Option<PathBuf>,
    /// Output format
    #[arg(long, value_enum, default_value_t = OutputFormat::Text)]
    output: OutputFormat,
}

impl DoctorArgs {
    fn config_file(&self) -> PathBuf {
        let package = PathBuf::from(PACKAGE_CONFIG_FILE);
        let server = self.data_dir.clone().map(ServerDir::new);
        let server = server.or_else(|| ServerDir::find().filter(|_| !package.exists()));
        self.config.clone().or(server.map(|dir| dir.config_file())).unwrap_or(package)
    }
}

/// How serious the result of a `doctor` check is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Severity {
    Ok,
    /// `doctor` found a problem with which the node can still run, but more slowly or only for a
    /// limited time.
    Warning,
    /// `doctor` found a problem that prevents the node from starting or from serving requests.
    #[serde(rename = "wrong")]
    Error,
}

/// The result of one check by `heliograph doctor`, with advice if the check found a problem.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
struct Finding {
    #[serde(rename = "what")]
    check: &'static str,
    #[serde(rename = "state")]
    severity: Severity,
    #[serde(rename = "says")]
    message: String,
    advice: Option<String>,
}

impl Finding {
    fn ok(check: &'static str, message: impl Into<String>) -> Self {
        Self { check, severity: Severity::Ok, message: message.into(), advice: None }
    }

    fn warning(check: &'static str, message: impl Into<String>, advice: impl Into<String>) -> Self {
        Self {
            check,
            severity: Severity::Warning,
            message: message.into(),
            advice: Some(advice.into()),
        }
    }

    fn error(check: &'static str, message: impl Into<String>, advice: impl Into<String>) -> Self {
        Self {
            check,
            severity: Severity::Error,
            message: message.into(),
            advice: Some(advice.into()),
        }
    }
}

/// The error that `heliograph doctor` returns when at least one of its checks has failed.
#[derive(Debug, thiserror::Error)]
#[error("some checks failed: fix the errors above before running the node")]
struct ChecksFailed;

/// Runs `heliograph doctor`.
pub(crate) fn run(args: &DoctorArgs) -> Result<(), ExitError> {
    let mut has_errors = false;
    let mut lacks_quorum = false;
    let mut report = |finding: Finding| {
        has_errors |= finding.severity == Severity::Error;
        lacks_quorum |= finding.check == network::QUORUM_CHECK;
        print_finding(args.output, &finding);
    };
    let config_file = args.config_file();
    match serve::load_config(&config_file) {
        Ok(config) => {
            report(check_config(&config_file, &config));
            check_drift(&config).into_iter().for_each(&mut report);
            check_membership(&config).into_iter().for_each(&mut report);
            check_certificates(&config).into_iter().for_each(&mut report);
            system::run_checks(&config).into_iter().for_each(&mut report);
            network::run_checks(&config, &mut report);
            dependencies::run_checks(&config, args.backups.as_deref()).into_iter().for_each(report);
        }
        Err(failure) => {
            report(Finding::error(
                "configuration",
                failure.to_string(),
                "fix the configuration, then run this command again",
            ));
        }
    }
    if lacks_quorum {
        return Err(ExitError::new(ExitReason::Unavailable, ChecksFailed));
    }
    if has_errors {
        return Err(ExitError::new(ExitReason::Configuration, ChecksFailed));
    }
    Ok(())
}

fn print_finding(output: OutputFormat, finding: &Finding) {
    let Finding { check, severity, message, advice } = finding;
    if output == OutputFormat::Json {
        return print_json(finding);
    }
    let severity = match severity {
        Severity::Ok => "ok",
        Severity::Warning => "warning",
        Severity::Error => "error",
    };
    outln!("{severity:<8} {check:<14} {message}");
    if let Some(advice) = advice {
        outln!("{:<8} {:<14} -> {advice}", "", "");
    }
}

fn check_config(path: &std::path::Path, config: &Config) -> Finding {
    match serve::validate_files(config) {
        Ok(()) => Finding::ok("configuration", path.display().to_string()),
        Err(failure) => Finding::error(
            "configuration",
            failure.to_string(),
            "fix the reported setting or file; files must be readable by the user that runs the \
             node",
        ),
    }
}

/// Checks whether the node's configuration file differs from the settings that the cluster actually
/// uses. A running node saves the cluster's settings in its data directory, and this check reads
/// them there.
fn check_drift(config: &Config) -> Vec<Finding> {
    const CHECK: &str = "drift";
    // Skip the check if the node has not saved the cluster's values yet, which means that it has
    // not joined a cluster.
    let Some(effective) = EffectiveConfig::load(&config.node.data_dir) else { return Vec::new() };
    let drift = effective.drift(config);
    let mut findings = Vec::from_iter(
        drift.into_iter().map(|drift| Finding::warning(CHECK, drift.problem, drift.fix)),
    );
    if findings.is_empty() {
        findings.push(Finding::ok(CHECK, "the configuration matches the cluster"));
    }
    findings.extend(check_desired_state(&effective));
    findings
}

/// Checks whether the cluster had reached its desired state when the node last saw it.
fn check_desired_state(effective: &EffectiveConfig) -> Vec<Finding> {
    const CHECK: &str = "desired state";
    let Some(differences) = &effective.differences else { return Vec::new() };
    let warning = |difference: &Comparison| {
        let Comparison { key, desired, actual } = difference;
        if difference.is_setting() {
            let message = format!("`cluster set` has changed `{key}`");
            return Finding::warning(CHECK, message, "update the document, and apply it again");
        }
        let message = format!("{key}: desired {desired}, actual {actual}");
        Finding::warning(CHECK, message, "`heliograph cluster status` shows why the cluster waits")
    };
    let mut findings = Vec::from_iter(differences.iter().map(warning));
    if findings.is_empty() {
        findings.push(Finding::ok(CHECK, "the cluster has reached the desired state"));
    }
    if !effective.overridden.is_empty() {
        let keys = Vec::from_iter(effective.overridden.iter().map(String::as_str)).join(", ");
        findings.push(Finding::ok(CHECK, format!("overrides these configuration keys: {keys}")));
    }
    findings
}

/// Reports why the node cannot join the cluster, as the node last saved it in its data directory.
fn check_membership(config: &Config) -> Option<Finding> {
    let reason = serve::join_blocked_reason(&config.node.data_dir)?;
    let (problem, advice) = reason.split_once(": ")?;
    Some(Finding::error("membership", problem, advice))
}

fn check_certificates(config: &Config) -> Vec<Finding> {
    let now = clock::since_epoch().as_secs();
    let not_after = |path: &PathBuf| certificate::earliest_expiry(&fs::read(path).ok()?).ok();
    // Skip unreadable files, which the configuration check has already reported.
    let files = serve::certificate_files(config).into_iter();
    let files = files.filter_map(|(kind, path)| Some((kind, not_after(&path)?, path)));
    let findings = files.map(|(kind, not_after, path)| {
        let label = match kind {
            CertificateKind::Peer => "peer",
            CertificateKind::Ca => "CA",
            _ => "client",
        };
        let days = not_after.saturating_sub(now) / clock::SECS_PER_DAY;
        let message = format!("{label}: expires in {} ({})", plural(days, "day"), path.display());
        let advice = "renew the certificate: see docs/guides/certificates.md";
        match () {
            () if not_after <= now => {
                let message = format!("{label}: expired ({})", path.display());
                Finding::error("certificate", message, advice)
            }
            () if days < certificate::EXPIRY_WARNING_DAYS => {
                Finding::warning("certificate", message, advice)
            }
            () => Finding::ok("certificate", message),
        }
    });
    findings.collect()
}
