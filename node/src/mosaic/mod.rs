//! `heliograph mosaic`: a small client of Mosaic servers.

mod args;
mod bootstrap;
mod operate;
mod own;
mod place;
mod storage;

use std::{fs, path::Path, time::Duration};

use anyhow::{Context as _, anyhow};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use heliograph_mosaic_client::{Connection, Stream};
use heliograph_mosaic_wire::{
    Draft, Element, Filter, Kind, Message, Outcome, PublicKey, Record, Reference, SecretKey, Tag,
    Timestamp,
};
use serde_json::json;

pub(crate) use self::args::MosaicArgs;
use self::{
    args::{MosaicCommand, ServerArgs},
    place::connect,
};
use crate::{
    clock,
    cluster::Target,
    console::{Output, done, say, shown},
    exit::{Failure, OrExit as _, Reason},
    files::{self, Access},
    signals::Signals,
};

/// By which our queries are known: there is one at a time.
const QUERY: [u8; 2] = [1, 0];
/// How long a server may take to say what became of a record.
const PATIENCE: Duration = Duration::from_secs(30);

/// Runs the command.
pub(crate) fn run(args: &MosaicArgs) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start the runtime")?;
    runtime.block_on(async {
        match &args.command {
            MosaicCommand::Key { key_file } => {
                say!("{}", secret_or_new(key_file)?.public());
                Ok(())
            }
            MosaicCommand::Publish { server, key_file, notify, reply_to, text } => {
                let key = secret_or_new(key_file)?;
                publish(server, &key, notify, reply_to.as_ref(), text).await
            }
            MosaicCommand::Read { server, limit, what } => read(server, *limit, what).await,
            MosaicCommand::Follow { server, users } => {
                let mut signals = Signals::listen().context("cannot listen for signals")?;
                tokio::select! {
                    biased; // Ctrl-C is how it ends
                    _ = signals.next() => Ok(()),
                    outcome = follow(server, users) => outcome,
                }
            }
            MosaicCommand::Hide { reason, remove, key, admin } => {
                Target::find(admin)?.hide_records(key, reason, *remove).await?;
                done(admin.output, if *remove { "removed" } else { "hidden" });
                Ok(())
            }
            MosaicCommand::Show { key, admin } => {
                Target::find(admin)?.show_records(key).await?;
                done(admin.output, "shown");
                Ok(())
            }
            MosaicCommand::Hidden { admin } => operate::hidden(admin).await,
            MosaicCommand::Unapproved { admin } => operate::unapproved(admin).await,
            MosaicCommand::Approve { records, admin } => {
                operate::moderate(admin, records, true).await
            }
            MosaicCommand::Decline { records, admin } => {
                operate::moderate(admin, records, false).await
            }
            MosaicCommand::Usage { selector, top, admin } => {
                storage::usage(admin, selector, *top).await
            }
            MosaicCommand::Prune { selector, dry_run, admin } => {
                storage::prune(admin, selector, *dry_run).await
            }
            MosaicCommand::Log { admin } => operate::log(admin).await,
            MosaicCommand::User(command) => operate::user(command).await,
            MosaicCommand::Bootstrap { server, key_file, roles, key } => {
                let own = key_file.as_deref().map(secret).transpose()?;
                match (own, key) {
                    (Some(own), _) => bootstrap::name(server, &own, roles).await,
                    (None, Some(key)) => bootstrap::look(server, *key).await,
                    (None, None) => unreachable!("clap wants one of them"),
                }
            }
            MosaicCommand::Remove { server, key_file, everything: _, blobs, records } => {
                own::remove(server, &secret(key_file)?, &[&records[..], blobs].concat()).await
            }
            MosaicCommand::Import { server, file } => own::import(server, file).await,
        }
    })
}

/// The secret key in a file. It has to be there: a mistyped name would be somebody new, who has nothing.
fn secret(path: &Path) -> Result<SecretKey, Failure> {
    let context = || format!("the key file {}", path.display());
    let text = fs::read_to_string(path).with_context(context).or_exit(Reason::Configuration)?;
    text.trim().parse().with_context(context).or_exit(Reason::Configuration)
}

/// The same, made where there is none.
fn secret_or_new(path: &Path) -> Result<SecretKey, Failure> {
    if path.exists() {
        return secret(path);
    }
    let mut drawn = [0; 32];
    getrandom::fill(&mut drawn).expect("the operating system gives randomness");
    let secret = SecretKey::new(&drawn);
    files::create(path, format!("{}\n", *secret.text()).as_bytes(), Access::Private)
        .with_context(|| format!("the key file {}", path.display()))
        .or_exit(Reason::Configuration)?;
    Ok(secret)
}

async fn publish(
    server: &ServerArgs,
    key: &SecretKey,
    notify: &[PublicKey],
    reply_to: Option<&Reference>,
    text: &str,
) -> Result<(), Failure> {
    let connection = connect(server, Some(key)).await?;
    let mut tags: Vec<u8> = notify.iter().flat_map(Tag::notify).collect();
    let mut kind = Kind::MICROBLOG_ROOT;
    if let Some(id) = reply_to {
        let answered = fetch(&connection, id).await?;
        let own = (answered.kind(), answered.id());
        let root = answered.tags().find_map(Tag::root).unwrap_or(own);
        tags.extend(Tag::notify(&answered.author()));
        tags.extend(Tag::reply((own.0, &own.1), (root.0, &root.1)));
        kind = Kind::REPLY_COMMENT;
    }
    let draft = draft(key, kind, &tags, text.as_bytes());
    let record =
        draft.sign(key).context("this cannot be published").or_exit(Reason::Configuration)?;
    let outcome = submit(&connection, &record, PATIENCE).await?;
    connection.close().await;
    if ![Outcome::ACCEPTED, Outcome::DUPLICATE].contains(&outcome) {
        return refused(outcome);
    }
    match server.output {
        Output::Text => say!("{}: accepted, on disk on a majority", record.id()),
        Output::Json => say!("{}", json!({ "id": record.id().to_string(), "status": "accepted" })),
    }
    Ok(())
}

/// What its author publishes now.
fn draft<'a>(key: &SecretKey, kind: Kind, tags: &'a [u8], payload: &'a [u8]) -> Draft<'a> {
    let mut nonce = [0; 8];
    getrandom::fill(&mut nonce).expect("the operating system gives randomness");
    Draft {
        kind,
        nonce,
        author: key.public(),
        timestamp: Timestamp::since_epoch(clock::since_epoch()),
        is_from_author: false,
        tags,
        payload,
    }
}

/// Brings a record to the server, and answers what became of it.
async fn submit(
    connection: &Connection,
    record: &Record,
    patience: Duration,
) -> Result<Outcome, Failure> {
    let submission = Message::Submission(record.bytes().clone());
    let answer =
        tokio::time::timeout(patience, async { connection.ask(&submission).await?.next().await });
    let answer = answer.await.context("the server takes too long").or_exit(Reason::Remote)?;
    match answer.context("the server did not answer").or_exit(Reason::Remote)? {
        Message::SubmissionResult(outcome, _) | Message::Closing(outcome) => Ok(outcome),
        _ => Ok(Outcome::INVALID),
    }
}

/// The record that is answered.
async fn fetch(connection: &Connection, id: &Reference) -> Result<Record, Failure> {
    let wanted = Message::Get(QUERY, vec![*id]);
    let stream = connection.ask(&wanted).await.context("the server is gone");
    match stream.or_exit(Reason::Remote)?.next().await.context("the server is gone") {
        Ok(Message::Record(_, bytes)) => {
            let record = Record::verify(bytes).ok();
            let record = record.filter(|record| [record.id(), record.address()].contains(id));
            record.context("the server lies").or_exit(Reason::Remote)
        }
        Ok(_) => Err(Failure::new(Reason::Remote, anyhow!("there is no record {id}"))),
        Err(error) => Err(Failure::new(Reason::Remote, error)),
    }
}

async fn read(server: &ServerArgs, limit: u16, what: &[String]) -> Result<(), Failure> {
    let (mut users, mut references) = (Vec::new(), Vec::<Reference>::new());
    for text in what {
        match (text.parse(), text.parse()) {
            (Ok(user), _) => users.push(user),
            (_, Ok(reference)) => references.push(reference),
            _ => {
                let error = anyhow!("{text:?} is neither a user (mopub0…) nor a record (moref0…)");
                return Err(Failure::new(Reason::Configuration, error));
            }
        }
    }
    let (named, authors) = (references.clone(), users.clone());
    let connection = open(server).await?;
    for message in [
        (!references.is_empty()).then_some(Message::Get(QUERY, references)),
        (!users.is_empty())
            .then(|| filter(users))
            .transpose()?
            .map(|of| Message::Query(QUERY, limit, of)),
    ] {
        let Some(message) = message else { continue };
        let stream = connection.ask(&message).await.context("the server is gone");
        let asked = |record: &Record| {
            named.contains(&record.id())
                || named.contains(&record.address())
                || authors.contains(&record.author())
        };
        let outcome = print(server.output, stream.or_exit(Reason::Remote)?, asked).await?;
        if outcome != Outcome::SUCCESS {
            return refused(outcome);
        }
    }
    connection.close().await;
    Ok(())
}

async fn follow(server: &ServerArgs, users: &[PublicKey]) -> Result<(), Failure> {
    let connection = open(server).await?;
    let message = Message::Subscribe(QUERY, 10, filter(users.to_vec())?);
    let stream = connection.ask(&message).await.context("the server is gone");
    let asked = |record: &Record| users.contains(&record.author());
    refused(print(server.output, stream.or_exit(Reason::Remote)?, asked).await?)
}

/// Connects as whoever is named.
async fn open(server: &ServerArgs) -> Result<Connection, Failure> {
    let key = server.as_key_file.as_deref().map(secret).transpose()?;
    connect(server, key.as_ref()).await
}

fn filter(users: Vec<PublicKey>) -> Result<Filter, Failure> {
    Filter::new(&[Element::Authors(users)])
        .context("too many users at once")
        .or_exit(Reason::Configuration)
}

/// Prints records as they come, and answers how it ended.
async fn print(
    output: Output,
    mut stream: Stream,
    asked: impl Fn(&Record) -> bool,
) -> Result<Outcome, Failure> {
    loop {
        match stream.next().await.context("the server is gone").or_exit(Reason::Remote)? {
            Message::Record(_, bytes) => {
                // A server cannot make up what somebody published, nor pass on what nobody asked for.
                let record = Record::verify(bytes).ok().filter(|record| asked(record));
                say!(
                    "{}",
                    line(output, &record.context("the server lies").or_exit(Reason::Remote)?)
                );
            }
            Message::QueryClosed(_, outcome) | Message::Closing(outcome) => return Ok(outcome),
            _ => {}
        }
    }
}

fn line(output: Output, record: &Record) -> String {
    let time = std::time::UNIX_EPOCH + record.timestamp().unix();
    let time = humantime::format_rfc3339_seconds(time);
    let (id, author) = (record.id(), record.author());
    match output {
        Output::Text if record.kind().is_printable() && !record.is_compressed() => {
            format!(
                "{time}  {author}\n  {}\n  {id}",
                shown(&String::from_utf8_lossy(record.payload()))
            )
        }
        Output::Text => format!("{time}  {author}\n  ({} bytes)\n  {id}", record.payload().len()),
        Output::Json => json!({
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

fn refused(outcome: Outcome) -> Result<(), Failure> {
    Err(Failure::new(Reason::Remote, anyhow!(reason(outcome))))
}

/// What a server means by its answer.
fn reason(outcome: Outcome) -> &'static str {
    match outcome {
        Outcome::NOT_FOUND => "there is no such record",
        Outcome::REQUIRES_AUTHENTICATION => "it is for somebody: name your key with --as-key-file",
        Outcome::UNAUTHORIZED => {
            "it is not for you, or this is not the server of whom it is by or for"
        }
        Outcome::TOO_FAST => "too many records at once: wait a moment",
        Outcome::TOO_LARGE => "it is too large",
        Outcome::INVALID => "the server takes it for invalid: is the clock of this machine right?",
        Outcome::SHUTTING_DOWN => "the server goes away: ask another node",
        Outcome::TEMPORARY_ERROR => "the server cannot do it now: try again later",
        Outcome::PERSISTENT_ERROR => "the server does not do that",
        _ => "the server refused",
    }
}
