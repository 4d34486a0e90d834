//! The command line of `heliograph devices`.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand};
use heliograph_cluster_api::{Quota, Size};

use crate::cli::cluster::AdminArgs;

/// Arguments of `devices`.
#[derive(Debug, Args)]
pub(crate) struct DevicesArgs {
    /// What to do.
    #[command(subcommand)]
    pub(super) command: DevicesCommand,
}

/// What to do.
#[derive(Debug, Subcommand)]
pub(super) enum DevicesCommand {
    /// Let devices register where `client.registration` is "invite": prints the address to type in
    Invite(InviteArgs),
    /// List invitations
    Invitations(ListArgs),
    /// Withdraw an invitation; who came in by it stays
    Withdraw(RevokeInvitationArgs),
    /// Let a phone in whose device id belongs to another key: it shows a code
    Release(ApproveTakeoverArgs),
    /// List phones that wait for that
    Waiting(ListArgs),
    /// List registered devices
    List(DeviceListArgs),
    /// Show one device
    Show(DeviceArgs),
    /// Grant a device more, or less, than all others have
    Quota(QuotaArgs),
    /// Shut a device out: its keys end, messages that it has stored for others are dropped, and it cannot register
    Ban(DeviceArgs),
    /// Let a banned device register again
    Unban(DeviceArgs),
    /// Keep the ids of an older gateway for the devices that have their keys, before others take them
    Import(ImportArgs),
}

/// Arguments of `devices import`.
#[derive(Debug, Args)]
pub(super) struct ImportArgs {
    /// Ids and public keys: CSV (id,public_key), or a JSON object a line ({"device_id": …, "public_key": …})
    #[arg(value_name = "FILE")]
    pub(super) file: PathBuf,
    /// Where to ask.
    #[command(flatten)]
    pub(super) admin: AdminArgs,
}

/// Arguments of `devices list`.
#[derive(Debug, Args)]
pub(super) struct DeviceListArgs {
    /// Show their ids, not only pseudonyms
    #[arg(long)]
    pub(super) names: bool,
    /// Where to ask.
    #[command(flatten)]
    pub(super) admin: AdminArgs,
}

/// Arguments of what is done to one device.
#[derive(Debug, Args)]
pub(super) struct DeviceArgs {
    /// Its id
    #[arg(value_name = "ID")]
    pub(super) device: String,
    /// Where to ask.
    #[command(flatten)]
    pub(super) admin: AdminArgs,
}

/// Arguments of `devices quota`.
#[derive(Debug, Args)]
#[command(
    after_help = "What is not named stays as it is; `default` gives back what all have. In force on all nodes \
    within a second, also for a device that is connected."
)]
pub(super) struct QuotaArgs {
    /// Its id
    #[arg(value_name = "ID")]
    pub(super) device: String,
    /// Messages of it that may wait for others: a number, or none for no bound
    #[arg(long, value_name = "COUNT", value_parser = parse_count_or_none)]
    pub(super) stored_messages: Option<QuotaValue<u32>>,
    /// What they may take: a size such as 1GiB, or none for no bound
    #[arg(long, value_name = "SIZE", value_parser = parse_size_or_none)]
    pub(super) stored_size: Option<QuotaValue<u64>>,
    /// What files of it may take: a size, or none for no bound
    #[arg(long, value_name = "SIZE", value_parser = parse_size_or_none)]
    pub(super) files_size: Option<QuotaValue<u64>>,
    /// Messages that may wait for it
    #[arg(long, value_name = "COUNT", value_parser = parse_count)]
    pub(super) mailbox_messages: Option<QuotaValue<u32>>,
    /// What they may take
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    pub(super) mailbox_size: Option<QuotaValue<u64>>,
    /// Bytes a second at one node, each way, or none for no bound
    #[arg(long, value_name = "SIZE", value_parser = parse_size_or_none)]
    pub(super) rate: Option<QuotaValue<u64>>,
    /// Give all of it back
    #[arg(long)]
    pub(super) default: bool,
    /// Where to ask.
    #[command(flatten)]
    pub(super) admin: AdminArgs,
}

/// A value of its own, or `None` for what all have.
#[derive(Debug, Clone, Copy)]
pub(super) struct QuotaValue<T>(pub(super) Option<T>);

fn parse_quota_value<T>(
    text: &str,
    parse: impl Fn(&str) -> Option<T>,
    expected: &str,
) -> Result<QuotaValue<T>, String> {
    if text == "default" {
        return Ok(QuotaValue(None));
    }
    parse(text)
        .map(|value| QuotaValue(Some(value)))
        .ok_or_else(|| format!("write {expected}, or default"))
}

fn parse_count(text: &str) -> Result<QuotaValue<u32>, String> {
    parse_quota_value(text, |text| text.parse().ok(), "a whole number")
}

fn parse_count_or_none(text: &str) -> Result<QuotaValue<u32>, String> {
    let parse = |text: &str| if text == "none" { Some(0) } else { text.parse().ok() };
    parse_quota_value(text, parse, "a whole number, none")
}

fn parse_size(text: &str) -> Result<QuotaValue<u64>, String> {
    parse_quota_value(text, |text| text.parse().ok().map(Size::bytes), "a size such as 64MiB")
}

fn parse_size_or_none(text: &str) -> Result<QuotaValue<u64>, String> {
    let parse = |text: &str| match text {
        "none" => Some(0),
        text => text.parse().ok().map(Size::bytes),
    };
    parse_quota_value(text, parse, "a size such as 64KiB, none")
}

impl QuotaArgs {
    /// What the device has from now on, where it has `quota` now.
    pub(super) fn apply(&self, quota: Quota) -> Quota {
        fn pick<T>(requested: Option<QuotaValue<T>>, current: Option<T>) -> Option<T> {
            requested.map_or(current, |QuotaValue(value)| value)
        }
        let current = if self.default { Quota::default() } else { quota };
        Quota {
            stored_messages: pick(self.stored_messages, current.stored_messages),
            stored_bytes: pick(self.stored_size, current.stored_bytes),
            mailbox_messages: pick(self.mailbox_messages, current.mailbox_messages),
            mailbox_bytes: pick(self.mailbox_size, current.mailbox_bytes),
            rate: pick(self.rate, current.rate),
            file_bytes: pick(self.files_size, current.file_bytes),
        }
    }
}

/// Arguments of `devices invite`.
#[derive(Debug, Args)]
pub(super) struct InviteArgs {
    /// How many devices it lets in
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) devices: u32,
    /// How long they have, such as 12h or 30days
    #[arg(long = "for", value_name = "TIME", default_value = "7days", value_parser = humantime::parse_duration)]
    pub(super) time: Duration,
    /// For whom it is, in your words
    #[arg(long, value_name = "TEXT", default_value = "")]
    pub(super) note: String,
    /// Where to ask.
    #[command(flatten)]
    pub(super) admin: AdminArgs,
}

/// Arguments of `devices invitations` and `devices waiting`.
#[derive(Debug, Args)]
pub(super) struct ListArgs {
    /// Where to ask.
    #[command(flatten)]
    pub(super) admin: AdminArgs,
}

/// Arguments of `devices withdraw`.
#[derive(Debug, Args)]
pub(super) struct RevokeInvitationArgs {
    /// The invitation's id, as the list shows it
    #[arg(value_name = "ID")]
    pub(super) id: String,
    /// Where to ask.
    #[command(flatten)]
    pub(super) admin: AdminArgs,
}

/// Arguments of `devices release`.
#[derive(Debug, Args)]
pub(super) struct ApproveTakeoverArgs {
    /// The code that the phone shows, such as 1234-5678
    #[arg(value_name = "CODE")]
    pub(super) code: String,
    /// The device id that it is to have: whose it was loses it
    #[arg(long, value_name = "ID")]
    pub(super) device: String,
    /// Where to ask.
    #[command(flatten)]
    pub(super) admin: AdminArgs,
}
