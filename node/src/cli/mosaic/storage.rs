//! `heliograph mosaic usage`, which reports how much Mosaic data is stored, and
//! `heliograph mosaic prune`, which removes such data.

use std::{cmp::Reverse, collections::BTreeMap};

use heliograph_client::MosaicSelector;
use heliograph_mosaic_wire::api::{MosaicUsage, MosaicUsagePage};
use indicatif::HumanBytes;
use serde::Serialize;

use super::args::SelectorArgs;
use crate::{
    cli::{
        cluster::{AdminArgs, ClusterClient},
        console::{OutputFormat, outln, plural, print_json},
    },
    exit::ExitError,
};

/// Maximum number of rows in the summary that `mosaic prune` prints, so that it fits on one screen.
/// The printed total also counts the omitted rows.
const MAX_PRUNE_ROWS: usize = 20;

/// Prints the storage used by the selected Mosaic data.
pub(super) async fn usage(
    admin: &AdminArgs,
    selector: &SelectorArgs,
    top: usize,
) -> Result<(), ExitError> {
    let (client, selector) = (ClusterClient::from_args(admin)?, selector.into());
    let usage = collect_usage(async |cursor| client.mosaic_usage(&selector, cursor).await).await?;
    print_usage(admin.output, usage, top, "Total");
    Ok(())
}

/// Removes the selected Mosaic data, and prints a summary of the removed items.
pub(super) async fn prune(
    admin: &AdminArgs,
    selector: &SelectorArgs,
    dry_run: bool,
) -> Result<(), ExitError> {
    let (client, selector) = (ClusterClient::from_args(admin)?, selector.into());
    let usage =
        collect_usage(async |cursor| client.prune_mosaic(&selector, dry_run, cursor).await).await?;
    print_usage(
        admin.output,
        usage,
        MAX_PRUNE_ROWS,
        if dry_run { "Would remove" } else { "Removed" },
    );
    Ok(())
}

impl From<&SelectorArgs> for MosaicSelector {
    fn from(args: &SelectorArgs) -> Self {
        Self {
            key: args.key.clone(),
            kind: args.kind.clone(),
            older_than: args.older_than,
            network: args.network.clone(),
            first_seen_within: args.first_seen_within,
        }
    }
}

/// Fetches all pages of a Mosaic storage report. Returns the total for each user and type of data,
/// largest first.
async fn collect_usage(
    fetch: impl AsyncFn(Option<&str>) -> Result<MosaicUsagePage, ExitError>,
) -> Result<Vec<MosaicUsage>, ExitError> {
    let (mut totals, mut cursor) = (BTreeMap::<_, (u64, u64)>::new(), None);
    loop {
        let page = fetch(cursor.as_deref()).await?;
        for MosaicUsage { key, kind, items, bytes } in page.usage {
            let total = totals.entry((key, kind)).or_default();
            *total = (total.0 + items, total.1 + bytes);
        }
        cursor = page.next;
        if cursor.is_none() {
            break;
        }
    }
    let rows = totals.into_iter();
    let mut rows: Vec<_> =
        rows.map(|((key, kind), (items, bytes))| MosaicUsage { key, kind, items, bytes }).collect();
    rows.sort_by_key(|row| Reverse(row.bytes));
    Ok(rows)
}

fn print_usage(output: OutputFormat, mut rows: Vec<MosaicUsage>, top: usize, label: &str) {
    #[derive(Serialize)]
    struct Output {
        usage: Vec<MosaicUsage>,
        omitted: usize,
        items: u64,
        bytes: u64,
    }
    let items: u64 = rows.iter().map(|row| row.items).sum();
    let bytes: u64 = rows.iter().map(|row| row.bytes).sum();
    let omitted = if top == 0 { 0 } else { rows.len().saturating_sub(top) };
    rows.truncate(rows.len() - omitted);
    if output == OutputFormat::Json {
        return print_json(&Output { usage: rows, omitted, items, bytes });
    }
    if !rows.is_empty() {
        outln!("{:<58}  {:<16}  {:>8}  {:>11}", "KEY", "KIND", "ITEMS", "SIZE");
    }
    for MosaicUsage { key, kind, items, bytes } in rows {
        outln!("{key:<58}  {kind:<16}  {items:>8}  {:>11}", HumanBytes(bytes).to_string());
    }
    if omitted > 0 {
        outln!("({} not shown)", plural(omitted, "smaller row"));
    }
    outln!("{label}: {}, {}", plural(items, "item"), HumanBytes(bytes));
}
