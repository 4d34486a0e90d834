//! Command-line arguments of `heliograph mesh`.

use clap::{Args, Subcommand};

use crate::cli::cluster::AdminArgs;

/// Arguments of `mesh`.
#[derive(Debug, Args)]
pub(crate) struct MeshArgs {
    /// The subcommand to run.
    #[command(subcommand)]
    pub(super) command: MeshCommand,
}

/// The subcommands of `mesh`.
#[derive(Debug, Subcommand)]
pub(super) enum MeshCommand {
    /// Manage the gateway radios that connect a mesh to the cluster
    #[command(subcommand)]
    Gateway(GatewayCommand),
    /// Grant a plan to a web user, or extend their current plan
    Grant(GrantArgs),
    /// Refund messages to a web user's allowance for this month
    Refund(RefundArgs),
    /// Show the delivery status of a web user's message, without its content
    Message(MessageArgs),
    /// List orders for subscription plans whose payment is incomplete or too high
    Orders(ListArgs),
    /// List webhooks whose deliveries are failing
    Webhooks(ListArgs),
}

/// Arguments of `mesh refund`.
#[derive(Debug, Args)]
pub(super) struct RefundArgs {
    /// Account id from the user's account page, or the `sub` claim from an external token issuer
    #[arg(long, value_name = "ACCOUNT")]
    pub(super) account: String,
    /// Number of messages to refund
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) messages: u32,
    /// Options for connecting to the admin API.
    #[command(flatten)]
    pub(super) admin: AdminArgs,
}

/// Arguments of `mesh message`.
#[derive(Debug, Args)]
pub(super) struct MessageArgs {
    /// Account id from the user's account page, or the `sub` claim from an external token issuer
    #[arg(long, value_name = "ACCOUNT")]
    pub(super) account: String,
    /// Message id, as shown in the web app
    #[arg(value_name = "MESSAGE")]
    pub(super) message: String,
    /// Options for connecting to the admin API.
    #[command(flatten)]
    pub(super) admin: AdminArgs,
}

/// Arguments of `mesh grant`.
#[derive(Debug, Args)]
pub(super) struct GrantArgs {
    /// Account id from the user's account page, or the `sub` claim from an external token issuer
    #[arg(long, value_name = "ACCOUNT")]
    pub(super) account: String,
    /// Name of a plan in `mesh.plans`
    #[arg(long, value_name = "NAME")]
    pub(super) plan: String,
    /// Duration of the plan, in months of 30 days
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) months: u32,
    /// Options for connecting to the admin API.
    #[command(flatten)]
    pub(super) admin: AdminArgs,
}

/// The subcommands of `mesh gateway`.
#[derive(Debug, Subcommand)]
pub(super) enum GatewayCommand {
    /// Authorize a radio as a gateway, and print the settings to enter on it
    Add(GatewayArgs),
    /// List the gateways that have connected
    List(ListArgs),
    /// Stop transmitting through a gateway, while still receiving from it
    Pause(GatewayArgs),
    /// Resume transmitting through a paused gateway
    Resume(GatewayArgs),
    /// Remove a gateway and revoke its password
    Remove(GatewayArgs),
}

/// Arguments of the commands that act on one gateway.
#[derive(Debug, Args)]
pub(super) struct GatewayArgs {
    /// Meshtastic node id of the gateway, quoted for the shell, such as '!a1b2c3d4'
    #[arg(value_name = "NODE")]
    pub(super) node: String,
    /// Options for connecting to the admin API.
    #[command(flatten)]
    pub(super) admin: AdminArgs,
}

/// Arguments of `mesh gateway list`, `mesh orders` and `mesh webhooks`.
#[derive(Debug, Args)]
pub(super) struct ListArgs {
    /// Options for connecting to the admin API.
    #[command(flatten)]
    pub(super) admin: AdminArgs,
}
