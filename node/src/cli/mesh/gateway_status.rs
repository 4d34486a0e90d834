//! `heliograph mesh gateway status`: shows a gateway's diagnosis, or waits until it works.

use std::time::Duration;

use heliograph_mesh_wire::api::{GatewayDiagnosis, GatewayHealth, GatewayInfo};
use tokio::time::{Instant, sleep};

use super::args::GatewayStatusArgs;
use crate::{
    cli::{
        cluster::ClusterClient,
        console::{OutputFormat, outln, print_json, sanitize, shell_quote},
    },
    exit::{ExitError, exit_error},
};

/// Time between two checks of a gateway. A radio needs about a minute to restart and connect.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time after which a radio that has not connected or published is worth a hint. It is enough to
/// enter the settings and to restart the radio.
const SETUP_TIME: Duration = Duration::from_secs(2 * 60);
/// Column at which advice is wrapped, so that it fits a terminal of 80 columns.
const WRAP_COLUMN: usize = 76;

pub(super) async fn show_status(args: &GatewayStatusArgs) -> Result<(), ExitError> {
    let (node, output) = (&args.gateway.node, args.gateway.admin.output);
    let client = ClusterClient::from_args(&args.gateway.admin)?;
    let gateway = match args.wait {
        Some(timeout) => wait_until_working(&client, node, timeout, output).await?,
        None => client.call(async |api| api.gateway(node).await).await?,
    };
    if output == OutputFormat::Json {
        print_json(&gateway);
    } else if args.wait.is_none() {
        let health = &gateway.health;
        outln!("Gateway {}: {}\n", gateway.node_id, label(health.diagnosis));
        for (step, is_done) in steps(health) {
            outln!("  {:<3}  {step}", if is_done { "yes" } else { "no" });
        }
        outln!();
        if let Some(login) = health.login {
            outln!("It uses the login of {login}.");
        }
        if let Some(root) = &health.root {
            outln!("Its topic root is {root:?}.");
        }
        print_advice(&gateway);
    }
    Ok(())
}

/// Waits until the gateway passes packets in both directions. In text format, prints each step that
/// the gateway completes and each new diagnosis.
pub(super) async fn wait_until_working(
    client: &ClusterClient,
    node: &str,
    timeout: Duration,
    output: OutputFormat,
) -> Result<GatewayInfo, ExitError> {
    let (started_at, is_text) = (Instant::now(), output == OutputFormat::Text);
    let (mut reported_steps, mut reported_advice) = ([false; 3], String::new());
    if is_text {
        let timeout = humantime::format_duration(timeout);
        outln!("Waiting up to {timeout} for the gateway. Press Ctrl-C to stop waiting.\n");
    }
    loop {
        let gateway = client.call(async |api| api.gateway(node).await).await?;
        let health = &gateway.health;
        for ((step, is_done), was_done) in steps(health).into_iter().zip(&mut reported_steps) {
            if is_text && is_done && !*was_done {
                outln!("  ok  {step}");
            }
            *was_done = is_done;
        }
        let is_late = started_at.elapsed() >= timeout;
        // These states are normal while the operator sets up the radio and the radio restarts.
        let is_expected = matches!(
            health.diagnosis,
            GatewayDiagnosis::NeverConnected
                | GatewayDiagnosis::Disconnected
                | GatewayDiagnosis::Waiting
        );
        let is_overdue = is_late || started_at.elapsed() >= SETUP_TIME;
        if is_text && (!is_expected || is_overdue) && health.advice != reported_advice {
            if reported_steps.contains(&true) || !reported_advice.is_empty() {
                outln!();
            }
            print_advice(&gateway);
            reported_advice.clone_from(&health.advice);
        }
        if health.diagnosis.is_working() {
            return Ok(gateway);
        }
        if is_late {
            return Err(exit_error!(
                Cluster,
                "the gateway does not work yet ({}); to keep waiting, run `heliograph mesh gateway \
                 status {} --wait 10m`",
                label(health.diagnosis),
                shell_quote(node)
            ));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the steps of a gateway's setup, and whether each is complete.
fn steps(health: &GatewayHealth) -> [(String, bool); 3] {
    let uplink = match &health.channels[..] {
        [] => "uplink: the cluster can read the gateway's packets".to_owned(),
        ids => format!("uplink: the cluster can read the gateway's packets ({})", ids.join(", ")),
    };
    [
        ("login: the gateway is connected".to_owned(), health.is_connected),
        ("downlink: the gateway accepts packets to transmit".to_owned(), health.has_downlink),
        (uplink, health.has_uplink),
    ]
}

/// Returns a diagnosis in words, such as "wrong key".
pub(super) fn label(diagnosis: GatewayDiagnosis) -> String {
    diagnosis.to_string().replace('_', " ")
}

fn print_advice(gateway: &GatewayInfo) {
    print_wrapped("", &gateway.health.advice);
    if gateway.is_paused {
        outln!("Its transmissions are paused: see `heliograph mesh gateway resume`.");
    }
}

/// Prints `text` in lines that start with `indent`.
pub(super) fn print_wrapped(indent: &str, text: &str) {
    let mut line = String::new();
    for word in sanitize(text).split(' ') {
        if !line.is_empty() && line.len() + word.len() > WRAP_COLUMN {
            outln!("{indent}{}", std::mem::take(&mut line).trim_end());
        }
        line.extend([word, " "]);
    }
    outln!("{indent}{}", line.trim_end());
}
