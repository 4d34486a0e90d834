//! `heliograph-group`: the commands for groups and for the devices of a user.

mod access;
mod args;
mod devices;
mod failure;
mod output;
mod receive;

use std::{
    io::{self, IsTerminal as _, Read as _},
    process::ExitCode,
};

use anyhow::{Context as _, anyhow};
use clap::FromArgMatches as _;
use heliograph_cli::{
    client::file::open_regular_file,
    console::{OutputFormat, print_result, print_stderr, progress_bar, sanitize, shell_word},
    exit::{ExitReason, OrExit as _},
    private_ca,
    runtime::block_on,
};
use heliograph_cluster_api::model::MessageId;
use heliograph_group::{Error, EventKind, GroupClient, GroupInfo, GroupStatus, MAX_MESSAGE_BYTES};
use serde_json::json;

use self::{
    access::{Access, find_group, stored_events},
    args::{
        DeviceCommand, DownloadArgs, GroupArgs, GroupCommand, OneGroupArgs, SendArgs, StoreArgs,
    },
    failure::Failure,
};

const PROGRESS_TEMPLATE: &str = "{bar:40} {bytes}/{total_bytes} {bytes_per_sec} {eta}";

fn main() -> ExitCode {
    let matches = args::command().get_matches();
    let args = GroupArgs::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    match block_on(async { run(&args.command).await.map_err(|failure| failure.0) }) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => error.report(),
    }
}

async fn run(command: &GroupCommand) -> Result<(), Failure> {
    private_ca::trust_from_environment().or_exit(ExitReason::Configuration)?;
    let mut access = Access::new(store_args(command)).await?;
    if let GroupCommand::Send(args) = command {
        access.device = access.device.with_timeout(args.timeout);
    }
    let result = dispatch(&access, command).await;
    result.and(access.save_api_key())
}

fn store_args(command: &GroupCommand) -> &StoreArgs {
    match command {
        GroupCommand::Init(store)
        | GroupCommand::Create { store, .. }
        | GroupCommand::List(store)
        | GroupCommand::Device(DeviceCommand::List(store) | DeviceCommand::Remove { store, .. }) => {
            store
        }
        GroupCommand::Show(group)
        | GroupCommand::Send(SendArgs { group, .. })
        | GroupCommand::Download(DownloadArgs { group, .. })
        | GroupCommand::Add { group, .. }
        | GroupCommand::Remove { group, .. }
        | GroupCommand::Leave(group)
        | GroupCommand::Accept(group)
        | GroupCommand::Decline { group, .. }
        | GroupCommand::UpdateKeys(group) => &group.store,
        GroupCommand::Receive(args) => &args.store,
        GroupCommand::Device(
            DeviceCommand::Join { pairing, .. } | DeviceCommand::Add { pairing, .. },
        ) => &pairing.store,
    }
}

async fn dispatch(access: &Access, command: &GroupCommand) -> Result<(), Failure> {
    let (verb, group) = match command {
        GroupCommand::Init(_) => return init(access).await,
        GroupCommand::List(_) => return list(access).await,
        GroupCommand::Send(args) => return send(access, args).await,
        GroupCommand::Receive(args) => return receive::run(access, args).await,
        GroupCommand::Download(args) => return download(access, args).await,
        GroupCommand::Device(command) => return dispatch_device(access, command).await,
        GroupCommand::Show(args) => {
            let (groups, group) = open_group(access, args).await?;
            print_result(access.output, &group, output::details(&group, &groups.user().await));
            return Ok(());
        }
        GroupCommand::Create { users, name, .. } => {
            access.prepare_example_devices(users).await?;
            ("created", access.open().await?.create(name.as_deref(), users).await?)
        }
        GroupCommand::Add { group, users } => {
            access.prepare_example_devices(users).await?;
            let (groups, group) = open_group(access, group).await?;
            ("updated", groups.add(&group.id, users).await?)
        }
        GroupCommand::Remove { group, users } => ("updated", remove(access, group, users).await?),
        GroupCommand::UpdateKeys(args) => {
            let (groups, group) = open_group(access, args).await?;
            ("replaced this device's keys in", groups.update_keys(&group.id).await?)
        }
        GroupCommand::Accept(args) => ("joined", accept(access, args).await?),
        GroupCommand::Leave(args) => {
            let (groups, group) = open_group(access, args).await?;
            groups.leave(&group.id).await?;
            return finish_leaving(access, &groups, &group, "left").await;
        }
        GroupCommand::Decline { group, block } => return decline(access, group, *block).await,
    };
    print_result(access.output, &group, format!("{verb} {}", output::summary(&group)));
    Ok(())
}

async fn dispatch_device(access: &Access, command: &DeviceCommand) -> Result<(), Failure> {
    match command {
        DeviceCommand::List(_) => devices::list(access).await,
        DeviceCommand::Join { pairing, link } => devices::join(access, link, pairing.timeout).await,
        DeviceCommand::Add { pairing, link } => devices::add(access, link, pairing.timeout).await,
        DeviceCommand::Remove { id, .. } => devices::remove(access, id).await,
    }
}

async fn open_group(
    access: &Access,
    args: &OneGroupArgs,
) -> Result<(GroupClient, GroupInfo), Failure> {
    let groups = access.open().await?;
    let group = find_group(groups.list().await, &args.group)?;
    Ok((groups, group))
}

fn invalid(error: anyhow::Error) -> Failure {
    Failure::new(ExitReason::Configuration, error)
}

async fn init(access: &Access) -> Result<(), Failure> {
    let groups = access.load().await?;
    groups.sync().await?;
    access.save_user(&groups).await;
    let (user, link) = (groups.user().await, groups.user_link().await);
    print_result(access.output, &json!({ "user": user, "contact": link }), sanitize(&link));
    if access.output == OutputFormat::Text && io::stdout().is_terminal() {
        print_stderr(format_args!(
            "users who pass this link to `heliograph contact add` can now add {user:?} to groups"
        ));
    }
    Ok(())
}

async fn list(access: &Access) -> Result<(), Failure> {
    let list = access.open().await?.list().await;
    if list.is_empty() && access.output == OutputFormat::Text {
        print_stderr(format_args!("no groups yet. Create one with `heliograph-group create`."));
    }
    for group in list {
        print_result(access.output, &group, output::summary(&group));
    }
    Ok(())
}

async fn remove(
    access: &Access,
    args: &OneGroupArgs,
    users: &[String],
) -> Result<GroupInfo, Failure> {
    let (groups, group) = open_group(access, args).await?;
    // A misspelled id must not look like a successful removal.
    let is_stranger = |user: &&String| group.members.iter().all(|member| member.user != **user);
    if let Some(user) = users.iter().find(is_stranger).filter(|_| !group.members.is_empty()) {
        return Err(invalid(anyhow!("{user:?} is not a user in {}", output::summary(&group))));
    }
    Ok(groups.remove(&group.id, users).await?)
}

async fn accept(access: &Access, args: &OneGroupArgs) -> Result<GroupInfo, Failure> {
    let (groups, group) = open_group(access, args).await?;
    if let Some(link) = groups.accept(&group.id).await? {
        let contacts = &access.session.contacts;
        contacts
            .add(&link.parse().context("the invitation has an invalid link")?)
            .or_exit(ExitReason::Configuration)?;
        groups.set_contacts(&contacts.links()?).await;
    }
    acknowledge_invitation(&groups, &group.id).await?;
    Ok(groups.info(&group.id).await?)
}

async fn decline(access: &Access, args: &OneGroupArgs, block: bool) -> Result<(), Failure> {
    let (groups, group) = open_group(access, args).await?;
    if group.status != GroupStatus::Invited {
        return Err(invalid(anyhow!(
            "the group has no open invitation. To leave a group, use `heliograph-group leave`."
        )));
    }
    match block {
        true => groups.block(&group.id).await?,
        false => groups.leave(&group.id).await?,
    }
    let outcome = if block { "declined and blocked" } else { "declined" };
    finish_leaving(access, &groups, &group, outcome).await
}

async fn finish_leaving(
    access: &Access,
    groups: &GroupClient,
    group: &GroupInfo,
    outcome: &str,
) -> Result<(), Failure> {
    acknowledge_invitation(groups, &group.id).await?;
    let text = format!("{outcome} {}", output::label(&group.id, group.name.as_deref()));
    print_result(access.output, &json!({ "id": group.id, "outcome": outcome }), text);
    Ok(())
}

async fn acknowledge_invitation(groups: &GroupClient, group_id: &str) -> Result<(), Error> {
    for event in stored_events(groups).await? {
        if event.group_id == group_id && matches!(event.kind, EventKind::Invitation { .. }) {
            groups.acknowledge(&event).await?;
        }
    }
    Ok(())
}

async fn send(access: &Access, args: &SendArgs) -> Result<(), Failure> {
    let id = args.message_id.clone().unwrap_or_else(|| MessageId::random().as_str().to_owned());
    // Standard input is read before the store is locked, because the user may still be typing.
    let (mut data, mut size) = (args.text.clone().unwrap_or_default().into_bytes(), 0);
    if let Some(path) = &args.file {
        let file = open_regular_file(path);
        size = file.with_context(|| format!("cannot read {}", path.display())).map_err(invalid)?.1;
    } else if args.text.is_none() {
        let mut input = io::stdin().lock().take(MAX_MESSAGE_BYTES as u64 + 1);
        input.read_to_end(&mut data).context("cannot read the message content")?;
    }
    let (groups, group) = open_group(access, &args.group).await?;
    let result = match &args.file {
        None => groups.send(&group.id, &id, &data).await,
        Some(_) if group.status != GroupStatus::Active => Err(Error::NotAMember),
        Some(path) => {
            let bar = progress_bar(PROGRESS_TEMPLATE, size);
            let result =
                groups.send_file(&group.id, &id, path, |done| bar.set_position(done)).await;
            bar.finish_and_clear();
            result
        }
    };
    if result.is_err() && groups.info(&group.id).await.is_ok_and(|it| it.unsent.contains(&id)) {
        print_stderr(format_args!(
            "the message is saved, and the next group command sends it. To retry without sending \
             it twice, add --message-id={}",
            shell_word(&id)
        ));
    }
    result?;
    let json = json!({ "group_id": group.id, "message_id": id, "status": "accepted" });
    print_result(access.output, &json, format!("{id}: accepted, stored on a majority of replicas"));
    Ok(())
}

async fn download(access: &Access, args: &DownloadArgs) -> Result<(), Failure> {
    let DownloadArgs { group, seq, path } = args;
    if path.symlink_metadata().is_ok() {
        return Err(invalid(anyhow!("cannot write {}: the file already exists", path.display())));
    }
    let (groups, group) = open_group(access, group).await?;
    let events = stored_events(&groups).await?;
    let event = events.into_iter().find(|event| event.group_id == group.id && event.seq == *seq);
    let Some(EventKind::File { origin, file }) = event.map(|event| event.kind) else {
        return Err(invalid(anyhow!(
            "the group has no file with the number {seq}. `heliograph-group receive` lists the \
             files that this device has not downloaded yet."
        )));
    };
    let bar = progress_bar(PROGRESS_TEMPLATE, file.size);
    let result = groups.download_file(&group.id, &file, path, |done| bar.set_position(done)).await;
    bar.finish_and_clear();
    result?;
    groups.acknowledge_all(&group.id, &[*seq]).await?;
    let (path, name, sender) = (path.display().to_string(), &file.name, &origin.sender);
    let json = json!({ "path": path, "name": name, "size": file.size, "sender": sender });
    print_result(access.output, &json, format!("{path}: {name:?}, sent by {sender:?}"));
    Ok(())
}
