//! `heliograph devices usage` and `ban-network`: find and remove the largest users of disk space.

use std::cmp::Reverse;

use heliograph_client::{
    AdminClient, AdminDeviceInfo, KeptGroup, NetworkBanOutcome, NetworkBanRequest, NetworkList,
};
use indicatif::HumanBytes;
use serde::Serialize;

use super::args::{BanNetworkArgs, DeviceListArgs};
use crate::{
    cli::{
        cluster::ClusterClient,
        console::{OutputFormat, outln, plural, print_json, progress_bar},
    },
    exit::ExitError,
};

/// Number of devices to list. They fit on one screen.
const MAX_LISTED_DEVICES: usize = 20;

/// The JSON output of `devices usage`.
#[derive(Serialize)]
struct UsageOutput {
    #[serde(flatten)]
    list: NetworkList,
    devices: Vec<AdminDeviceInfo>,
}

pub(super) async fn show(args: &DeviceListArgs) -> Result<(), ExitError> {
    let client = ClusterClient::from_args(&args.admin)?;
    let list = client.call(AdminClient::networks).await?;
    if args.admin.output == OutputFormat::Json {
        print_json(&UsageOutput { list, devices: largest_devices(&client, args.show_ids).await? });
        return Ok(());
    }
    let NetworkList { allowance_bytes, networks } = list;
    match allowance_bytes {
        Some(bytes) => outln!("Each network may use {} (network-disk-share).", HumanBytes(bytes)),
        None => outln!("Networks have no storage limit (network-disk-share)."),
    }
    if !networks.is_empty() {
        outln!("\n{:<16}  {:>11}  DEVICES", "NETWORK", "DISK SPACE");
    }
    for network in networks {
        let size = HumanBytes(network.disk_bytes).to_string();
        outln!("{:<16}  {size:>11}  {}", network.network, network.devices);
    }
    outln!("\n{:<16}  {:>11}  DEVICE", "NETWORK", "DISK SPACE");
    for device in largest_devices(&client, args.show_ids).await? {
        let size = HumanBytes(device.disk_bytes).to_string();
        let name = device.device.map_or(device.pseudonym, |id| format!("{id:?}"));
        outln!("{:<16}  {size:>11}  {name}", device.network.as_deref().unwrap_or("–"));
    }
    Ok(())
}

async fn largest_devices(
    client: &ClusterClient,
    show_ids: bool,
) -> Result<Vec<AdminDeviceInfo>, ExitError> {
    let (mut largest, mut cursor) = (Vec::new(), None);
    let progress = progress_bar("{spinner} {human_pos} devices examined", 0);
    loop {
        let page = client.devices(show_ids, cursor.as_deref()).await?;
        progress.inc(page.devices.len() as u64);
        largest.extend(page.devices);
        largest.sort_by_key(|device| Reverse(device.disk_bytes));
        largest.truncate(MAX_LISTED_DEVICES);
        cursor = page.next;
        if cursor.is_none() {
            progress.finish_and_clear();
            return Ok(largest);
        }
    }
}

pub(super) async fn ban_network(args: &BanNetworkArgs) -> Result<(), ExitError> {
    let client = ClusterClient::from_args(&args.admin)?;
    let registered_within = args.registered_within.as_secs();
    let mut request =
        NetworkBanRequest { network: args.network.clone(), registered_within, after: None };
    let mut total = NetworkBanOutcome::default();
    let progress = progress_bar("{spinner} {human_pos} devices banned in {elapsed}", 0);
    loop {
        let step = client.call_until_available(async |api| api.ban_network(&request).await).await?;
        progress.inc(step.devices);
        total.devices += step.devices;
        total.messages += step.messages;
        total.files += step.files;
        total.groups.extend(step.groups);
        request.after = step.next;
        if request.after.is_none() {
            break;
        }
    }
    progress.finish_and_clear();
    total.groups.sort_by_key(|group| Reverse(group.disk_bytes));
    if args.admin.output == OutputFormat::Json {
        print_json(&total);
        return Ok(());
    }
    outln!(
        "done: banned {}, and dropped {} and {}{}",
        plural(total.devices, "device"),
        plural(total.messages, "message"),
        plural(total.files, "file"),
        format_kept(&total.groups)
    );
    let mut frontends = vec!["mosaic", "mesh"];
    frontends.retain(|name| !crate::features::is_omitted(name));
    if !frontends.is_empty() {
        outln!("If Mosaic or Meshtastic is enabled, remove the network's other data with:");
    }
    let within = humantime::format_duration(args.registered_within).to_string();
    let (network, within) = (&args.network, within.replace(' ', ""));
    for frontend in frontends {
        outln!("  heliograph {frontend} prune --network {network} --first-seen-within {within}");
    }
    Ok(())
}

/// Describes the groups in which much data of banned or deleted devices stays. Each line starts with
/// a line break.
pub(super) fn format_kept(groups: &[KeptGroup]) -> String {
    /// An honest member's records and commits in one group rarely take this much.
    const NOTABLE_BYTES: u64 = 1 << 20;
    /// Number of groups that fit on a screen with the other output.
    const MAX_ROWS: usize = 10;
    let total: u64 = groups.iter().map(|group| group.disk_bytes).sum();
    if total < NOTABLE_BYTES {
        return String::new();
    }
    let row = |group: &KeptGroup| {
        format!("\n{:>10}  {}", HumanBytes(group.disk_bytes).to_string(), group.id)
    };
    format!(
        "\n{} of records and commits stay in {} that other devices use. The largest are:{}\n\
         Delete abusive groups with `heliograph devices delete-group`. `--output json` lists all.",
        HumanBytes(total),
        plural(groups.len() as u64, "group"),
        groups.iter().take(MAX_ROWS).map(row).collect::<String>(),
    )
}
