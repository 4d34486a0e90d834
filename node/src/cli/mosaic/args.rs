//! Command-line arguments of `heliograph mosaic`.

use std::{path::PathBuf, time::Duration};

use clap::{ArgGroup, Args, Subcommand};
use heliograph_mosaic_wire::{PublicKey, Reference, ServerRole};

use crate::cli::{cluster::AdminArgs, console::OutputFormat};

/// Arguments of `mosaic`.
#[derive(Debug, Args)]
#[command(
    after_help = "Without --server, commands connect to the `heliograph dev` cluster in --data-dir. \
         Published records are public for as long as the server keeps them."
)]
pub(crate) struct MosaicArgs {
    /// The subcommand to run.
    #[command(subcommand)]
    pub(super) command: MosaicCommand,
}

/// The subcommands of `mosaic`.
#[derive(Debug, Subcommand)]
pub(super) enum MosaicCommand {
    /// Print your public key
    Key {
        /// File that holds your secret key, created if it does not exist
        #[arg(long, value_name = "FILE")]
        key_file: PathBuf,
    },
    /// Publish a short text post
    Publish {
        /// Options for connecting to a Mosaic server.
        #[command(flatten)]
        server: ServerArgs,
        /// File that holds your secret key, created if it does not exist
        #[arg(long, value_name = "FILE")]
        key_file: PathBuf,
        /// Public key of a user to notify about the post; repeat the flag to notify several users
        #[arg(long, value_name = "KEY")]
        notify: Vec<PublicKey>,
        /// Id of the record to reply to (moref0…), whose author is notified
        #[arg(long, value_name = "ID")]
        reply_to: Option<Reference>,
        /// Text to publish
        #[arg(value_name = "TEXT")]
        text: String,
    },
    /// Print records by author, newest first, or by id
    Read {
        /// Options for connecting to a Mosaic server.
        #[command(flatten)]
        server: ServerArgs,
        /// Maximum number of records to print
        #[arg(long, value_name = "N", default_value_t = 20)]
        limit: u16,
        /// Public keys of users (mopub0…) or record ids (moref0…)
        #[arg(value_name = "KEY", required = true)]
        keys: Vec<String>,
    },
    /// Print users' new records as they are published, until Ctrl-C
    Follow {
        /// Options for connecting to a Mosaic server.
        #[command(flatten)]
        server: ServerArgs,
        /// Public keys of the users to follow (mopub0…)
        #[arg(value_name = "KEY", required = true)]
        users: Vec<PublicKey>,
    },
    /// Look up a user's servers or a server's URLs, or announce this server as yours
    Bootstrap {
        /// Options for connecting to a Mosaic server.
        #[command(flatten)]
        server: ServerArgs,
        /// File that holds your secret key; announces this server first in your server list
        #[arg(long, value_name = "FILE", conflicts_with = "key")]
        key_file: Option<PathBuf>,
        /// Comma-separated roles to announce for the server: outbox, inbox, encryption
        #[arg(
            long,
            value_name = "ROLE",
            value_delimiter = ',',
            default_value = "outbox,inbox,encryption"
        )]
        roles: Vec<ServerRole>,
        /// Public key of the user or server to look up (mopub0…)
        #[arg(value_name = "KEY", required_unless_present = "key_file")]
        key: Option<PublicKey>,
    },
    /// Permanently remove records or blobs that you published
    Remove {
        /// Options for connecting to a Mosaic server.
        #[command(flatten)]
        server: ServerArgs,
        /// File that holds your secret key
        #[arg(long, value_name = "FILE")]
        key_file: PathBuf,
        /// Remove everything that you published with a timestamp up to now
        #[arg(long, conflicts_with_all = ["records", "blobs"])]
        all: bool,
        /// Hash of a blob that you uploaded, as 64 hexadecimal digits (repeatable)
        #[arg(long = "blob", value_name = "HASH", value_parser = parse_blob_hash)]
        blobs: Vec<Reference>,
        /// Ids or addresses of up to 100 records (moref0…)
        #[arg(value_name = "ID", required_unless_present_any = ["all", "blobs"])]
        records: Vec<Reference>,
    },
    /// Publish records exported with `read --output json`, for example to move to another server
    Import {
        /// Options for connecting to a Mosaic server.
        #[command(flatten)]
        server: ServerArgs,
        /// JSON Lines file with one record per line
        #[arg(value_name = "FILE")]
        file: PathBuf,
    },
    /// Manage the server's users, for clusters where `mosaic.users` is "allowlist"
    #[command(subcommand)]
    User(UserCommand),
    /// Hide a user's records, a single record or a blob from all readers
    Hide {
        /// Reason to show in the list of hidden items
        #[arg(long, value_name = "TEXT")]
        reason: String,
        /// Permanently delete the records or the blob, in addition to hiding them
        #[arg(long)]
        remove: bool,
        /// Public key of a user (mopub0…), record id (moref0…) or blob hash
        #[arg(value_name = "KEY")]
        key: String,
        /// Options for connecting to the admin API.
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Unhide a user, record or blob; deleted data is not restored
    Unhide {
        /// Public key of a user (mopub0…), record id (moref0…) or blob hash
        #[arg(value_name = "KEY")]
        key: String,
        /// Options for connecting to the admin API.
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// List hidden users, records and blobs, with the time and reason
    Hidden {
        /// Options for connecting to the admin API.
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// List replies that await moderation, for clusters where `mosaic.inbox` is "moderated"
    Pending {
        /// Options for connecting to the admin API.
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Approve replies that await moderation, making them public
    Approve {
        /// Record ids (moref0…)
        #[arg(value_name = "ID", required = true)]
        records: Vec<Reference>,
        /// Options for connecting to the admin API.
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Decline replies that await moderation; a declined reply is not made public, but the users
    /// that it notifies can still read it
    Decline {
        /// Record ids (moref0…)
        #[arg(value_name = "ID", required = true)]
        records: Vec<Reference>,
        /// Options for connecting to the admin API.
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Show how much data is stored for each public key and kind of record or blob, largest first
    Usage {
        /// Filters that select the records and blobs to list.
        #[command(flatten)]
        selector: SelectorArgs,
        /// Maximum number of rows to print; 0 prints all
        #[arg(long, value_name = "N", default_value_t = 20)]
        top: usize,
        /// Options for connecting to the admin API.
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Permanently remove stored records and blobs by key, kind and age
    #[command(
        group = ArgGroup::new("selection").args(["key", "kind", "older_than"]).required(true).multiple(true),
        after_help = "Key schedules (records that authorize a user's subkeys) are removed only with \
             --kind 000000000001000e. The data of a user that an operator has added is removed \
             only if --key names that user."
    )]
    Prune {
        /// The data to remove.
        #[command(flatten)]
        selector: SelectorArgs,
        /// Print what would be removed, and remove nothing
        #[arg(long)]
        dry_run: bool,
        /// Options for connecting to the admin API.
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Print the moderation log, newest entry first
    Log {
        /// Options for connecting to the admin API.
        #[command(flatten)]
        admin: AdminArgs,
    },
}

/// Command-line filters for stored Mosaic records and blobs. A record or blob is selected only if
/// it matches every filter that is given.
#[derive(Debug, Args)]
pub(super) struct SelectorArgs {
    /// Author or uploader (mopub0…), or "anonymous" for blobs uploaded without a key
    #[arg(long, value_name = "KEY")]
    pub(super) key: Option<String>,
    /// "blob", "author-only", or a record kind as 16 hexadecimal digits
    #[arg(long, value_name = "KIND")]
    pub(super) kind: Option<String>,
    /// Minimum time since the server received the data, such as 30d
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    pub(super) older_than: Option<Duration>,
}

/// The subcommands of `mosaic user`.
#[derive(Debug, Subcommand)]
pub(super) enum UserCommand {
    /// Add a user, so that the server accepts records from and for them
    Add {
        /// Time until the user's access expires, such as 30d (default: never)
        #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
        ttl: Option<Duration>,
        /// Public key of the user (mopub0…)
        #[arg(value_name = "KEY")]
        key: PublicKey,
        /// Options for connecting to the admin API.
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Remove a user, keeping their existing records
    Remove {
        /// Public key of the user (mopub0…)
        #[arg(value_name = "KEY")]
        key: PublicKey,
        /// Options for connecting to the admin API.
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// List the added users
    List {
        /// Options for connecting to the admin API.
        #[command(flatten)]
        admin: AdminArgs,
    },
}

fn parse_blob_hash(hash: &str) -> Result<Reference, &'static str> {
    let hash =
        hex::FromHex::from_hex(hash).map_err(|_| "expected a hash of 64 hexadecimal digits")?;
    Ok(Reference::from_blob_hash(&hash))
}

/// Options for connecting to a Mosaic server.
#[derive(Debug, Args)]
pub(super) struct ServerArgs {
    /// Comma-separated server URLs, tried in order
    ///
    /// Use `mosaic://relay.example.org:1320` for QUIC, or `mosaictcp://` if UDP is blocked.
    #[arg(long, value_name = "URL", value_delimiter = ',', requires = "server_key")]
    pub(super) server: Vec<String>,
    /// Public key that the server must authenticate with
    #[arg(long, value_name = "KEY", requires = "server")]
    pub(super) server_key: Option<PublicKey>,
    /// Data directory of a running `heliograph dev`, used if --server is not set
    #[arg(long, value_name = "DIR", default_value = "heliograph-data")]
    pub(super) data_dir: PathBuf,
    /// File with the secret key to authenticate with, required for records that only you may read
    #[arg(long, value_name = "FILE")]
    pub(super) as_key_file: Option<PathBuf>,
    /// Output format
    #[arg(long, value_enum, default_value_t = OutputFormat::Text)]
    pub(super) output: OutputFormat,
}
