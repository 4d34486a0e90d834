//! `heliograph-group init` and `heliograph-group device`: manage a user and its devices.

use std::io::{self, BufRead as _, IsTerminal as _, Read as _};

use anyhow::Context as _;
use heliograph_cli::console::{plural, print_result, print_stderr};
use heliograph_group::{Error, GroupStatus, generate_phrase};
use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};
use serde_json::json;
use zeroize::Zeroizing;

use super::{
    access::{Access, warn_if_refused},
    failure::Failure,
    output,
};

/// A phrase or a link has at most 151 bytes. The rest allows for extra spaces.
const MAX_SECRET_BYTES: usize = 1024;

pub(super) async fn init(access: &Access) -> Result<(), Failure> {
    let groups = access.load_store().await?;
    if let Some(user) = groups.user().await {
        warn_if_refused(groups.sync().await)?;
        print_result(access.output, &json!({ "user": user }), user);
        return Ok(());
    }
    let phrase = Zeroizing::new(generate_phrase());
    // Linking can bind the device to the user even if it fails or is interrupted.
    print_stderr(format_args!(
        "write down this recovery phrase, and keep it secret. It is not shown again.\n\
         You need it to add a device, and to remove a lost device.\n\n    {}",
        *phrase
    ));
    if let Err(error) = groups.link(&phrase).await {
        print_stderr(format_args!(
            "to try again, pass this phrase to `heliograph-group device link{}`",
            access.flags
        ));
        return Err(error.into());
    }
    let user = groups.user().await.ok_or(Error::NoUser)?;
    print_result(access.output, &json!({ "user": user, "phrase": *phrase }), user);
    Ok(())
}

pub(super) async fn list(access: &Access) -> Result<(), Failure> {
    for (index, device) in access.open().await?.devices().await?.into_iter().enumerate() {
        let note = if index == 0 { " (this device)" } else { "" };
        let json = json!({ "device_id": device.id, "key": device.key });
        print_result(access.output, &json, format!("{:?}{note}", device.id));
    }
    Ok(())
}

pub(super) async fn link(access: &Access, phrase: &str) -> Result<(), Failure> {
    let groups = access.load_store().await?;
    groups.link(phrase).await?;
    let (user, device) = (groups.user().await.ok_or(Error::NoUser)?, access.device.id().as_str());
    let count = groups.list().await.iter().filter(|it| it.status == GroupStatus::Active).count();
    let text = format!(
        "{device:?} is now a device of {}, in {}",
        access.names(None).show(user),
        plural(count, "group")
    );
    let json = json!({ "user": user, "device_id": device, "groups": count });
    print_result(access.output, &json, text);
    Ok(())
}

pub(super) async fn remove(access: &Access, phrase: &str, id: &str) -> Result<(), Failure> {
    // The removal comes first, so that a thief cannot delay it with a flood of messages.
    let groups = access.load().await?;
    groups.remove_device(phrase, id).await?;
    let text = format!("removed {id:?}: that device can no longer read or write in your groups");
    print_result(access.output, &json!({ "device_id": id, "outcome": "removed" }), text);
    access.catch_up(&groups).await?;
    for group in groups.list().await.iter().filter(|group| group.needs_review) {
        let label = output::label(&group.id, group.name.as_deref());
        print_stderr(format_args!("{label}: {}", output::review(&group.id, &access.flags)));
    }
    Ok(())
}

/// Reads one line of standard input. On a terminal, prompts for it and hides the input.
///
/// Call this before locking the store, because the user may still be typing.
pub(super) fn read_secret(prompt: &str) -> anyhow::Result<Zeroizing<String>> {
    let stdin = io::stdin();
    let read = || {
        let mut line = Zeroizing::new(String::with_capacity(MAX_SECRET_BYTES));
        let result = stdin.lock().take(MAX_SECRET_BYTES as u64).read_line(&mut line);
        result.map(|_| line).context("cannot read standard input")
    };
    if !stdin.is_terminal() {
        return read();
    }
    let original = tcgetattr(&stdin)?;
    let mut hidden = original.clone();
    hidden.local_modes.remove(LocalModes::ECHO);
    tcsetattr(&stdin, OptionalActions::Now, &hidden)?;
    print_stderr(format_args!("{prompt}, and press Enter"));
    let line = read();
    tcsetattr(&stdin, OptionalActions::Now, &original)?;
    line
}
