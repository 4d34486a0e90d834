//! `heliograph devices usage`: finds the largest users of disk space.

use std::cmp::Reverse;

use heliograph_client::{AdminClient, AdminDeviceInfo, NetworkList};
use indicatif::HumanBytes;
use serde::Serialize;

use super::args::DeviceListArgs;
use crate::{
    cli::{
        cluster::ClusterClient,
        console::{OutputFormat, outln, print_json, progress_bar},
        table::Table,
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
    let table = |last| Table::new(["NETWORK", "DISK SPACE", last]).align_right(["DISK SPACE"]);
    if !networks.is_empty() {
        let rows = networks
            .into_iter()
            .map(|it| [it.network, HumanBytes(it.disk_bytes).to_string(), it.devices.to_string()]);
        outln!("\n{}", table("DEVICES").format(rows));
    }
    let row = |device: AdminDeviceInfo| {
        let name = device.device.map_or(device.pseudonym, |id| format!("{id:?}"));
        let network = device.network.unwrap_or_else(|| "–".to_owned());
        [network, HumanBytes(device.disk_bytes).to_string(), name]
    };
    let devices = largest_devices(&client, args.show_ids).await?;
    outln!("\n{}", table("DEVICE").format(devices.into_iter().map(row)));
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
