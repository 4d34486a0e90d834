//! Command-line arguments.

use std::{path::PathBuf, time::Duration};

use clap::{Args, CommandFactory as _, Parser, Subcommand};
use heliograph_cli::{client::GatewayArgs, help::add_examples};

/// Example command lines for `--help`, without the program name.
const EXAMPLES: &[&str] = &[
    "create bob carol --name Hike",
    "send Hike 'Did you reach the hut?'",
    "send Hike --file map.pdf",
    "receive --device bob --ack",
    "receive --ack --follow",
    "init",
    "list",
    "show Hike",
    "add Hike dave",
    "remove Hike dave",
    "leave Hike",
    "accept 5f0c6f1e",
    "decline 5f0c6f1e --block",
    "download Hike 7 map.pdf",
    "update-keys Hike",
    "device join --device bob-tablet bob.contact",
    "device add --device bob bob-tablet.contact",
    "device list",
    "device remove --device bob bob-tablet",
];

/// Returns the definition of the command line, including the complete help.
pub(super) fn command() -> clap::Command {
    add_examples(GroupArgs::command(), EXAMPLES)
}

/// Chat in groups, with forward secrecy and several devices per user
#[derive(Debug, Parser)]
#[command(
    name = "heliograph-group",
    version,
    max_term_width = 100,
    after_help = "Groups are encrypted with MLS (RFC 9420). Other users can add you to a group once \
        you have run `heliograph-group init` or any other group command. In a development cluster, \
        the example devices alice and bob need no preparation.\n\nThe keys and unread messages of \
        your groups are stored in the directory KEY_FILE.groups. Do not use a copy or a backup of \
        that directory: add another device with `heliograph-group device` instead."
)]
pub(super) struct GroupArgs {
    /// The subcommand to run.
    #[command(subcommand)]
    pub(super) command: GroupCommand,
}

/// The options of every subcommand.
#[derive(Debug, Args)]
pub(super) struct StoreArgs {
    /// Options for the local device and the nodes to connect to.
    #[command(flatten)]
    pub(super) gateway: GatewayArgs,
    /// File with a key of 64 hexadecimal digits that encrypts the device's group store; pass it to
    /// every group command, starting with the first, which creates the file if it does not exist
    #[arg(long, value_name = "FILE")]
    pub(super) store_key_file: Option<PathBuf>,
}

/// The arguments that select one group.
#[derive(Debug, Args)]
pub(super) struct OneGroupArgs {
    /// Options for the local device and its store.
    #[command(flatten)]
    pub(super) store: StoreArgs,
    /// Name, id or start of the id of the group
    #[arg(value_name = "GROUP")]
    pub(super) group: String,
}

/// The top-level commands.
#[derive(Debug, Subcommand)]
pub(super) enum GroupCommand {
    /// Let other users add you to groups, and print the contact link that they need
    Init(StoreArgs),
    /// Create a group with some of your contacts
    Create {
        /// Options for the local device and its store.
        #[command(flatten)]
        store: StoreArgs,
        /// Ids of the contacts to add
        #[arg(value_name = "USER")]
        users: Vec<String>,
        /// Name of the group, which only its members can read
        #[arg(long, value_name = "NAME")]
        name: Option<String>,
    },
    /// List your groups and invitations
    List(StoreArgs),
    /// Show the users and devices of a group
    Show(OneGroupArgs),
    /// Send a message or a file to a group
    Send(SendArgs),
    /// Print the messages, invitations and changes of all your groups
    Receive(ReceiveArgs),
    /// Download a file listed by `receive`, and acknowledge it
    Download(DownloadArgs),
    /// Add contacts to a group, with all their devices
    Add {
        /// The group to change.
        #[command(flatten)]
        group: OneGroupArgs,
        /// Ids of the contacts to add
        #[arg(value_name = "USER", required = true)]
        users: Vec<String>,
    },
    /// Remove users from a group, so that they cannot read later messages
    Remove {
        /// The group to change.
        #[command(flatten)]
        group: OneGroupArgs,
        /// Ids of the users to remove
        #[arg(value_name = "USER", required = true)]
        users: Vec<String>,
    },
    /// Leave a group with all your devices
    Leave(OneGroupArgs),
    /// Accept an invitation, and save the inviting user as a contact
    Accept(OneGroupArgs),
    /// Decline an invitation
    Decline {
        /// The group of the invitation.
        #[command(flatten)]
        group: OneGroupArgs,
        /// Also reject all further messages and invitations from the inviting user
        #[arg(long)]
        block: bool,
    },
    /// Replace this device's keys in a group now, which otherwise happens once a week
    UpdateKeys(OneGroupArgs),
    /// Use your groups on several devices
    #[command(subcommand)]
    Device(DeviceCommand),
}

/// Arguments of `send`.
#[derive(Debug, Args)]
#[command(after_help = "Without a text or --file, the message is read from standard input.")]
pub(super) struct SendArgs {
    /// The group to send to.
    #[command(flatten)]
    pub(super) group: OneGroupArgs,
    /// Message text, of at most 40 KiB
    #[arg(value_name = "TEXT", conflicts_with = "file")]
    pub(super) text: Option<String>,
    /// File of up to 2,047 MiB that the members can download
    #[arg(long, value_name = "FILE")]
    pub(super) file: Option<PathBuf>,
    /// Id of the message; repeat a failed command with the same id, and the message is sent only
    /// once (default: a random id)
    #[arg(long, value_name = "ID")]
    pub(super) message_id: Option<String>,
    /// Maximum time to keep retrying each request, such as 30s
    #[arg(long, value_name = "DURATION", default_value = "30s",
        value_parser = humantime::parse_duration)]
    pub(super) timeout: Duration,
}

/// Arguments of `receive`.
#[derive(Debug, Args)]
pub(super) struct ReceiveArgs {
    /// Options for the local device and its store.
    #[command(flatten)]
    pub(super) store: StoreArgs,
    /// Keep printing until Ctrl-C; other group commands can run meanwhile
    #[arg(long)]
    pub(super) follow: bool,
    /// Acknowledge what was printed, which deletes it from this device permanently; invitations
    /// and files are kept until you decide on them or download them
    #[arg(long)]
    pub(super) ack: bool,
    /// With --ack, also acknowledge files, which can then no longer be downloaded
    #[arg(long, requires = "ack")]
    pub(super) discard: bool,
    /// Maximum time to wait if there is nothing to print, such as 30s
    #[arg(long, value_name = "DURATION", default_value = "0s", conflicts_with = "follow",
        value_parser = humantime::parse_duration)]
    pub(super) wait: Duration,
}

/// Arguments of `download`.
#[derive(Debug, Args)]
pub(super) struct DownloadArgs {
    /// The group that the file was sent to.
    #[command(flatten)]
    pub(super) group: OneGroupArgs,
    /// Number of the file, as printed by `receive` on this device
    #[arg(value_name = "NUMBER")]
    pub(super) seq: u64,
    /// Path to save the file to, which must not exist yet
    #[arg(value_name = "FILE")]
    pub(super) path: PathBuf,
}

/// The subcommands of `device`.
#[derive(Debug, Subcommand)]
pub(super) enum DeviceCommand {
    /// List your devices
    List(StoreArgs),
    /// Make this new device one of your devices; run this on the new device
    Join {
        /// The options for waiting.
        #[command(flatten)]
        pairing: PairingArgs,
        /// Link printed by `init` on one of your devices, or a file that contains the link
        #[arg(value_name = "USER_LINK")]
        link: String,
    },
    /// Add a new device to all your groups; run this on a device that you already use
    ///
    /// The new device can read and write in your name. Add only a device that you own.
    Add {
        /// The options for waiting.
        #[command(flatten)]
        pairing: PairingArgs,
        /// Link printed by `device join` or `contact show` on the new device, or a file that
        /// contains the link
        #[arg(value_name = "DEVICE_LINK")]
        link: String,
    },
    /// Remove another of your devices from all groups, permanently
    Remove {
        /// Options for the local device and its store.
        #[command(flatten)]
        store: StoreArgs,
        /// Id of the device to remove
        #[arg(value_name = "ID")]
        id: String,
    },
}

/// The options of `device join` and `device add`.
#[derive(Debug, Args)]
pub(super) struct PairingArgs {
    /// Options for the local device and its store.
    #[command(flatten)]
    pub(super) store: StoreArgs,
    /// Maximum time to wait for the other device, such as 10m
    #[arg(long, value_name = "DURATION", default_value = "10m",
        value_parser = humantime::parse_duration)]
    pub(super) timeout: Duration,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_has_examples_that_parse() {
        let mut pending = vec![command()];
        while let Some(parent) = pending.pop() {
            let help = parent.get_after_help().unwrap().to_string();
            let Some((_, examples)) = help.split_once("Examples:\n") else {
                panic!("{} has no examples", parent.get_name())
            };
            for example in examples.lines() {
                // An example has at most one quoted argument, at its end.
                let mut parts = example.split('\'');
                let words = parts.next().unwrap().split_whitespace().chain(parts.next());
                if let Err(error) = command().try_get_matches_from(words) {
                    panic!("{example}: {error}");
                }
            }
            pending.extend(parent.get_subcommands().cloned());
        }
    }
}
