//! The command lines of `send`, `receive` and `file`.

use std::{path::PathBuf, time::Duration};

use anyhow::Context as _;
use clap::{Args, Subcommand, ValueEnum};
use heliograph_client::DeviceKey;
use heliograph_cluster_api::{
    AcceptPolicy,
    model::{DeviceId, Priority},
};

use crate::{
    cli::console::OutputFormat,
    exit::{ExitError, ExitReason, OrExit as _},
};

/// Which device.
#[derive(Debug, Args)]
pub(crate) struct DeviceArgs {
    /// The device that speaks
    #[arg(long, value_name = "ID")]
    pub(crate) device: String,
    /// The device's key; made when it is not there
    #[arg(long, value_name = "FILE")]
    pub(crate) key_file: PathBuf,
}

impl DeviceArgs {
    /// Its id.
    pub(crate) fn id(&self) -> Result<DeviceId, ExitError> {
        DeviceId::new(&self.device)
            .with_context(|| format!("--device {:?}", self.device))
            .or_exit(ExitReason::Configuration)
    }

    /// Its key.
    pub(crate) fn load_key(&self) -> Result<DeviceKey, ExitError> {
        DeviceKey::load_or_generate(&self.key_file)
            .with_context(|| format!("--key-file {}", self.key_file.display()))
            .or_exit(ExitReason::Configuration)
    }
}

/// Which device, at which gateway.
#[derive(Debug, Args)]
pub(crate) struct GatewayArgs {
    /// A node's address; several, separated by commas, are tried one after the other
    #[arg(
        long,
        value_name = "URL",
        required = true,
        value_delimiter = ',',
        env = "HELIOGRAPH_URL"
    )]
    pub(crate) url: Vec<String>,
    /// Which device; it is registered when it is new.
    #[command(flatten)]
    pub(crate) device: DeviceArgs,
    /// The authority that signed the node's certificate (PEM), e.g. client-ca.crt of init-tls
    #[arg(long, value_name = "FILE")]
    pub(crate) ca_file: Option<PathBuf>,
    /// The host of the gateway's public address, where --url names nodes by others
    #[arg(long, value_name = "HOST")]
    pub(crate) gateway_name: Option<String>,
    /// Lines for people, or one JSON object a line
    #[arg(long, value_enum, default_value_t = OutputFormat::Text)]
    pub(crate) output: OutputFormat,
}

/// Arguments of `send`.
#[derive(Debug, Args)]
#[command(after_help = "Without --text and --file the message is read from standard input. It is \
    sealed for the recipient, whose contact must be known: see `heliograph contact`.")]
pub(crate) struct SendArgs {
    /// Which device, at which gateway.
    #[command(flatten)]
    pub(crate) gateway: GatewayArgs,
    /// The recipient
    #[arg(long, value_name = "ID")]
    pub(crate) to: String,
    /// Send it as it is: everybody on its way can read it
    #[arg(long)]
    pub(crate) unsealed: bool,
    /// The message
    #[arg(long, value_name = "TEXT", conflicts_with = "file")]
    pub(crate) text: Option<String>,
    /// A file with the message
    #[arg(long, value_name = "FILE")]
    pub(crate) file: Option<PathBuf>,
    /// Its priority
    #[arg(long, value_enum, default_value_t = PriorityArg::Normal)]
    pub(crate) priority: PriorityArg,
    /// Its id, which makes it safe to send again; a fresh one when left out
    #[arg(long, value_name = "ID")]
    pub(crate) message_id: Option<String>,
    /// How long it may wait, e.g. 2h; the cluster's default when left out
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    pub(crate) ttl: Option<Duration>,
    /// Get a message that tells when it was acknowledged, or that its time is over
    #[arg(long)]
    pub(crate) receipt: bool,
    /// How long to try
    #[arg(long, value_name = "TIME", default_value = "30s",
        value_parser = humantime::parse_duration)]
    pub(crate) timeout: Duration,
}

/// Arguments of `receive`.
#[derive(Debug, Args)]
pub(crate) struct ReceiveArgs {
    /// Which device, at which gateway.
    #[command(flatten)]
    pub(crate) gateway: GatewayArgs,
    /// Go on with what comes, over WebSocket, until Ctrl-C
    #[arg(long)]
    pub(crate) follow: bool,
    /// Acknowledge what was printed: the cluster forgets it. What is sealed and cannot be opened stays
    #[arg(long)]
    pub(crate) ack: bool,
    /// Acknowledge that as well: it is lost
    #[arg(long, requires = "ack")]
    pub(crate) discard: bool,
    /// How long to wait for a first message (at most 60s)
    #[arg(long, value_name = "TIME", default_value = "0s", conflicts_with = "follow",
        value_parser = humantime::parse_duration)]
    pub(crate) wait: Duration,
}

/// A message's priority on the command line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum PriorityArg {
    /// Delivered last.
    Low,
    /// The usual.
    Normal,
    /// Before normal.
    High,
    /// Before everything.
    Urgent,
}

impl From<PriorityArg> for Priority {
    fn from(priority: PriorityArg) -> Self {
        match priority {
            PriorityArg::Low => Self::Low,
            PriorityArg::Normal => Self::Normal,
            PriorityArg::High => Self::High,
            PriorityArg::Urgent => Self::Urgent,
        }
    }
}

/// Arguments of `file`.
#[derive(Debug, Args)]
pub(crate) struct FileArgs {
    /// What to do.
    #[command(subcommand)]
    pub(crate) command: FileCommand,
}

/// What to do.
#[derive(Debug, Subcommand)]
pub(crate) enum FileCommand {
    /// Send a file of any kind, up to 2 GiB, sealed as messages are
    Send(FileSendArgs),
    /// Fetch a file that `receive` told of; goes on where it was cut off
    Get(FileGetArgs),
}

/// Arguments of `file send`.
#[derive(Debug, Args)]
pub(crate) struct FileSendArgs {
    /// Which device, at which gateway.
    #[command(flatten)]
    pub(crate) gateway: GatewayArgs,
    /// The recipient
    #[arg(long, value_name = "ID")]
    pub(crate) to: String,
    /// Send it as it is: everybody on its way can read it
    #[arg(long)]
    pub(crate) unsealed: bool,
    /// The file
    #[arg(value_name = "FILE")]
    pub(crate) path: PathBuf,
    /// How long to try each part of it
    #[arg(long, value_name = "TIME", default_value = "20m", value_parser = humantime::parse_duration)]
    pub(crate) timeout: Duration,
}

/// Arguments of `contact`.
#[derive(Debug, Args)]
#[command(
    after_help = "Contacts are files NAME.contact beside the device's key: a copied file will do as well. \
    Keys never come from the relay, which could pass on its own. Whom the device takes messages from is another matter, \
    and is told to the gateway: policy, approve, block and forget."
)]
pub(crate) struct ContactArgs {
    /// What to do.
    #[command(subcommand)]
    pub(crate) command: ContactCommand,
}

/// What to do.
#[derive(Debug, Subcommand)]
pub(crate) enum ContactCommand {
    /// Print what others need to write to the device, as a link and a QR code
    Show {
        /// Which device.
        #[command(flatten)]
        who: LocalDeviceArgs,
    },
    /// Know somebody from now on
    Add {
        /// Which device.
        #[command(flatten)]
        who: LocalDeviceArgs,
        /// What their `contact show` printed, or a file with it
        #[arg(value_name = "LINK")]
        contact: String,
    },
    /// Print whom the device knows
    List {
        /// Which device.
        #[command(flatten)]
        who: LocalDeviceArgs,
    },
    /// Say from whom the device takes messages, files and calls
    Policy {
        /// Which device, at which gateway.
        #[command(flatten)]
        gateway: GatewayArgs,
        /// Whom
        #[arg(value_enum)]
        accept: SenderPolicyArg,
    },
    /// Let somebody write to the device, whatever its policy is
    Approve {
        /// Which device, at which gateway.
        #[command(flatten)]
        gateway: GatewayArgs,
        /// The other device
        #[arg(value_name = "ID")]
        id: String,
    },
    /// Take nothing from somebody any more
    Block {
        /// Which device, at which gateway.
        #[command(flatten)]
        gateway: GatewayArgs,
        /// The other device
        #[arg(value_name = "ID")]
        id: String,
    },
    /// Neither approve nor block somebody any more
    Forget {
        /// Which device, at which gateway.
        #[command(flatten)]
        gateway: GatewayArgs,
        /// The other device
        #[arg(value_name = "ID")]
        id: String,
    },
}

/// From whom a device takes messages, beside those it approved.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum SenderPolicyArg {
    /// From everybody
    Everybody,
    /// From whom it writes to from now on
    Known,
    /// From nobody else
    Listed,
}

impl From<SenderPolicyArg> for AcceptPolicy {
    fn from(policy: SenderPolicyArg) -> Self {
        match policy {
            SenderPolicyArg::Everybody => Self::Everyone,
            SenderPolicyArg::Known => Self::Contacted,
            SenderPolicyArg::Listed => Self::Listed,
        }
    }
}

/// Whose contacts.
#[derive(Debug, Args)]
pub(crate) struct LocalDeviceArgs {
    /// Which device.
    #[command(flatten)]
    pub(crate) device: DeviceArgs,
    /// Lines for people, or one JSON object a line
    #[arg(long, value_enum, default_value_t = OutputFormat::Text)]
    pub(crate) output: OutputFormat,
}

/// Arguments of `file get`.
#[derive(Debug, Args)]
pub(crate) struct FileGetArgs {
    /// Which device, at which gateway.
    #[command(flatten)]
    pub(crate) gateway: GatewayArgs,
    /// The file's id
    #[arg(value_name = "ID")]
    pub(crate) id: String,
    /// Where to keep it; it must not be there
    #[arg(value_name = "FILE")]
    pub(crate) path: PathBuf,
    /// How long to try each part of it
    #[arg(long, value_name = "TIME", default_value = "20m", value_parser = humantime::parse_duration)]
    pub(crate) timeout: Duration,
}
