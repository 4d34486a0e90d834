//! Command-line arguments of `heliograph cluster`.

use std::{path::PathBuf, str::FromStr};

use clap::{
    Args, Subcommand,
    builder::{PossibleValue, PossibleValuesParser},
};
use heliograph_cluster_api::{
    admin::{DeadLetterId, ParseDeadLetterIdError},
    settings::{DEFINITIONS, Definition},
};

use crate::cli::{console::OutputFormat, context::ContextArgs};

/// Command-line arguments of `heliograph cluster`.
#[derive(Debug, Args)]
pub(crate) struct ClusterArgs {
    /// The subcommand of `heliograph cluster` to run.
    #[command(subcommand)]
    pub(super) command: ClusterCommand,
}

/// The subcommands of `cluster`.
#[derive(Debug, Subcommand)]
pub(super) enum ClusterCommand {
    /// Show the status of nodes, shards and replica moves
    #[command(after_help = "Exits with 0 if the cluster is healthy, 10 if it is degraded and 11 \
        if it is unavailable.")]
    Status(StatusArgs),
    /// Allow a new node to join, and print its single-use join token
    Join(JoinArgs),
    /// Allow a node that lost its disk to rejoin, and print its single-use join token
    Replace(NodeChangeArgs),
    /// Transfer a node's Raft leaderships to other nodes until it restarts; the node keeps its
    /// replicas
    Drain(DrainArgs),
    /// Undo `cluster drain` so that a node serves clients again, or cancel a node's removal
    Undrain(NodeChangeArgs),
    /// Move a node's replicas to other nodes, and then remove the node from the cluster
    Remove(NodeChangeArgs),
    /// Change a cluster setting
    Set(SetArgs),
    /// List the cluster settings and their current values
    Settings(StatusArgs),
    /// List, retry or drop dead letters (internal messages that keep failing)
    DeadLetters(DeadLettersArgs),
    /// Stop trying to repair large messages and files (blobs) that every replica has lost, and
    /// clear the alarm
    AcceptBlobLoss(AcceptBlobLossArgs),
    /// Recover messages from the copies that a node saved when its replicas diverged from the
    /// majority, or delete the copies
    Salvage(SalvageArgs),
    /// Show when certificates expire, or configure automatic renewal
    Certificates(CertificatesArgs),
    /// Correct the cluster's internal clock, which decides when data expires, after the system
    /// clock has jumped
    #[command(subcommand)]
    Clock(ClockCommand),
    /// Show the audit log of recent operator actions
    Audit(StatusArgs),
    /// Rebalance replicas and leaders now, without waiting for gradual automatic rebalancing
    Rebalance(RebalanceArgs),
    /// Enable the features of a new release after all nodes were upgraded; nodes can then no longer
    /// be downgraded
    FinishUpgrade(StatusArgs),
    /// Restore Raft quorum from the stopped surviving nodes after a majority of nodes was lost
    /// permanently (LOSES DATA)
    Recover(RecoverQuorumArgs),
}

/// The subcommands of `cluster clock`.
#[derive(Debug, Subcommand)]
pub(super) enum ClockCommand {
    /// Accept a forward jump of the wall clock, and delete the data that expired in the skipped
    /// time
    ///
    /// The cluster does not follow a large jump of the wall clock by itself. Run this command after
    /// an outage of more than 1 hour, or after a slow clock was corrected. Check the time on the
    /// nodes first: deleted data cannot be recovered.
    Confirm(StatusArgs),
    /// Set the cluster's internal clock back to the system time, if that clock is ahead
    ///
    /// The internal clock decides when data expires. Nothing is deleted. Messages and files keep
    /// their remaining retention time.
    Reset(StatusArgs),
}

/// Options for connecting to a cluster's admin API.
#[derive(Debug, Clone, Args)]
pub(crate) struct AdminArgs {
    /// Comma-separated admin API URLs, tried in order (default: from the context, or else
    /// `http://127.0.0.1:7401`)
    #[arg(long, value_name = "URL", value_delimiter = ',', env = "HELIOGRAPH_ADMIN_URL")]
    pub(crate) url: Vec<String>,
    /// File that contains the admin token, as set in the nodes' `admin.token-file`
    #[arg(long, value_name = "FILE", env = "HELIOGRAPH_ADMIN_TOKEN_FILE")]
    pub(crate) token_file: Option<PathBuf>,
    /// CA certificate (PEM) used to verify the nodes, such as client-ca.crt from init-tls
    #[arg(long, value_name = "FILE", env = "HELIOGRAPH_ADMIN_CA_FILE")]
    pub(crate) ca_file: Option<PathBuf>,
    /// The options that select the context, which provides the values of missing options.
    #[command(flatten)]
    pub(crate) context: ContextArgs,
    /// Output format
    #[arg(long, value_enum, default_value_t = OutputFormat::Text)]
    pub(crate) output: OutputFormat,
}

/// Arguments of `cluster status`.
#[derive(Debug, Args)]
pub(super) struct StatusArgs {
    /// Options for connecting to the admin API.
    #[command(flatten)]
    pub(super) admin: AdminArgs,
}

/// Arguments of `cluster join`.
#[derive(Debug, Args)]
pub(super) struct JoinArgs {
    /// Id of the new node, which must never have been used in this cluster
    #[arg(value_name = "NODE", value_parser = clap::value_parser!(u16).range(1..))]
    pub(super) node: u16,
    /// Address at which other nodes can reach the new node
    #[arg(long, value_name = "HOST:PORT")]
    pub(super) address: String,
    /// Failure domain of the new node, such as a room, building or availability zone
    #[arg(long, value_name = "ZONE", default_value = "")]
    pub(super) zone: String,
    /// Options for connecting to the admin API.
    #[command(flatten)]
    pub(super) admin: AdminArgs,
}

/// Arguments of the commands that replace, drain, undrain or remove a node.
#[derive(Debug, Args)]
pub(super) struct NodeChangeArgs {
    /// Id of the cluster node that the command acts on
    #[arg(value_name = "NODE", value_parser = clap::value_parser!(u16).range(1..))]
    pub(super) node: u16,
    /// Wait until the change to the node is complete; Ctrl-C stops waiting but does not cancel the
    /// change
    #[arg(long)]
    pub(super) wait: bool,
    /// Options for connecting to the admin API.
    #[command(flatten)]
    pub(super) admin: AdminArgs,
}

/// Arguments of `cluster drain`.
#[derive(Debug, Args)]
#[command(
    after_help = "With --wait, the command exits when the node can be stopped without affecting clients. \
         The node returns to service automatically after it restarts."
)]
pub(super) struct DrainArgs {
    /// Keep the node drained even after it restarts, until you run `cluster undrain`
    #[arg(long)]
    pub(super) until_undrain: bool,
    /// The id of the node to take out of service, and the options for connecting to the admin API.
    #[command(flatten)]
    pub(super) change: NodeChangeArgs,
}

/// Arguments of `cluster certificates`.
#[derive(Debug, Args)]
pub(super) struct CertificatesArgs {
    /// Enable automatic renewal by storing the CA that `init-tls` created in DIR in the cluster
    ///
    /// An attacker who compromises a node can then issue node certificates.
    #[arg(long, value_name = "DIR", conflicts_with = "delete_ca")]
    pub(super) store_ca: Option<PathBuf>,
    /// Disable automatic renewal by deleting the CA from the cluster
    #[arg(long)]
    pub(super) delete_ca: bool,
    /// Options for connecting to the admin API.
    #[command(flatten)]
    pub(super) admin: AdminArgs,
}

/// Arguments of `cluster set`.
#[derive(Debug, Args)]
pub(super) struct SetArgs {
    /// Name of the setting
    #[arg(value_name = "SETTING", value_parser = setting_names())]
    pub(super) setting: String,
    /// New value, in the format shown by `cluster settings`, such as 32KiB, 7days, 100 or off
    #[arg(value_name = "VALUE")]
    pub(super) value: String,
    /// Options for connecting to the admin API.
    #[command(flatten)]
    pub(super) admin: AdminArgs,
}

/// Returns a parser that accepts the name of any setting and lists the descriptions in the help.
fn setting_names() -> PossibleValuesParser {
    let current = DEFINITIONS.iter().map(|definition| {
        let Definition { allowed, default, .. } = definition;
        let help =
            format!("{}. Must be {allowed} [default: {}]", definition.summary(), default.text());
        PossibleValue::new(definition.name()).help(help)
    });
    let deprecated = DEFINITIONS.iter().flat_map(|definition| definition.deprecated_names);
    current.chain(deprecated.map(|name| PossibleValue::new(*name).hide(true))).into()
}

/// Arguments of `cluster dead-letters`.
#[derive(Debug, Args)]
#[command(
    after_help = "A dead letter is an internal message that keeps failing. Such messages pass between \
         stored objects, such as accounts, orders and files. Messages between devices never \
         become dead letters. See docs/runbooks/HeliographDeadLetters.md."
)]
pub(super) struct DeadLettersArgs {
    /// The subcommand to run.
    #[command(subcommand)]
    pub(super) command: DeadLettersCommand,
}

/// The subcommands of `cluster dead-letters`.
#[derive(Debug, Subcommand)]
pub(super) enum DeadLettersCommand {
    /// List dead letters (internal messages that keep failing), and nodes that are low on disk
    /// space
    List(StatusArgs),
    /// Try again to deliver dead letters (failed internal messages), after you have fixed the cause
    /// of the failure
    Retry {
        /// Id of the failed message, as shown by `dead-letters list`, or `all` to retry every dead
        /// letter
        #[arg(value_name = "ID")]
        selector: DeadLetterSelector,
        /// Options for connecting to the admin API.
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Permanently delete a dead letter (an internal message that keeps failing), without
    /// delivering it
    Drop {
        /// Id of a dead letter, as shown by `dead-letters list`
        #[arg(value_name = "ID")]
        id: DeadLetterId,
        /// Options for connecting to the admin API.
        #[command(flatten)]
        admin: AdminArgs,
    },
}

/// Selects one dead letter by id, or all dead letters if the id is `None`.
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
#[command(
    after_help = "A blob holds the content of a large message or a file. The recipient of a lost blob \
         still gets a notification, which says that the content is lost. See \
         docs/runbooks/HeliographBlobsLost.md."
)]
pub(super) struct AcceptBlobLossArgs {
    /// Confirm that the lost messages and files are gone permanently; the cluster stops trying to
    /// repair them
    #[arg(long, required = true)]
    yes_lose_data: bool,
    /// Options for connecting to the admin API.
    #[command(flatten)]
    pub(super) admin: AdminArgs,
}

/// Arguments of `cluster salvage`.
#[derive(Debug, Args)]
#[command(after_help = "A node saves a copy of a replica when the replica has diverged from \
    the majority, usually after another node's disk was restored from a snapshot. This command is \
    safe to repeat. See docs/runbooks/HeliographReplicaDiverged.md.")]
pub(super) struct SalvageArgs {
    /// Id of the node whose replica diverged from the majority, as shown in the `replica-diverged`
    /// alarm
    #[arg(value_name = "NODE", value_parser = clap::value_parser!(u16).range(1..))]
    pub(super) node: u16,
    /// Delete the node's saved copies of diverged replicas after their messages were recovered, and
    /// clear the alarm
    #[arg(long)]
    pub(super) discard: bool,
    /// With --discard, delete the node's saved copies of diverged replicas even if some of their
    /// messages were not recovered
    #[arg(long, requires = "discard")]
    pub(super) yes_lose_data: bool,
    /// Options for connecting to the admin API.
    #[command(flatten)]
    pub(super) admin: AdminArgs,
}

/// Arguments of `cluster rebalance`.
#[derive(Debug, Args)]
pub(super) struct RebalanceArgs {
    /// Wait for the operation to finish; Ctrl-C stops waiting but does not cancel the operation
    #[arg(long)]
    pub(super) wait: bool,
    /// Options for connecting to the admin API.
    #[command(flatten)]
    pub(super) admin: AdminArgs,
}

/// Arguments of `cluster recover`.
#[derive(Debug, Args)]
#[command(
    after_help = "Stop all nodes first. Mount or copy the data directories of all surviving nodes on one \
         machine, and pass them all in one command. Without --yes-lose-data, the command only \
         prints the recovery plan and the possible data loss. See docs/guides/lost-quorum.md."
)]
pub(super) struct RecoverQuorumArgs {
    /// Data directory of a node that survived and is now stopped; repeat the flag for each such
    /// node
    #[arg(long, value_name = "DIR", required = true)]
    pub(super) data_dir: Vec<PathBuf>,
    /// Perform the quorum recovery and accept that data is lost; without this flag, only the plan
    /// is printed
    #[arg(long)]
    pub(super) yes_lose_data: bool,
    /// Output format
    #[arg(long, value_enum, default_value_t = OutputFormat::Text)]
    pub(super) output: OutputFormat,
}
