//! `heliograph mosaic usage` and `heliograph mosaic prune`.

use std::{cmp::Reverse, collections::BTreeMap};

use heliograph_client::{MosaicSelector, MosaicUsage, MosaicUsagePage};
use indicatif::HumanBytes;
use serde_json::json;

use super::args::SelectorArgs;
use crate::{
    cluster::{AdminArgs, Target},
    console::{Output, say},
    exit::Failure,
};

/// Rows that `prune` prints. They fit on one screen, and the total covers the rest.
const PRUNE_ROWS: usize = 20;

/// Prints the selected data.
pub(super) async fn usage(
    admin: &AdminArgs,
    selector: &SelectorArgs,
    top: usize,
) -> Result<(), Failure> {
    let (target, selector) = (Target::find(admin)?, selector.into());
    let usage = collect(async |cursor| target.mosaic_usage(&selector, cursor).await).await?;
    print(admin.output, usage, top, "Total");
    Ok(())
}

/// Removes the selected data, and prints it.
pub(super) async fn prune(
    admin: &AdminArgs,
    selector: &SelectorArgs,
    dry_run: bool,
) -> Result<(), Failure> {
    let (target, selector) = (Target::find(admin)?, selector.into());
    let usage =
        collect(async |cursor| target.prune_mosaic(&selector, dry_run, cursor).await).await?;
    print(admin.output, usage, PRUNE_ROWS, if dry_run { "Would remove" } else { "Removed" });
    Ok(())
}

impl From<&SelectorArgs> for MosaicSelector {
    fn from(SelectorArgs { key, kind, older_than }: &SelectorArgs) -> Self {
        Self { key: key.clone(), kind: kind.clone(), older_than: *older_than }
    }
}

/// Fetches all pages, and returns their totals by key and kind, largest first.
async fn collect(
    fetch: impl AsyncFn(Option<&str>) -> Result<MosaicUsagePage, Failure>,
) -> Result<Vec<MosaicUsage>, Failure> {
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

fn print(output: Output, mut rows: Vec<MosaicUsage>, top: usize, label: &str) {
    let items: u64 = rows.iter().map(|row| row.items).sum();
    let bytes: u64 = rows.iter().map(|row| row.bytes).sum();
    let omitted = if top == 0 { 0 } else { rows.len().saturating_sub(top) };
    rows.truncate(rows.len() - omitted);
    if output == Output::Json {
        say!("{}", json!({ "usage": rows, "omitted": omitted, "items": items, "bytes": bytes }));
        return;
    }
    if !rows.is_empty() {
        say!("{:<58}  {:<16}  {:>8}  {:>11}", "KEY", "KIND", "ITEMS", "SIZE");
    }
    for MosaicUsage { key, kind, items, bytes } in rows {
        say!("{key:<58}  {kind:<16}  {items:>8}  {:>11}", HumanBytes(bytes).to_string());
    }
    if omitted > 0 {
        say!("({omitted} smaller rows are not shown)");
    }
    say!("{label}: {items} {}, {}", if items == 1 { "item" } else { "items" }, HumanBytes(bytes));
}
