//! The command line of `heliograph mesh`.

use clap::{Args, Subcommand};

use crate::cli::cluster::AdminArgs;

/// Arguments of `mesh`.
#[derive(Debug, Args)]
pub(crate) struct MeshArgs {
    /// What to do.
    #[command(subcommand)]
    pub(super) command: MeshCommand,
}

/// What to do.
#[derive(Debug, Subcommand)]
pub(super) enum MeshCommand {
    /// Radios on the Internet that carry messages to the mesh
    #[command(subcommand)]
    Gateway(GatewayCommand),
    /// Give a web user a plan; the one that they have lasts longer
    Grant(GrantArgs),
    /// Give a web user messages of this month back
    Refund(RefundArgs),
    /// Tell where a web user's message is; what it says nobody here can tell
    Message(MessageArgs),
    /// List orders of plans that are not settled, or were paid too well
    Orders(ListArgs),
    /// List customers' programs that do not take what webhooks tell them
    Webhooks(ListArgs),
}

/// Arguments of `mesh refund`.
#[derive(Debug, Args)]
pub(super) struct RefundArgs {
    /// The account, as its page shows it, or the `sub` of another issuer's tokens
    #[arg(long, value_name = "ACCOUNT")]
    pub(super) account: String,
    /// How many
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) messages: u32,
    /// Where to ask.
    #[command(flatten)]
    pub(super) admin: AdminArgs,
}

/// Arguments of `mesh message`.
#[derive(Debug, Args)]
pub(super) struct MessageArgs {
    /// The account, as its page shows it, or the `sub` of another issuer's tokens
    #[arg(long, value_name = "ACCOUNT")]
    pub(super) account: String,
    /// The message's id, as its page shows it
    #[arg(value_name = "MESSAGE")]
    pub(super) message: String,
    /// Where to ask.
    #[command(flatten)]
    pub(super) admin: AdminArgs,
}

/// Arguments of `mesh grant`.
#[derive(Debug, Args)]
pub(super) struct GrantArgs {
    /// The account, as its page shows it, or the `sub` of another issuer's tokens
    #[arg(long, value_name = "ACCOUNT")]
    pub(super) account: String,
    /// One of `mesh.plans`
    #[arg(long, value_name = "NAME")]
    pub(super) plan: String,
    /// For how many months of 30 days
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) months: u32,
    /// Where to ask.
    #[command(flatten)]
    pub(super) admin: AdminArgs,
}

/// What to do with gateways.
#[derive(Debug, Subcommand)]
pub(super) enum GatewayCommand {
    /// Let a radio in: prints what to enter in its settings
    Add(GatewayArgs),
    /// List those that have signed in
    List(ListArgs),
    /// Have a radio transmit nothing more; it is listened to all the while
    Pause(GatewayArgs),
    /// Have a radio transmit again
    Resume(GatewayArgs),
    /// End a radio's password
    Remove(GatewayArgs),
}

/// Arguments of what is done to one gateway.
#[derive(Debug, Args)]
pub(super) struct GatewayArgs {
    /// Its node id, such as '!a1b2c3d4', in quotes
    #[arg(value_name = "NODE")]
    pub(super) node: String,
    /// Where to ask.
    #[command(flatten)]
    pub(super) admin: AdminArgs,
}

/// Arguments of `mesh gateway list`, `mesh orders` and `mesh webhooks`.
#[derive(Debug, Args)]
pub(super) struct ListArgs {
    /// Where to ask.
    #[command(flatten)]
    pub(super) admin: AdminArgs,
}
