//! `heliograph mesh`: manages Meshtastic gateways and the plans of web users through the admin API.

mod args;
mod broker;
mod forget_key;
mod gateway_status;
mod prune;
mod suspension;

use std::{
    collections::BTreeSet,
    io::{self, IsTerminal as _},
    time::Duration,
};

use heliograph_mesh_wire::api::{
    AddGatewayRequest, FailingWebhook, GatewayCredentials, GatewayInfo, GatewayList, OrderInfo,
};

pub(crate) use args::MeshCommand;

use self::{
    args::{
        AddGatewayArgs, GatewayArgs, GatewayCommand, GatewayConnection, GrantArgs, MessageArgs,
        RefundArgs,
    },
    gateway_status::{label, print_wrapped, show_status, wait_until_working},
};
use crate::{
    cli::{
        cluster::{AdminArgs, ClusterClient, listing::Listing},
        console::{
            OutputFormat, format_age, format_time_left, outln, print_done, print_json,
            print_result, shell_quote,
        },
        runtime::block_on,
        table::Table,
    },
    exit::ExitError,
};

/// Time that `gateway add` waits for the gateway in a terminal. It is enough to configure a radio.
const DEFAULT_WAIT: Duration = Duration::from_secs(10 * 60);

/// Runs `heliograph mesh`.
pub(crate) fn run(command: &MeshCommand) -> Result<(), ExitError> {
    match command {
        MeshCommand::Gateway(command) => match command {
            GatewayCommand::Add(args) => block_on(add_gateway(args)),
            GatewayCommand::List(args) => block_on(list_gateways(args)),
            GatewayCommand::Status(args) => block_on(show_status(args)),
            GatewayCommand::Pause(args) => block_on(set_gateway_paused(args, true)),
            GatewayCommand::Resume(args) => block_on(set_gateway_paused(args, false)),
            GatewayCommand::Remove(args) => block_on(remove_gateway(args)),
        },
        MeshCommand::Grant(args) => block_on(grant_plan(args)),
        MeshCommand::Refund(args) => block_on(refund(args)),
        MeshCommand::Accounts(args) => block_on(suspension::find_accounts(args)),
        MeshCommand::Suspend(args) => block_on(suspension::set_suspended(args, true)),
        MeshCommand::Unsuspend(args) => block_on(suspension::set_suspended(args, false)),
        MeshCommand::Suspensions(args) => block_on(suspension::list(args)),
        MeshCommand::Message(args) => block_on(show_message(args)),
        MeshCommand::ForgetKey(args) => block_on(forget_key::run(args)),
        MeshCommand::Prune(args) => block_on(prune::run(args)),
        MeshCommand::Orders(args) => block_on(list_orders(args)),
        MeshCommand::Webhooks(args) => block_on(list_failing_webhooks(args)),
    }
}

async fn grant_plan(args: &GrantArgs) -> Result<(), ExitError> {
    let GrantArgs { account, plan, months, admin } = args;
    let grant = admin.call_once(async |api| api.grant_plan(account, plan, *months).await).await?;
    let text = format!("done: plan {plan} is active for {}", format_time_left(grant.until));
    print_result(args.admin.output, &grant, text);
    Ok(())
}

async fn add_gateway(args: &AddGatewayArgs) -> Result<(), ExitError> {
    let GatewayArgs { node, admin } = &args.gateway;
    let client = ClusterClient::from_args(admin)?;
    let is_text = admin.output == OutputFormat::Text;
    if let Some(login) = &args.login {
        client.call(async |api| api.admit_gateway(node, login).await).await?;
        print_done(admin.output, &format!("admitted gateway {node} on the login of {login}"));
        if is_text {
            outln!();
            broker::print_radio_note();
        }
    } else {
        let is_broker = args.connection == GatewayConnection::Broker;
        let request =
            AddGatewayRequest { node_id: node.clone(), host: args.host.clone(), is_broker };
        let access = client.call(async |api| api.add_gateway(&request).await).await?;
        match (is_text, is_broker) {
            (true, true) => broker::print_settings(&access),
            (true, false) => print_radio_settings(&access, args.connection),
            (false, _) => print_json(&access),
        }
    }
    // Scripts must not hang, so wait by default only if a person is watching.
    let is_interactive = is_text && io::stdin().is_terminal() && io::stdout().is_terminal();
    match args.wait.or(is_interactive.then_some(DEFAULT_WAIT)).filter(|wait| !wait.is_zero()) {
        Some(timeout) => drop(wait_until_working(&client, node, timeout, admin.output).await?),
        None if is_text => {
            outln!(
                "To check the gateway, run: heliograph mesh gateway status {}",
                shell_quote(node)
            );
        }
        None => {}
    }
    Ok(())
}

fn print_radio_settings(access: &GatewayCredentials, connection: GatewayConnection) {
    outln!(
        "Added gateway {}. Enter these settings on the radio. The password is shown only once:\n",
        access.node_id
    );
    let settings = radio_settings(access, connection);
    let rows = settings.iter().map(|(name, value)| [format!("  {name}"), value.clone()]);
    outln!("{}", Table::default().format(rows));
    outln!("\nOr connect the radio by USB and run:\n");
    let flags =
        settings.iter().map(|(name, value)| format!(" --set {name} {}", shell_quote(value)));
    outln!("  meshtastic{}\n", flags.collect::<String>());
    print_channel_steps(access);
    if let Some(note) = connection_note(access, connection) {
        print_wrapped("", note);
        outln!();
    }
}

/// Prints how to connect a channel. Any of the radio's channels may be private, so no command
/// renames a channel or assumes its index.
fn print_channel_steps(access: &GatewayCredentials) {
    const ENABLE: &str = "--ch-set uplink_enabled true --ch-set downlink_enabled true";
    let names: BTreeSet<_> = access.channels.iter().map(|it| it.name.as_str()).collect();
    let step = format!(
        "Then turn on uplink and downlink for a channel that the cluster serves: {}. List the \
         radio's channels, and replace INDEX with the index of the channel with the same name and \
         key. A channel without a name has the name of the modem preset, such as LongFast, and the \
         public key is shown as psk=default.",
        Vec::from_iter(names).join(", ")
    );
    print_wrapped("", &step);
    outln!("\n  meshtastic --info\n  meshtastic --ch-index INDEX {ENABLE}\n");
    print_wrapped(
        "",
        "If the radio has no such channel, add the radio's channel to `mesh.channels` on the nodes, \
         or add a channel to the radio. KEY is `default` for Meshtastic's public key, or `base64:` \
         followed by the channel's key. The radio keeps the frequency of its primary channel.",
    );
    outln!("\n  meshtastic --ch-add {} --ch-set psk KEY {ENABLE}\n", shell_quote(&access.channel));
}

/// Returns the conditions under which the printed settings work, and the alternatives.
fn connection_note(
    access: &GatewayCredentials,
    connection: GatewayConnection,
) -> Option<&'static str> {
    match connection {
        GatewayConnection::Direct if access.tls => Some(
            "Only ESP32 boards support TLS. Other boards, such as nRF52 and Ethernet boards, \
             silently reject these settings. For those, run this command again with `--connection \
             phone` or `--connection no-tls`, or use `heliograph-bridge` with the same password: \
             see docs/guides/bridge.md",
        ),
        GatewayConnection::Direct => Some(
            "A radio without Internet access can use `heliograph-bridge` with the same password: \
             see docs/guides/bridge.md",
        ),
        GatewayConnection::NoTls => access.tls.then_some(
            "Without TLS, the password travels unencrypted, so the cluster accepts the connection \
             only from `mesh.plaintext-networks`. Connect the radio to the nodes' network or to a \
             VPN, list that network on every node, and pass a node's private address with `--host`.",
        ),
        GatewayConnection::Phone => Some(
            "The gateway works only while the Meshtastic app is connected to the radio and the \
             phone is online.",
        ),
        GatewayConnection::Broker => None,
    }
}

/// Returns the settings for a gateway radio, named as in the Meshtastic CLI.
fn radio_settings(
    access: &GatewayCredentials,
    connection: GatewayConnection,
) -> Vec<(&'static str, String)> {
    let (on, tls) = ("true".to_owned(), access.tls && connection != GatewayConnection::NoTls);
    vec![
        ("mqtt.address", format!("{}:{}", access.host, access.port)),
        ("mqtt.username", access.node_id.to_string()),
        ("mqtt.password", access.password.clone()),
        ("mqtt.tls_enabled", tls.to_string()),
        ("mqtt.encryption_enabled", on.clone()),
        ("mqtt.enabled", on.clone()),
        // This radio setting allows Meshtastic acknowledgments to be forwarded over MQTT, so that
        // they reach the relay.
        ("lora.config_ok_to_mqtt", on),
        // By default, radios in European regions drop all packets that arrive over MQTT.
        ("lora.ignore_mqtt", "false".to_owned()),
        // While this setting is on, a radio never connects by itself.
        ("mqtt.proxy_to_client_enabled", (connection == GatewayConnection::Phone).to_string()),
    ]
}

async fn list_gateways(admin: &AdminArgs) -> Result<(), ExitError> {
    let mut advice = Vec::new();
    let header = ["GATEWAY", "STATUS", "LAST LOGIN", "QUEUED", "OLDEST", "RADIOS", "AIRTIME/H"];
    let table = Table::new(header).align_right(["QUEUED", "RADIOS", "AIRTIME/H"]);
    let fetch = async |client: &ClusterClient, cursor: Option<&str>| {
        let GatewayList { gateways, next, .. } =
            client.call(async |api| api.gateways(cursor).await).await?;
        for GatewayInfo { node_id, health, .. } in &gateways {
            if health.needs_attention() {
                advice.push((*node_id, health.advice.clone()));
            }
        }
        Ok((gateways, next))
    };
    let if_empty = "no gateway has connected yet: add one with `heliograph mesh gateway add`";
    Listing { table, format_row: format_gateway, if_empty }.print(admin, fetch).await?;
    if admin.output == OutputFormat::Text {
        for (node_id, text) in advice {
            outln!("\n{node_id}:");
            print_wrapped("  ", &text);
        }
    }
    Ok(())
}

fn format_gateway(gateway: &GatewayInfo) -> Vec<String> {
    let since = format_age(gateway.signed_in);
    let since = if gateway.signed_in == 0 { "never".into() } else { format!("{since} ago") };
    let mut row = vec![
        gateway.node_id.to_string(),
        label(gateway.health.diagnosis).to_owned(),
        since,
        gateway.waiting.to_string(),
        gateway.waiting_since.map_or_else(|| "–".to_owned(), format_age),
        gateway.neighbors.to_string(),
        format!("{} s", gateway.airtime_seconds),
    ];
    row.extend(gateway.health.login.map(|login| format!("login {login}")));
    row.extend(gateway.is_paused.then(|| "paused".to_owned()));
    row
}

async fn list_orders(admin: &AdminArgs) -> Result<(), ExitError> {
    let table =
        Table::new(["ORDER", "STATE", "CREATED", "AMOUNT", "INVOICE"]).align_right(["AMOUNT"]);
    let listing = Listing { table, format_row: format_order, if_empty: "all orders are settled" };
    let fetch = async |client: &ClusterClient, cursor: Option<&str>| {
        let page = client.call(async |api| api.orders(cursor).await).await?;
        Ok((page.orders, page.next))
    };
    listing.print(admin, fetch).await
}

fn format_order(order: &OrderInfo) -> Vec<String> {
    let created = format!("{} ago", format_age(order.created));
    let amount = format!("{} {}", order.summary.amount, order.summary.currency);
    let invoice = order.invoice_id.as_deref().unwrap_or("–").to_owned();
    let (id, state) = (order.summary.order_id.clone(), order.summary.state.to_string());
    let mut row = vec![id, state, created, amount, invoice];
    row.extend(order.is_overpaid.then(|| "overpaid".to_owned()));
    row
}

async fn list_failing_webhooks(admin: &AdminArgs) -> Result<(), ExitError> {
    let header = ["WEBHOOK", "ACCOUNT", "FAILURES", "NEXT RETRY", "HOST"];
    let table = Table::new(header).align_right(["FAILURES"]);
    let listing = Listing { table, format_row: format_webhook, if_empty: "no failing webhooks" };
    let fetch = async |client: &ClusterClient, cursor: Option<&str>| {
        let page = client.call(async |api| api.failing_webhooks(cursor).await).await?;
        Ok((page.webhooks, page.next))
    };
    listing.print(admin, fetch).await
}

fn format_webhook(webhook: &FailingWebhook) -> Vec<String> {
    let next = webhook.next.map(|next| format!("in {}", format_time_left(next)));
    let next = next.unwrap_or_else(|| "off".to_owned());
    let host = webhook.host.as_deref().unwrap_or("–").to_owned();
    vec![
        webhook.webhook_id.clone(),
        webhook.account.clone(),
        webhook.failures.to_string(),
        next,
        host,
    ]
}

async fn set_gateway_paused(args: &GatewayArgs, is_paused: bool) -> Result<(), ExitError> {
    args.admin.call(async |api| api.set_gateway_paused(&args.node, is_paused).await).await?;
    let action = if is_paused { "paused" } else { "resumed" };
    print_done(args.admin.output, &format!("{action} the gateway's transmissions"));
    Ok(())
}

async fn refund(args: &RefundArgs) -> Result<(), ExitError> {
    let RefundArgs { account, messages, admin } = args;
    admin.call_once(async |api| api.refund_messages(account, *messages).await).await?;
    print_done(args.admin.output, "refunded the messages to the account");
    Ok(())
}

async fn show_message(args: &MessageArgs) -> Result<(), ExitError> {
    let message =
        args.admin.call(async |api| api.mesh_message(&args.account, &args.message).await).await?;
    if args.admin.output == OutputFormat::Json {
        print_json(&message);
        return Ok(());
    }
    let steps = message.states.iter().map(|step| {
        let ago = format_age(step.at / 1000);
        [step.state.to_string(), format!("{ago} ago, reported by the {}", step.evidence)]
    });
    outln!("{}", Table::default().format(steps));
    if let Some(gateway) = &message.gateway_node_id {
        outln!("gateway: {gateway}");
    }
    if let Some(reason) = &message.reason {
        outln!("reason: {reason}");
    }
    if message.is_refunded {
        outln!("the message was refunded to the account's quota");
    }
    if message.is_waiting_for_radio {
        outln!("waiting for the radio: the message is sent again when a gateway hears the radio");
    }
    if message.is_delayed {
        outln!("no gateway is available for this message: see `heliograph mesh gateway list`");
    }
    Ok(())
}

async fn remove_gateway(args: &GatewayArgs) -> Result<(), ExitError> {
    args.admin.call_once(async |api| api.remove_gateway(&args.node).await).await?;
    print_done(args.admin.output, "removed the gateway and revoked its password");
    Ok(())
}
