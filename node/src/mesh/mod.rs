//! `heliograph mesh`: radios that are gateways, and plans of web users, over a node's admin port.

mod args;

use heliograph_client::GatewayAccess;
use serde_json::json;

pub(crate) use args::MeshArgs;

use self::args::{
    GatewayArgs, GatewayCommand, GrantArgs, ListArgs, MeshCommand, MessageArgs, RefundArgs,
};
use crate::{
    clock,
    cluster::{Target, block_on},
    console::{Output, done, in_words, say},
    exit::Failure,
};

/// What stands for a host that the node was not told.
const SOMEWHERE: &str = "ADDRESS-OF-A-NODE";

/// Runs the command.
pub(crate) fn run(args: &MeshArgs) -> Result<(), Failure> {
    match &args.command {
        MeshCommand::Gateway(GatewayCommand::Add(args)) => block_on(add(args)),
        MeshCommand::Gateway(GatewayCommand::List(args)) => block_on(list(args)),
        MeshCommand::Gateway(GatewayCommand::Pause(args)) => block_on(pause(args, true)),
        MeshCommand::Gateway(GatewayCommand::Resume(args)) => block_on(pause(args, false)),
        MeshCommand::Gateway(GatewayCommand::Remove(args)) => block_on(remove(args)),
        MeshCommand::Grant(args) => block_on(grant(args)),
        MeshCommand::Refund(args) => block_on(refund(args)),
        MeshCommand::Message(args) => block_on(message(args)),
        MeshCommand::Orders(args) => block_on(orders(args)),
        MeshCommand::Webhooks(args) => block_on(webhooks(args)),
    }
}

async fn grant(args: &GrantArgs) -> Result<(), Failure> {
    let target = Target::find(&args.admin)?;
    let until = target.grant(&args.account, &args.plan, args.months).await?;
    let left = in_words(until.saturating_sub(clock::since_epoch().as_secs()));
    match args.admin.output {
        Output::Text => say!("done: {} for {left}", args.plan),
        Output::Json => say!("{}", json!({ "outcome": "done", "until": until })),
    }
    Ok(())
}

async fn add(args: &GatewayArgs) -> Result<(), Failure> {
    let access = Target::find(&args.admin)?.add_gateway(&args.node).await?;
    if args.admin.output == Output::Json {
        say!("{}", json!(access));
        return Ok(());
    }
    say!("{} may connect. Enter this in its settings; the password is shown once:\n", args.node);
    let settings = settings(&access);
    let width = settings.iter().map(|(name, _)| name.len()).max().unwrap_or_default();
    for (name, value) in &settings {
        say!("  {name:<width$}  {value}");
    }
    say!("\nThe channel is its primary one. Where your mesh calls that otherwise, or has a key of");
    say!("its own, tell the nodes first: `mesh.channel`, `mesh.channel-key-file`.");
    say!("\nOr with the radio on a cable:\n");
    let set = settings.iter().map(|(name, value)| match name.strip_prefix("channel ") {
        Some(name) => format!(" --ch-set {name} {}", quoted(value)),
        None => format!(" --set {name} {}", quoted(value)),
    });
    say!("  meshtastic --ch-index 0{}", set.collect::<String>());
    say!(
        "\nA radio without Internet speaks through `heliograph-bridge`, by the same password: docs/bridge.md"
    );
    Ok(())
}

/// As one word of a shell, which has a use of its own for an id's first sign.
fn quoted(value: &str) -> String {
    format!("'{}'", value.replace('\'', r"'\''"))
}

/// The settings of a Meshtastic node, as its own tools name them.
fn settings(access: &GatewayAccess) -> [(&'static str, String); 11] {
    let host = access.host.as_deref().unwrap_or(SOMEWHERE);
    let (on, tls) = ("true".to_owned(), access.tls.to_string());
    [
        ("mqtt.address", format!("{host}:{}", access.port)),
        ("mqtt.username", access.node_id.clone()),
        ("mqtt.password", access.password.clone()),
        ("mqtt.tls_enabled", tls),
        ("mqtt.encryption_enabled", on.clone()),
        ("mqtt.enabled", on.clone()),
        // Acknowledgements reach us by it.
        ("lora.config_ok_to_mqtt", on.clone()),
        // Fresh radios in Europe drop all that comes from us.
        ("lora.ignore_mqtt", "false".to_owned()),
        // A radio takes only what names its channel, letter by letter.
        ("channel name", access.channel.clone()),
        ("channel uplink_enabled", on.clone()),
        ("channel downlink_enabled", on),
    ]
}

async fn list(args: &ListArgs) -> Result<(), Failure> {
    let gateways = Target::find(&args.admin)?.gateways().await?;
    if args.admin.output == Output::Json {
        say!("{}", json!({ "gateways": gateways }));
        return Ok(());
    }
    if gateways.is_empty() {
        say!("no radio has signed in: `heliograph mesh gateway add` lets one in");
        return Ok(());
    }
    say!(
        "{:<9}  {:<15}  {:>7}  {:<12}  {:>6}  {:>11}",
        "GATEWAY",
        "SIGNED IN",
        "WAITING",
        "SINCE",
        "RADIOS",
        "AIR IN 1 H"
    );
    let now = clock::since_epoch().as_secs();
    for one in &gateways {
        let since = in_words(now.saturating_sub(one.signed_in));
        let since = format!("{since} ago");
        let waits = one.waiting_since.map(|since| in_words(now.saturating_sub(since)));
        let waits = waits.unwrap_or_else(|| "–".to_owned());
        let note = if one.is_paused { "  paused" } else { "" };
        let (id, waiting, radios) = (&one.node_id, one.waiting, one.neighbours);
        let air = format!("{} s", one.airtime_seconds);
        say!("{id:<9}  {since:<15}  {waiting:>7}  {waits:<12}  {radios:>6}  {air:>11}{note}");
    }
    Ok(())
}

async fn orders(args: &ListArgs) -> Result<(), Failure> {
    let orders = Target::find(&args.admin)?.orders().await?;
    if args.admin.output == Output::Json {
        say!("{}", json!({ "orders": orders }));
        return Ok(());
    }
    if orders.is_empty() {
        say!("all orders are settled");
        return Ok(());
    }
    say!("{:<32}  {:<5}  {:<12}  {:>15}  INVOICE", "ORDER", "STATE", "MADE", "AMOUNT");
    let now = clock::since_epoch().as_secs();
    for one in &orders {
        let made = format!("{} ago", in_words(now.saturating_sub(one.made)));
        let amount = format!("{} {}", one.amount, one.currency);
        let invoice = one.invoice_id.as_deref().unwrap_or("–");
        let note = if one.is_overpaid { "  too much" } else { "" };
        say!("{:<32}  {:<5}  {made:<12}  {amount:>15}  {invoice}{note}", one.order_id, one.state);
    }
    Ok(())
}

async fn webhooks(args: &ListArgs) -> Result<(), Failure> {
    let webhooks = Target::find(&args.admin)?.failing_webhooks().await?;
    if args.admin.output == Output::Json {
        say!("{}", json!({ "webhooks": webhooks }));
        return Ok(());
    }
    if webhooks.is_empty() {
        say!("all webhooks take what they are told");
        return Ok(());
    }
    say!("{:<16}  {:<43}  {:>8}  {:<12}  HOST", "WEBHOOK", "ACCOUNT", "FAILURES", "NEXT");
    let now = clock::since_epoch().as_secs();
    for one in &webhooks {
        let next = one.next.map(|next| format!("in {}", in_words(next.saturating_sub(now))));
        let next = next.unwrap_or_else(|| "off".to_owned());
        let (id, account, host) = (&one.webhook_id, &one.account, one.host.as_deref());
        say!("{id:<16}  {account:<43}  {:>8}  {next:<12}  {}", one.failures, host.unwrap_or("–"));
    }
    Ok(())
}

async fn pause(args: &GatewayArgs, is_paused: bool) -> Result<(), Failure> {
    Target::find(&args.admin)?.pause_gateway(&args.node, is_paused).await?;
    done(args.admin.output, if is_paused { "it transmits nothing" } else { "it transmits again" });
    Ok(())
}

async fn refund(args: &RefundArgs) -> Result<(), Failure> {
    Target::find(&args.admin)?.refund(&args.account, args.messages).await?;
    done(args.admin.output, "the account has them again");
    Ok(())
}

async fn message(args: &MessageArgs) -> Result<(), Failure> {
    let found = Target::find(&args.admin)?.mesh_message(&args.account, &args.message).await?;
    if args.admin.output == Output::Json {
        say!("{}", json!(found));
        return Ok(());
    }
    let now = clock::since_epoch().as_secs();
    for step in &found.states {
        let ago = in_words(now.saturating_sub(step.at / 1000));
        say!("{:<12}  {ago} ago, says the {}", step.state, step.evidence);
    }
    if let Some(gateway) = &found.gateway_node_id {
        say!("through the gateway {gateway}");
    }
    if let Some(reason) = &found.reason {
        say!("because of `{reason}`");
    }
    if found.is_late {
        say!("no gateway is there for it: `heliograph mesh gateway list`");
    }
    Ok(())
}

async fn remove(args: &GatewayArgs) -> Result<(), Failure> {
    Target::find(&args.admin)?.remove_gateway(&args.node).await?;
    done(args.admin.output, "its password has ended");
    Ok(())
}
