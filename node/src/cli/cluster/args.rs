//! The command line of `heliograph cluster`.

use std::{path::PathBuf, str::FromStr};

use clap::{
    Args, Subcommand,
    builder::{PossibleValue, PossibleValuesParser},
};
use heliograph_cluster_api::{
    Setting, SettingError,
    admin::{DeadLetterId, ParseDeadLetterIdError},
};

use crate::cli::console::OutputFormat;

/// Arguments of `cluster`.
#[derive(Debug, Args)]
pub(crate) struct ClusterArgs {
    /// What to do.
    #[command(subcommand)]
    pub(super) command: ClusterCommand,
}

/// What to do.
#[derive(Debug, Subcommand)]
pub(super) enum ClusterCommand {
    /// Show nodes, shards and what is on its way
    #[command(after_help = "Exits with 0 if the cluster is healthy, 10 if it is degraded and 11 \
        if it is unavailable.")]
    Status(StatusArgs),
    /// Let a new node join: names it and prints the one-use token it must bring
    Join(JoinArgs),
    /// Let a node that lost its disk come back with an empty one: prints its one-use token
    Replace(NodeChangeArgs),
    /// Let a node lead nothing until it is restarted; it keeps its replicas
    Drain(DrainArgs),
    /// Let a drained or leaving node take its full part again
    Undrain(NodeChangeArgs),
    /// Move a node's replicas to others and forget the node
    Remove(NodeChangeArgs),
    /// Change what clients may do, on all nodes at once
    Set(SetArgs),
    /// Show all that `set` changes, as it is
    Settings(StatusArgs),
    /// Show what waits for a person, and decide about messages that were set aside
    Stuck(DeadLettersArgs),
    /// Accept the loss of blobs of which no replica has a copy, and clear their alarm
    AcceptBlobLoss(AcceptBlobLossArgs),
    /// Recover the messages from a node's diverged replicas, or discard the copies
    Salvage(SalvageArgs),
    /// Show until when certificates are good, and have nodes renew their own
    Certificates(CertificatesArgs),
    /// Confirm or reset the cluster's date after a jump of the wall clock
    #[command(subcommand)]
    Clock(ClockCommand),
    /// Show what operators changed lately
    Audit(StatusArgs),
    /// Even replicas and leaders out over the nodes now, and not slowly and later
    Rebalance(RebalanceArgs),
    /// Switch on what the new release brings, once all nodes run it: there is no way back after that
    FinishUpgrade(StatusArgs),
    /// Form new quorums out of stopped nodes when a majority is lost for ever: LOSES DATA
    Recover(RecoverQuorumArgs),
}

/// The subcommands of `cluster clock`.
#[derive(Debug, Subcommand)]
pub(super) enum ClockCommand {
    /// Accept a forward jump of the wall clock, and delete the data that expired in the skipped time
    ///
    /// Run this command after an outage of more than 1 hour, or after a slow clock was corrected.
    /// Check the time on the nodes first: deleted data cannot be recovered.
    Confirm(StatusArgs),
    /// Move a cluster date that is in the future back to the wall clock
    ///
    /// Nothing is deleted. Messages and files keep their remaining retention time.
    Reset(StatusArgs),
}

/// Where a cluster's operators are answered.
#[derive(Debug, Clone, Args)]
pub(crate) struct AdminArgs {
    /// A node's admin port; several, separated by commas, are tried one after the other. Left out it is that of the
    /// node on this machine, where the package has one
    #[arg(
        long,
        value_name = "URL",
        value_delimiter = ',',
        env = "HELIOGRAPH_ADMIN_URL",
        requires = "token_file"
    )]
    pub(crate) url: Vec<String>,
    /// The operators' token: the file that the nodes' `admin.token-file` names
    #[arg(long, value_name = "FILE", env = "HELIOGRAPH_ADMIN_TOKEN_FILE")]
    pub(crate) token_file: Option<PathBuf>,
    /// The authority that signed the nodes' certificates (PEM), e.g. client-ca.crt of init-tls
    #[arg(long, value_name = "FILE", env = "HELIOGRAPH_ADMIN_CA_FILE")]
    pub(crate) ca_file: Option<PathBuf>,
    /// The data directory of a running `heliograph dev`, in place of --url and --token-file
    #[arg(long, value_name = "DIR", conflicts_with_all = ["url", "token_file", "ca_file"])]
    pub(crate) data_dir: Option<PathBuf>,
    /// Tables for people, or one JSON object a line
    #[arg(long, value_enum, default_value_t = OutputFormat::Text)]
    pub(crate) output: OutputFormat,
}

/// Arguments of `cluster status`.
#[derive(Debug, Args)]
pub(super) struct StatusArgs {
    /// Where to ask.
    #[command(flatten)]
    pub(super) admin: AdminArgs,
}

/// Arguments of `cluster join`.
#[derive(Debug, Args)]
pub(super) struct JoinArgs {
    /// The new node's id: a number that no node of this cluster had before
    #[arg(value_name = "NODE", value_parser = clap::value_parser!(u16).range(1..))]
    pub(super) node: u16,
    /// Where its peers will reach it
    #[arg(long, value_name = "HOST:PORT")]
    pub(super) address: String,
    /// Where it will stand (a room, a building, a provider's zone)
    #[arg(long, value_name = "ZONE", default_value = "")]
    pub(super) zone: String,
    /// Where to ask.
    #[command(flatten)]
    pub(super) admin: AdminArgs,
}

/// Arguments of the commands that change what becomes of a node.
#[derive(Debug, Args)]
pub(super) struct NodeChangeArgs {
    /// The node's id
    #[arg(value_name = "NODE", value_parser = clap::value_parser!(u16).range(1..))]
    pub(super) node: u16,
    /// Wait until it is done, with a progress bar; Ctrl-C ends the waiting, not the work
    #[arg(long)]
    pub(super) wait: bool,
    /// Where to ask.
    #[command(flatten)]
    pub(super) admin: AdminArgs,
}

/// Arguments of `cluster drain`.
#[derive(Debug, Args)]
#[command(
    after_help = "With --wait it ends when the node can be stopped and nobody notices. Once it is \
    started again it takes its full part by itself."
)]
pub(super) struct DrainArgs {
    /// Keep the node drained over restarts, until `undrain`
    #[arg(long)]
    pub(super) until_undrain: bool,
    /// Which node, and where to ask.
    #[command(flatten)]
    pub(super) change: NodeChangeArgs,
}

/// Arguments of `cluster certificates`.
#[derive(Debug, Args)]
pub(super) struct CertificatesArgs {
    /// Give the authority that `init-tls` made in DIR into the cluster's care: whoever gets into a node can then make
    /// itself one
    #[arg(long, value_name = "DIR", conflicts_with = "forget")]
    pub(super) keep: Option<PathBuf>,
    /// Take it back
    #[arg(long)]
    pub(super) forget: bool,
    /// Where to ask.
    #[command(flatten)]
    pub(super) admin: AdminArgs,
}

/// Arguments of `cluster set`.
#[derive(Debug, Args)]
pub(super) struct SetArgs {
    /// What to change
    #[arg(value_name = "SETTING", value_parser = setting_names())]
    pub(super) setting: String,
    /// Its new value, written as `cluster settings` shows it: 32KiB, 7days, 100, off
    #[arg(value_name = "VALUE")]
    pub(super) value: String,
    /// Where to ask.
    #[command(flatten)]
    pub(super) admin: AdminArgs,
}

/// All settings, each with what it is.
fn setting_names() -> PossibleValuesParser {
    Setting::ALL.iter().map(|(name, about)| PossibleValue::new(*name).help(about.trim())).into()
}

impl SetArgs {
    /// The setting with its value.
    pub(super) fn parse(&self) -> Result<Setting, SettingError> {
        Setting::parse(&self.setting, &self.value).expect("names are checked before")
    }
}

/// Arguments of `cluster stuck`.
#[derive(Debug, Args)]
#[command(
    after_help = "Messages are those that entities (accounts, orders, files) send each other, not those \
    of devices. See docs/operations.md, What waits for a person."
)]
pub(super) struct DeadLettersArgs {
    /// Have a message tried again, once what kept it from being taken is mended; `all` for all of them
    #[arg(long, value_name = "MESSAGE|all", conflicts_with = "drop")]
    pub(super) repeat: Option<DeadLetterSelector>,
    /// Forget a message: nobody will ever take it
    #[arg(long, value_name = "MESSAGE")]
    pub(super) drop: Option<DeadLetterId>,
    /// Where to ask.
    #[command(flatten)]
    pub(super) admin: AdminArgs,
}

/// One message, or all for `None`.
#[derive(Debug, Clone, Copy)]
pub(super) struct DeadLetterSelector(pub(super) Option<DeadLetterId>);

impl FromStr for DeadLetterSelector {
    type Err = ParseDeadLetterIdError;

    fn from_str(text: &str) -> Result<Self, ParseDeadLetterIdError> {
        if text == "all" { Ok(Self(None)) } else { Ok(Self(Some(text.parse()?))) }
    }
}

/// Arguments of `cluster accept-blob-loss`.
#[derive(Debug, Args)]
#[command(after_help = "Blobs store large messages and files. Recipients are still told that the \
    content is lost. See docs/runbooks.md, HeliographBlobsLost.")]
pub(super) struct AcceptBlobLossArgs {
    /// Confirm that the cluster stops trying to repair the lost blobs
    #[arg(long, required = true)]
    yes_lose_data: bool,
    /// The cluster to connect to.
    #[command(flatten)]
    pub(super) admin: AdminArgs,
}

/// Arguments of `cluster salvage`.
#[derive(Debug, Args)]
#[command(after_help = "A node saves a copy of a replica when the replica has diverged from \
    the majority, usually after another node's disk was restored from a snapshot. This command is \
    safe to repeat. See docs/runbooks.md, HeliographReplicaDiverged.")]
pub(super) struct SalvageArgs {
    /// The id of the node that raised the replica-diverged alarm
    #[arg(value_name = "NODE", value_parser = clap::value_parser!(u16).range(1..))]
    pub(super) node: u16,
    /// Delete the salvaged copies and clear the alarm
    #[arg(long)]
    pub(super) discard: bool,
    /// Delete the copies even if they hold messages that were not salvaged
    #[arg(long, requires = "discard")]
    pub(super) yes_lose_data: bool,
    /// The admin endpoint and its credentials.
    #[command(flatten)]
    pub(super) admin: AdminArgs,
}

/// Arguments of `cluster rebalance`.
#[derive(Debug, Args)]
pub(super) struct RebalanceArgs {
    /// Wait until it is done, with a progress bar; Ctrl-C ends the waiting, not the work
    #[arg(long)]
    pub(super) wait: bool,
    /// Where to ask.
    #[command(flatten)]
    pub(super) admin: AdminArgs,
}

/// Arguments of `cluster recover`.
#[derive(Debug, Args)]
#[command(
    after_help = "Stop all nodes first. Name the data directory of every node that is left, \
    in one call: mount or copy them to one machine. Without --yes-lose-data it only says what it \
    would do and what is lost. See docs/operations.md, Lost quorum."
)]
pub(super) struct RecoverQuorumArgs {
    /// The data directory of a stopped survivor; once for each
    #[arg(long, value_name = "DIR", required = true)]
    pub(super) data_dir: Vec<PathBuf>,
    /// Do it
    #[arg(long)]
    pub(super) yes_lose_data: bool,
    /// Tables for people, or one JSON object
    #[arg(long, value_enum, default_value_t = OutputFormat::Text)]
    pub(super) output: OutputFormat,
}
