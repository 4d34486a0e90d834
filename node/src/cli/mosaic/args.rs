//! The command line of `heliograph mosaic`.

use std::{path::PathBuf, time::Duration};

use clap::{ArgGroup, Args, Subcommand};
use heliograph_mosaic_wire::{PublicKey, Reference, ServerRole};

use crate::cli::{cluster::AdminArgs, console::OutputFormat};

/// Arguments of `mosaic`.
#[derive(Debug, Args)]
#[command(
    after_help = "Without --server it is the `heliograph dev` on --data-dir. What is published everybody can read, \
    for as long as the server keeps it."
)]
pub(crate) struct MosaicArgs {
    /// What to do.
    #[command(subcommand)]
    pub(super) command: MosaicCommand,
}

/// What to do.
#[derive(Debug, Subcommand)]
pub(super) enum MosaicCommand {
    /// Print the public key by which others know you
    Key {
        /// Your secret key; made when it is not there
        #[arg(long, value_name = "FILE")]
        key_file: PathBuf,
    },
    /// Publish a short text
    Publish {
        /// Where.
        #[command(flatten)]
        server: ServerArgs,
        /// Your secret key; made when it is not there
        #[arg(long, value_name = "FILE")]
        key_file: PathBuf,
        /// Somebody whose inbox should hear of it; may be given several times
        #[arg(long, value_name = "KEY")]
        notify: Vec<PublicKey>,
        /// The record that it answers (moref0…); its author hears of it
        #[arg(long, value_name = "ID")]
        reply_to: Option<Reference>,
        /// The text
        #[arg(value_name = "TEXT")]
        text: String,
    },
    /// Print what somebody published, the newest first, or single records
    Read {
        /// Where.
        #[command(flatten)]
        server: ServerArgs,
        /// At most so many records
        #[arg(long, value_name = "N", default_value_t = 20)]
        limit: u16,
        /// Users (mopub0…) and records (moref0…)
        #[arg(value_name = "KEY", required = true)]
        what: Vec<String>,
    },
    /// Print what somebody publishes, as it comes, until Ctrl-C
    Follow {
        /// Where.
        #[command(flatten)]
        server: ServerArgs,
        /// Users (mopub0…)
        #[arg(value_name = "KEY", required = true)]
        users: Vec<PublicKey>,
    },
    /// Print which servers a user has, or where a server is; name this one as yours
    Bootstrap {
        /// Whom to ask.
        #[command(flatten)]
        server: ServerArgs,
        /// Your secret key: the server is yours from now on, and others that you have stay behind it
        #[arg(long, value_name = "FILE", conflicts_with = "key")]
        key_file: Option<PathBuf>,
        /// What the server is to you: outbox, inbox, encryption, or several of them
        #[arg(
            long = "as",
            value_name = "ROLE",
            value_delimiter = ',',
            default_value = "outbox,inbox,encryption"
        )]
        roles: Vec<ServerRole>,
        /// A user or a server (mopub0…)
        #[arg(value_name = "KEY", required_unless_present = "key_file")]
        key: Option<PublicKey>,
    },
    /// Take back what you published, for good
    Remove {
        /// Where.
        #[command(flatten)]
        server: ServerArgs,
        /// Your secret key
        #[arg(long, value_name = "FILE")]
        key_file: PathBuf,
        /// All that you published and that is dated until now
        #[arg(long, conflicts_with_all = ["records", "blobs"])]
        everything: bool,
        /// A blob that you brought, by its hash (64 hexadecimal digits); may be repeated
        #[arg(long = "blob", value_name = "HASH", value_parser = parse_blob_hash)]
        blobs: Vec<Reference>,
        /// Records or addresses (moref0…), up to 100
        #[arg(value_name = "ID", required_unless_present_any = ["everything", "blobs"])]
        records: Vec<Reference>,
    },
    /// Publish again what `read --output json` printed, such as at another server
    Import {
        /// Where.
        #[command(flatten)]
        server: ServerArgs,
        /// A record a line
        #[arg(value_name = "FILE")]
        file: PathBuf,
    },
    /// Whose server it is, where `mosaic.users` is "added"
    #[command(subcommand)]
    User(UserCommand),
    /// Keep a user's records, one record or a blob from everybody
    Hide {
        /// Why: the list says so
        #[arg(long, value_name = "TEXT")]
        reason: String,
        /// Remove what is there, too: for good
        #[arg(long)]
        remove: bool,
        /// A user (mopub0…), a record (moref0…), or the hash of a blob
        #[arg(value_name = "KEY")]
        key: String,
        /// Where to ask.
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Give it to everybody again, as far as it is there
    Show {
        /// A user (mopub0…), a record (moref0…), or the hash of a blob
        #[arg(value_name = "KEY")]
        key: String,
        /// Where to ask.
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// List what is hidden, since when and why
    Hidden {
        /// Where to ask.
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// List answers of strangers that wait, where `mosaic.inbox` is "moderated"
    Unapproved {
        /// Where to ask.
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Give such answers to everybody
    Approve {
        /// Records (moref0…)
        #[arg(value_name = "ID", required = true)]
        records: Vec<Reference>,
        /// Where to ask.
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Leave them to those whom they notify
    Decline {
        /// Records (moref0…)
        #[arg(value_name = "ID", required = true)]
        records: Vec<Reference>,
        /// Where to ask.
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// List stored records and blobs by key and kind, largest first
    Usage {
        /// The data to list.
        #[command(flatten)]
        selector: SelectorArgs,
        /// Maximum number of rows to print; 0 prints all
        #[arg(long, value_name = "N", default_value_t = 20)]
        top: usize,
        /// The node to contact.
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Permanently remove stored records and blobs by key, kind and age
    #[command(
        group = ArgGroup::new("selection").args(["key", "kind", "older_than"]).required(true).multiple(true),
        after_help = "Key schedules are kept unless --kind names them (000000000001000e). The data \
        of added users is kept unless --key names the user."
    )]
    Prune {
        /// The data to remove.
        #[command(flatten)]
        selector: SelectorArgs,
        /// Print what would be removed, and remove nothing
        #[arg(long)]
        dry_run: bool,
        /// The node to contact.
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Print what was hidden, removed, shown, approved and declined, the last first
    Log {
        /// Where to ask.
        #[command(flatten)]
        admin: AdminArgs,
    },
}

/// The conditions that select stored data. An item must meet all of them.
#[derive(Debug, Args)]
pub(super) struct SelectorArgs {
    /// Author or uploader (mopub0…), or "anonymous" for blobs uploaded without a key
    #[arg(long, value_name = "KEY")]
    pub(super) key: Option<String>,
    /// "blob", "author-only", or a record kind as 16 hexadecimal digits
    #[arg(long, value_name = "KIND")]
    pub(super) kind: Option<String>,
    /// Minimum time since the server received the data, such as 30d
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    pub(super) older_than: Option<Duration>,
}

/// What operators say of users.
#[derive(Debug, Subcommand)]
pub(super) enum UserCommand {
    /// Take what they publish, and what is for them
    Add {
        /// As long as their plan goes, from now, such as 30d; for good when left out
        #[arg(long = "for", value_name = "TIME", value_parser = humantime::parse_duration)]
        term: Option<Duration>,
        /// The user (mopub0…)
        #[arg(value_name = "KEY")]
        key: PublicKey,
        /// Where to ask.
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Take nothing more of them or for them; what is there stays
    Remove {
        /// The user (mopub0…)
        #[arg(value_name = "KEY")]
        key: PublicKey,
        /// Where to ask.
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// List them
    List {
        /// Where to ask.
        #[command(flatten)]
        admin: AdminArgs,
    },
}

fn parse_blob_hash(hash: &str) -> Result<Reference, &'static str> {
    let hash = hex::FromHex::from_hex(hash).map_err(|_| "a hash is 64 hexadecimal digits")?;
    Ok(Reference::from_blob_hash(&hash))
}

/// Which server, and who asks.
#[derive(Debug, Args)]
pub(super) struct ServerArgs {
    /// Where the server is, e.g. mosaic://relay.example.org:1320, or mosaictcp:// where no UDP gets through; several, separated
    /// by commas, are tried one after the other
    #[arg(long, value_name = "URL", value_delimiter = ',', requires = "server_key")]
    pub(super) server: Vec<String>,
    /// The server's key: nobody else is taken for it
    #[arg(long, value_name = "KEY", requires = "server")]
    pub(super) server_key: Option<PublicKey>,
    /// The data directory of `heliograph dev`
    #[arg(long, value_name = "DIR", default_value = "heliograph-data")]
    pub(super) data_dir: PathBuf,
    /// Ask as somebody: what is for you alone is given to nobody else
    #[arg(long, value_name = "FILE")]
    pub(super) as_key_file: Option<PathBuf>,
    /// Lines for people, or one JSON object a line
    #[arg(long, value_enum, default_value_t = OutputFormat::Text)]
    pub(super) output: OutputFormat,
}
