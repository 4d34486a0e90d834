//! `heliograph-group device`: manages the devices of a user.

use std::time::Duration;

use anyhow::anyhow;
use heliograph_cli::{
    client::parse_link_argument,
    console::{plural, print_result, print_stderr, progress_bar, sanitize, shell_word},
    exit::ExitReason,
};
use heliograph_group::{Error, GroupClient, GroupInfo, GroupStatus, is_temporary};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::{access::Access, failure::Failure};

/// Interval between checks whether the other device has done its part.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(super) async fn list(access: &Access) -> Result<(), Failure> {
    for device in access.open().await?.devices().await? {
        let is_this_device = device.id == access.session.device.as_str();
        let note = match (is_this_device, device.is_active) {
            (true, true) => " (this device)",
            (true, false) => " (this device, waiting for `heliograph-group device add`)",
            (false, true) => "",
            (false, false) => " (waiting for `heliograph-group device join`)",
        };
        let json = json!({ "device_id": device.id, "is_active": device.is_active });
        print_result(access.output, &json, format!("{:?}{note}", device.id));
    }
    Ok(())
}

pub(super) async fn join(access: &Access, link: &str, timeout: Duration) -> Result<(), Failure> {
    let link = parse_link_argument(link)?;
    let (user, device) = (link.contact.device.as_str(), access.session.device.as_str());
    if user == device {
        let error = anyhow!(
            "the link belongs to this device. Run this command on the new device, which needs its \
             own id, such as --device {}",
            shell_word(&format!("{device}-tablet"))
        );
        return Err(Failure::new(ExitReason::Configuration, error));
    }
    access.load().await?.join_user(&link.to_string()).await?;
    let own_link = access.session.link(access.session.encryption_key.contact()).to_string();
    let instruction = format!(
        "on a device that {user:?} already uses, run:\n\n    heliograph-group device add {}\n",
        shell_word(&own_link)
    );
    wait(access, &instruction, timeout, async |groups| {
        groups.devices().await?;
        access.save_user(groups).await;
        Ok((groups.user().await == user).then_some(()))
    })
    .await?;
    let text = format!(
        "{device:?} is now a device of {user:?}. It gets the messages that are sent from now on."
    );
    print_result(access.output, &json!({ "user": user, "device_id": device }), text);
    Ok(())
}

pub(super) async fn add(access: &Access, link: &str, timeout: Duration) -> Result<(), Failure> {
    let link = parse_link_argument(link)?;
    let device = link.contact.device.as_str();
    let groups = access.open().await?;
    groups.add_device(&link.to_string()).await?;
    let (user, user_link) = (groups.user().await, groups.user_link().await);
    drop(groups);
    let instruction = format!(
        "on the device {device:?}, run:\n\n    heliograph-group device join {}\n",
        shell_word(&sanitize(&user_link))
    );
    let has_device = |group: &GroupInfo| {
        let mut members = group.members.iter();
        members.any(|member| member.user == user && member.devices.iter().any(|id| id == device))
    };
    let count = wait(access, &instruction, timeout, async |groups| {
        if !groups.devices().await?.iter().any(|own| own.id == device && own.is_active) {
            return Ok(None);
        }
        groups.sync().await?;
        let mut list = groups.list().await;
        list.retain(|group| group.status == GroupStatus::Active);
        Ok(list.iter().all(has_device).then_some(list.len()))
    })
    .await?;
    let text = format!("{device:?} is now a device of {user:?}, in {}", plural(count, "group"));
    let json = json!({ "user": user, "device_id": device, "groups": count });
    print_result(access.output, &json, text);
    Ok(())
}

pub(super) async fn remove(access: &Access, id: &str) -> Result<(), Failure> {
    access.open().await?.remove_device(id).await?;
    let text = format!(
        "removed {id:?}: that device can no longer read or write in your groups\n\
         It can still read messages that are sent to it with `heliograph send`."
    );
    print_result(access.output, &json!({ "device_id": id, "outcome": "removed" }), text);
    Ok(())
}

/// Repeats `check` until it returns a value. Prints `instruction` if the first check does not.
async fn wait<T>(
    access: &Access,
    instruction: &str,
    timeout: Duration,
    check: impl AsyncFn(&GroupClient) -> Result<Option<T>, Error>,
) -> Result<T, Failure> {
    let (started, mut bar) = (Instant::now(), None);
    let result = loop {
        match async { check(&access.load().await?).await }.await {
            Ok(Some(value)) => break Ok(value),
            Err(error) if !is_temporary(&error) || started.elapsed() >= timeout => {
                break Err(error.into());
            }
            _ => {}
        }
        bar.get_or_insert_with(|| {
            print_stderr(format_args!("{instruction}"));
            progress_bar("{spinner} waiting for the other device ({elapsed})", 0)
        });
        if started.elapsed() >= timeout {
            let error = anyhow!(
                "the other device did not finish within {}. Run this command again to continue.",
                humantime::format_duration(timeout)
            );
            break Err(Failure::new(ExitReason::Remote, error));
        }
        sleep(CHECK_INTERVAL).await;
    };
    if let Some(bar) = bar {
        bar.finish_and_clear();
    }
    result
}
