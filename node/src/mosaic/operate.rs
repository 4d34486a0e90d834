//! What operators of Mosaic servers do: whose server it is, and what nobody gets.

use heliograph_client::MosaicUser;
use heliograph_mosaic_wire::Reference;
use serde_json::json;

use super::args::UserCommand;
use crate::{
    clock,
    cluster::{AdminArgs, Target},
    console::{Output, done, in_words, say, shown},
    exit::Failure,
};

/// Lists what is hidden.
pub(super) async fn hidden(admin: &AdminArgs) -> Result<(), Failure> {
    let hidden = Target::find(admin)?.hidden_records().await?;
    if admin.output == Output::Json {
        say!("{}", json!({ "hidden": hidden }));
        return Ok(());
    }
    if hidden.is_empty() {
        say!("nothing is hidden");
    }
    for one in hidden {
        let note = if one.removed { ", removed" } else { "" };
        say!("{}\n  {} ({} ago{note})", one.key, shown(&one.reason), age(one.since));
    }
    Ok(())
}

/// Lists what waits for a moderator.
pub(super) async fn unapproved(admin: &AdminArgs) -> Result<(), Failure> {
    let records = Target::find(admin)?.unapproved_records().await?;
    if admin.output == Output::Json {
        say!("{}", json!({ "records": records }));
        return Ok(());
    }
    if records.is_empty() {
        say!("nothing waits");
    }
    for one in records {
        say!("{}\n  by {}, {} ago, {} bytes", one.id, one.author, age(one.since), one.bytes);
        for line in one.text.iter().flat_map(|text| text.lines()) {
            say!("  > {}", shown(line));
        }
    }
    Ok(())
}

/// Says whether everybody gets these.
pub(super) async fn moderate(
    admin: &AdminArgs,
    records: &[Reference],
    approves: bool,
) -> Result<(), Failure> {
    let target = Target::find(admin)?;
    for id in records {
        target.moderate_record(&id.to_string(), approves).await?;
        done(admin.output, if approves { "approved" } else { "declined" });
    }
    Ok(())
}

/// Prints what moderators did.
pub(super) async fn log(admin: &AdminArgs) -> Result<(), Failure> {
    let target = Target::find(admin)?;
    let mut page = target.moderations(u64::MAX).await?;
    if page.is_empty() && admin.output == Output::Text {
        say!("no moderator has done anything yet");
    }
    while let Some(last) = page.last() {
        for one in &page {
            match admin.output {
                Output::Json => say!("{}", json!(one)),
                Output::Text => say!(
                    "{} {} ago  {}\n  {}",
                    one.action,
                    age(one.time),
                    shown(&one.reason),
                    one.key
                ),
            }
        }
        page = target.moderations(last.number).await?;
    }
    Ok(())
}

/// Changes or lists whose server it is.
pub(super) async fn user(command: &UserCommand) -> Result<(), Failure> {
    match command {
        UserCommand::Add { term, key, admin } => {
            let until = term.map(|term| clock::since_epoch().saturating_add(term).as_secs());
            Target::find(admin)?.add_mosaic_user(&key.to_string(), until).await?;
            done(admin.output, "added");
        }
        UserCommand::Remove { key, admin } => {
            Target::find(admin)?.remove_mosaic_user(&key.to_string()).await?;
            done(admin.output, "removed; what is there stays");
        }
        UserCommand::List { admin } => list(admin).await?,
    }
    Ok(())
}

async fn list(admin: &AdminArgs) -> Result<(), Failure> {
    let (target, mut after) = (Target::find(admin)?, None);
    let mut is_first = true;
    loop {
        let page = target.mosaic_users(after.as_deref()).await?;
        if is_first && admin.output == Output::Text {
            match (&page.serves[..], page.users.is_empty()) {
                ("added", true) => say!("nobody was added yet, so the server takes nothing"),
                ("added", false) => {}
                _ => say!(
                    "the server is everybody's; `mosaic.users = \"added\"` makes it theirs alone who are listed"
                ),
            }
        }
        is_first = false;
        for MosaicUser { key, since, until } in page.users {
            let term = match until.map(|until| until.saturating_sub(clock::since_epoch().as_secs()))
            {
                None => String::new(),
                Some(0) => ", over".to_owned(),
                Some(left) => format!(", {} left", in_words(left)),
            };
            match admin.output {
                Output::Text => say!("{key}  {} ago{term}", age(since)),
                Output::Json => say!("{}", json!({ "key": key, "since": since, "until": until })),
            }
        }
        after = page.next;
        if after.is_none() {
            return Ok(());
        }
    }
}

fn age(since: u64) -> String {
    in_words(clock::since_epoch().as_secs().saturating_sub(since))
}
