//! The command line: which commands there are. What each takes stands beside it.

pub(crate) mod backup;
pub(crate) mod client;
pub(crate) mod cluster;
mod console;
pub(crate) mod dev;
pub(crate) mod devices;
pub(crate) mod doctor;
pub(crate) mod generate;
pub(crate) mod init_tls;
pub(crate) mod mesh;
pub(crate) mod mosaic;
pub(crate) mod radio;
pub(crate) mod state_digest;
pub(crate) mod verify;

use clap::{Parser, Subcommand};

use crate::{
    cli::{
        backup::{BackupArgs, RestoreArgs},
        client::{ContactArgs, FileArgs, LinkArgs, ReceiveArgs, RecoveryArgs, SendArgs},
        cluster::{AdminArgs, ClusterArgs},
        dev::DevArgs,
        devices::DevicesArgs,
        doctor::DoctorArgs,
        generate::{CompletionsArgs, ManPagesArgs},
        mesh::MeshArgs,
        mosaic::MosaicArgs,
        radio::RadioArgs,
        state_digest::StateDigestArgs,
        verify::VerifyArgs,
    },
    pki::InitTlsArgs,
    serve::ServeArgs,
};

/// The text of `--version`. `chaos mutants` looks for the suffix.
const VERSION: &str = if cfg!(feature = "injected-bugs") {
    concat!(env!("CARGO_PKG_VERSION"), "+injected-bugs")
} else {
    env!("CARGO_PKG_VERSION")
};

/// Relays sealed messages between devices, on a cluster that loses none.
#[derive(Debug, Parser)]
#[command(name = "heliograph", version = VERSION, about, max_term_width = 100)]
pub(crate) struct Cli {
    /// What to do; `dev` when left out.
    #[command(subcommand)]
    pub(crate) command: Option<Command>,
}

/// What to do.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run one node of a cluster
    Serve(ServeArgs),
    /// Run a whole cluster on this machine, to try it (the default)
    Dev(DevArgs),
    /// Be a Meshtastic radio, to try the mesh gateway without one
    Radio(RadioArgs),
    /// Make the certificates of a cluster: its CA, its nodes, their client ports
    InitTls(InitTlsArgs),
    /// Send a message; ends once it is accepted
    Send(SendArgs),
    /// Print the messages of a device
    Receive(ReceiveArgs),
    /// Send and fetch files
    File(FileArgs),
    /// Pass on and keep what messages are sealed with
    Contact(ContactArgs),
    /// Link several devices of one person: each gets copies
    Link(LinkArgs),
    /// Publish and read records of Mosaic
    Mosaic(MosaicArgs),
    /// Keep a device's id for the day when its phone is gone
    Recovery(RecoveryArgs),
    /// Read a stopped node's data and say what is wrong where; changes nothing
    Verify(VerifyArgs),
    /// Look at this machine and a node's configuration, and say what is in the way
    Doctor(DoctorArgs),
    /// Copy a running cluster into a directory
    Backup(BackupArgs),
    /// Make a node of a new cluster out of a backup
    Restore(RestoreArgs),
    /// See and change a running cluster
    Cluster(ClusterArgs),
    /// Keep an eye on a running cluster
    Top(TopArgs),
    /// Decide which devices may register
    Devices(DevicesArgs),
    /// Decide which radios are gateways of the mesh, and how much web users may write
    Mesh(MeshArgs),
    /// Print what a shell needs to complete these commands
    Completions(CompletionsArgs),
    /// Write the manual's pages, for packages
    #[command(hide = true)]
    Manual(ManPagesArgs),
    /// Print what a stopped node's replicas hold, one JSON object a line
    #[command(hide = true)]
    StateDigest(StateDigestArgs),
}

/// Arguments of `top`.
#[derive(Debug, clap::Args)]
pub(crate) struct TopArgs {
    /// Where to ask.
    #[command(flatten)]
    pub(crate) admin: AdminArgs,
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn clap_definition_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn missing_subcommand_equals_dev_with_default_args() {
        let Some(Command::Dev(dev)) = Cli::parse_from(["heliograph", "dev"]).command else {
            panic!("dev");
        };
        let default = DevArgs::default();
        assert_eq!(
            (dev.nodes, dev.data_dir, dev.http_port),
            (default.nodes, default.data_dir, default.http_port)
        );
        assert!(Cli::parse_from(["heliograph"]).command.is_none());
    }
}
