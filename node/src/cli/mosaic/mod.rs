//! `heliograph mosaic`: a small client of Mosaic servers.

mod admin;
mod args;
mod bootstrap;
mod connect;
mod records;
mod storage;

use std::{fs, path::Path, time::Duration};

use anyhow::{Context as _, anyhow};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use heliograph_mosaic_client::{MessageStream, MosaicConnection};
use heliograph_mosaic_wire::{
    Filter, FilterElement, Kind, MosaicMessage, PublicKey, Record, RecordDraft, Reference,
    ResultCode, SecretKey, Tag, Timestamp,
};
use serde_json::json;

pub(crate) use self::args::MosaicArgs;
use self::{
    args::{MosaicCommand, ServerArgs},
    connect::connect,
};
use crate::{
    cli::{
        cluster::ClusterClient,
        console::{OutputFormat, outln, print_done, sanitize},
    },
    clock,
    exit::{ExitError, ExitReason, OrExit as _},
    fs_util::{self, FileMode},
    signals::Signals,
};

/// By which our queries are known: there is one at a time.
const QUERY_ID: [u8; 2] = [1, 0];
/// How long a server may take to say what became of a record.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs the command.
pub(crate) fn run(args: &MosaicArgs) -> Result<(), ExitError> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start the runtime")?;
    runtime.block_on(async {
        match &args.command {
            MosaicCommand::Key { key_file } => {
                outln!("{}", load_or_create_secret_key(key_file)?.public_key());
                Ok(())
            }
            MosaicCommand::Publish { server, key_file, notify, reply_to, text } => {
                let key = load_or_create_secret_key(key_file)?;
                publish(server, &key, notify, reply_to.as_ref(), text).await
            }
            MosaicCommand::Read { server, limit, what: keys } => read(server, *limit, keys).await,
            MosaicCommand::Follow { server, users } => {
                let mut signals = Signals::listen().context("cannot listen for signals")?;
                tokio::select! {
                    biased; // Ctrl-C is how it ends
                    _ = signals.recv() => Ok(()),
                    outcome = follow(server, users) => outcome,
                }
            }
            MosaicCommand::Hide { reason, remove, key, admin } => {
                ClusterClient::from_args(admin)?.hide_records(key, reason, *remove).await?;
                print_done(admin.output, if *remove { "removed" } else { "hidden" });
                Ok(())
            }
            MosaicCommand::Show { key, admin } => {
                ClusterClient::from_args(admin)?.unhide_records(key).await?;
                print_done(admin.output, "shown");
                Ok(())
            }
            MosaicCommand::Hidden { admin } => admin::list_hidden(admin).await,
            MosaicCommand::Unapproved { admin } => admin::list_unapproved(admin).await,
            MosaicCommand::Approve { records, admin } => {
                admin::moderate(admin, records, true).await
            }
            MosaicCommand::Decline { records, admin } => {
                admin::moderate(admin, records, false).await
            }
            MosaicCommand::Usage { selector, top, admin } => {
                storage::usage(admin, selector, *top).await
            }
            MosaicCommand::Prune { selector, dry_run, admin } => {
                storage::prune(admin, selector, *dry_run).await
            }
            MosaicCommand::Log { admin } => admin::print_moderation_log(admin).await,
            MosaicCommand::User(command) => admin::run_user_command(command).await,
            MosaicCommand::Bootstrap { server, key_file, roles, key } => {
                let secret_key = key_file.as_deref().map(load_secret_key).transpose()?;
                match (secret_key, key) {
                    (Some(secret_key), _) => {
                        bootstrap::publish_server_list(server, &secret_key, roles).await
                    }
                    (None, Some(key)) => bootstrap::lookup(server, *key).await,
                    (None, None) => unreachable!("clap wants one of them"),
                }
            }
            MosaicCommand::Remove { server, key_file, everything: _, blobs, records } => {
                records::remove(
                    server,
                    &load_secret_key(key_file)?,
                    &[&records[..], blobs].concat(),
                )
                .await
            }
            MosaicCommand::Import { server, file } => records::import(server, file).await,
        }
    })
}

/// The secret key in a file. It has to be there: a mistyped name would be somebody new, who has nothing.
fn load_secret_key(path: &Path) -> Result<SecretKey, ExitError> {
    let context = || format!("the key file {}", path.display());
    let text = fs::read_to_string(path).with_context(context).or_exit(ExitReason::Configuration)?;
    text.trim().parse().with_context(context).or_exit(ExitReason::Configuration)
}

/// The same, made where there is none.
fn load_or_create_secret_key(path: &Path) -> Result<SecretKey, ExitError> {
    if path.exists() {
        return load_secret_key(path);
    }
    let mut seed = [0; 32];
    getrandom::fill(&mut seed).expect("the operating system gives randomness");
    let secret = SecretKey::new(&seed);
    fs_util::create_new(
        path,
        format!("{}\n", *secret.to_printable()).as_bytes(),
        FileMode::Private,
    )
    .with_context(|| format!("the key file {}", path.display()))
    .or_exit(ExitReason::Configuration)?;
    Ok(secret)
}

async fn publish(
    server: &ServerArgs,
    key: &SecretKey,
    notify: &[PublicKey],
    reply_to: Option<&Reference>,
    text: &str,
) -> Result<(), ExitError> {
    let connection = connect(server, Some(key)).await?;
    let mut tags: Vec<u8> = notify.iter().flat_map(Tag::notify).collect();
    let mut kind = Kind::MICROBLOG_ROOT;
    if let Some(id) = reply_to {
        let parent = fetch_record(&connection, id).await?;
        let parent_ref = (parent.kind(), parent.id());
        let root = parent.tags().find_map(Tag::as_root).unwrap_or(parent_ref);
        tags.extend(Tag::notify(&parent.author()));
        tags.extend(Tag::reply((parent_ref.0, &parent_ref.1), (root.0, &root.1)));
        kind = Kind::REPLY_COMMENT;
    }
    let draft = new_draft(key, kind, &tags, text.as_bytes());
    let record =
        draft.sign(key).context("this cannot be published").or_exit(ExitReason::Configuration)?;
    let outcome = submit(&connection, &record, REQUEST_TIMEOUT).await?;
    connection.close().await;
    if ![ResultCode::ACCEPTED, ResultCode::DUPLICATE].contains(&outcome) {
        return rejection_error(outcome);
    }
    match server.output {
        OutputFormat::Text => outln!("{}: accepted, on disk on a majority", record.id()),
        OutputFormat::Json => {
            outln!("{}", json!({ "id": record.id().to_string(), "status": "accepted" }))
        }
    }
    Ok(())
}

/// What its author publishes now.
fn new_draft<'a>(
    key: &SecretKey,
    kind: Kind,
    tags: &'a [u8],
    payload: &'a [u8],
) -> RecordDraft<'a> {
    let mut nonce = [0; 8];
    getrandom::fill(&mut nonce).expect("the operating system gives randomness");
    RecordDraft {
        kind,
        nonce,
        author: key.public_key(),
        timestamp: Timestamp::from_unix(clock::since_epoch()),
        is_from_author: false,
        tags,
        payload,
    }
}

/// Brings a record to the server, and answers what became of it.
async fn submit(
    connection: &MosaicConnection,
    record: &Record,
    timeout: Duration,
) -> Result<ResultCode, ExitError> {
    let submission = MosaicMessage::Submission(record.bytes().clone());
    let response = tokio::time::timeout(timeout, async {
        connection.request(&submission).await?.recv().await
    });
    let response =
        response.await.context("the server takes too long").or_exit(ExitReason::Remote)?;
    match response.context("the server did not answer").or_exit(ExitReason::Remote)? {
        MosaicMessage::SubmissionResult(outcome, _) | MosaicMessage::Closing(outcome) => {
            Ok(outcome)
        }
        _ => Ok(ResultCode::INVALID),
    }
}

/// The record that is answered.
async fn fetch_record(connection: &MosaicConnection, id: &Reference) -> Result<Record, ExitError> {
    let request = MosaicMessage::Get(QUERY_ID, vec![*id]);
    let stream = connection.request(&request).await.context("the server is gone");
    match stream.or_exit(ExitReason::Remote)?.recv().await.context("the server is gone") {
        Ok(MosaicMessage::Record(_, bytes)) => {
            let record = Record::verify(bytes).ok();
            let record = record.filter(|record| [record.id(), record.address()].contains(id));
            record.context("the server lies").or_exit(ExitReason::Remote)
        }
        Ok(_) => Err(ExitError::new(ExitReason::Remote, anyhow!("there is no record {id}"))),
        Err(error) => Err(ExitError::new(ExitReason::Remote, error)),
    }
}

async fn read(server: &ServerArgs, limit: u16, keys: &[String]) -> Result<(), ExitError> {
    let (mut users, mut references) = (Vec::new(), Vec::<Reference>::new());
    for text in keys {
        match (text.parse(), text.parse()) {
            (Ok(user), _) => users.push(user),
            (_, Ok(reference)) => references.push(reference),
            _ => {
                let error = anyhow!("{text:?} is neither a user (mopub0…) nor a record (moref0…)");
                return Err(ExitError::new(ExitReason::Configuration, error));
            }
        }
    }
    let (requested_ids, authors) = (references.clone(), users.clone());
    let connection = connect_for_reading(server).await?;
    for message in [
        (!references.is_empty()).then_some(MosaicMessage::Get(QUERY_ID, references)),
        (!users.is_empty())
            .then(|| author_filter(users))
            .transpose()?
            .map(|filter| MosaicMessage::Query(QUERY_ID, limit, filter)),
    ] {
        let Some(message) = message else { continue };
        let stream = connection.request(&message).await.context("the server is gone");
        let is_requested = |record: &Record| {
            requested_ids.contains(&record.id())
                || requested_ids.contains(&record.address())
                || authors.contains(&record.author())
        };
        let outcome =
            print_records(server.output, stream.or_exit(ExitReason::Remote)?, is_requested).await?;
        if outcome != ResultCode::SUCCESS {
            return rejection_error(outcome);
        }
    }
    connection.close().await;
    Ok(())
}

async fn follow(server: &ServerArgs, users: &[PublicKey]) -> Result<(), ExitError> {
    let connection = connect_for_reading(server).await?;
    let message = MosaicMessage::Subscribe(QUERY_ID, 10, author_filter(users.to_vec())?);
    let stream = connection.request(&message).await.context("the server is gone");
    let is_requested = |record: &Record| users.contains(&record.author());
    rejection_error(
        print_records(server.output, stream.or_exit(ExitReason::Remote)?, is_requested).await?,
    )
}

/// Connects as whoever is named.
async fn connect_for_reading(server: &ServerArgs) -> Result<MosaicConnection, ExitError> {
    let key = server.as_key_file.as_deref().map(load_secret_key).transpose()?;
    connect(server, key.as_ref()).await
}

fn author_filter(users: Vec<PublicKey>) -> Result<Filter, ExitError> {
    Filter::new(&[FilterElement::Authors(users)])
        .context("too many users at once")
        .or_exit(ExitReason::Configuration)
}

/// Prints records as they come, and answers how it ended.
async fn print_records(
    output: OutputFormat,
    mut stream: MessageStream,
    is_requested: impl Fn(&Record) -> bool,
) -> Result<ResultCode, ExitError> {
    loop {
        match stream.recv().await.context("the server is gone").or_exit(ExitReason::Remote)? {
            MosaicMessage::Record(_, bytes) => {
                // A server cannot make up what somebody published, nor pass on what nobody asked for.
                let record = Record::verify(bytes).ok().filter(|record| is_requested(record));
                outln!(
                    "{}",
                    format_record(
                        output,
                        &record.context("the server lies").or_exit(ExitReason::Remote)?
                    )
                );
            }
            MosaicMessage::QueryClosed(_, outcome) | MosaicMessage::Closing(outcome) => {
                return Ok(outcome);
            }
            _ => {}
        }
    }
}

fn format_record(output: OutputFormat, record: &Record) -> String {
    let time = std::time::UNIX_EPOCH + record.timestamp().to_unix();
    let time = humantime::format_rfc3339_seconds(time);
    let (id, author) = (record.id(), record.author());
    match output {
        OutputFormat::Text if record.kind().is_printable() && !record.is_compressed() => {
            format!(
                "{time}  {author}\n  {}\n  {id}",
                sanitize(&String::from_utf8_lossy(record.payload()))
            )
        }
        OutputFormat::Text => {
            format!("{time}  {author}\n  ({} bytes)\n  {id}", record.payload().len())
        }
        OutputFormat::Json => json!({
            "id": id.to_string(),
            "author": author.to_string(),
            "kind": format!("{:016x}", record.kind().0),
            "timestamp": time.to_string(),
            "content": STANDARD.encode(record.payload()),
            "record": STANDARD.encode(record.bytes()),
        })
        .to_string(),
    }
}

fn rejection_error(outcome: ResultCode) -> Result<(), ExitError> {
    Err(ExitError::new(ExitReason::Remote, anyhow!(describe_outcome(outcome))))
}

/// What a server means by its answer.
fn describe_outcome(outcome: ResultCode) -> &'static str {
    match outcome {
        ResultCode::NOT_FOUND => "there is no such record",
        ResultCode::REQUIRES_AUTHENTICATION => {
            "it is for somebody: name your key with --as-key-file"
        }
        ResultCode::UNAUTHORIZED => {
            "it is not for you, or this is not the server of whom it is by or for"
        }
        ResultCode::TOO_FAST => "too many records at once: wait a moment",
        ResultCode::TOO_LARGE => "it is too large",
        ResultCode::INVALID => {
            "the server takes it for invalid: is the clock of this machine right?"
        }
        ResultCode::SHUTTING_DOWN => "the server goes away: ask another node",
        ResultCode::TEMPORARY_ERROR => "the server cannot do it now: try again later",
        ResultCode::PERSISTENT_ERROR => "the server does not do that",
        _ => "the server refused",
    }
}
