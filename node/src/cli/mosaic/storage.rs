//! `heliograph mosaic usage`, which reports how much Mosaic data is stored, and
//! `heliograph mosaic prune`, which removes such data.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use heliograph_client::{AdminClient, ClientError, MosaicSelector};
use heliograph_mosaic_wire::api::{MosaicUsage, MosaicUsagePage};
use indicatif::HumanBytes;
use serde::Serialize;

use super::{admin::hide_command, args::SelectorArgs};
use crate::{
    cli::{
        cluster::{AdminArgs, ClusterClient},
        console::{OutputFormat, outln, plural, print_json},
        prune_plan,
        table::Table,
    },
    clock,
    exit::ExitError,
};

/// Maximum number of rows in the summary that `mosaic prune` prints, so that it fits on one screen.
/// The printed total also counts the omitted rows.
const MAX_PRUNE_ROWS: usize = 20;

/// The pages of a storage report, combined. It is also the JSON output.
#[derive(Serialize)]
struct Report {
    /// The total for each user and type of data, largest first.
    usage: Vec<MosaicUsage>,
    /// The number of smaller rows that `usage` leaves out. `items` and `bytes` include them.
    omitted: usize,
    items: u64,
    bytes: u64,
    /// The hashes of the related blobs that pruning leaves in place.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    remaining: BTreeSet<String>,
}

/// Prints the storage used by the selected Mosaic data.
pub(super) async fn usage(
    admin: &AdminArgs,
    selector: &SelectorArgs,
    top: usize,
) -> Result<(), ExitError> {
    let selector = MosaicSelector::from(selector);
    let usage = collect(admin, top, async |api, cursor| api.mosaic_usage(&selector, cursor).await);
    print_usage(admin.output, usage.await?, "Total");
    Ok(())
}

/// Removes the selected Mosaic data, and prints a summary of the removed items. Without the id of
/// the plan, it only prints what it would remove.
pub(super) async fn prune(
    admin: &AdminArgs,
    filters: &SelectorArgs,
    dry_run: bool,
    confirmed: Option<&str>,
) -> Result<(), ExitError> {
    let plan = (filters, clock::since_epoch());
    if confirmed.is_some() {
        prune_plan::check(plan, confirmed, "")?;
    }
    let (selector, is_preview) = (MosaicSelector::from(filters), confirmed.is_none());
    let usage = collect(admin, MAX_PRUNE_ROWS, async |api, cursor| {
        api.prune_mosaic(&selector, is_preview, cursor).await
    });
    let usage = usage.await?;
    let needs_plan = is_preview && !dry_run && usage.items > 0;
    let warning = format!("this permanently removes {}", plural(usage.items, "item"));
    print_usage(
        admin.output,
        usage,
        if dry_run || needs_plan { "Would remove" } else { "Removed" },
    );
    match needs_plan {
        true => prune_plan::check(plan, None, warning),
        false => Ok(()),
    }
}

impl From<&SelectorArgs> for MosaicSelector {
    fn from(args: &SelectorArgs) -> Self {
        // An older node ignores the date, and must not select everything then.
        let age = |since| clock::since_epoch().saturating_sub(Duration::from_secs(since));
        let ages = args.first_seen_since.map(age).into_iter().chain(args.first_seen_within);
        Self {
            key: args.key.clone(),
            kind: args.kind.clone(),
            older_than: args.older_than,
            network: args.network.clone(),
            first_seen_within: ages.min(),
            first_seen_since: args.first_seen_since,
        }
    }
}

/// Fetches all pages of a Mosaic storage report. Keeps the `top` largest rows, or all if it is 0.
async fn collect(
    admin: &AdminArgs,
    top: usize,
    fetch: impl AsyncFn(&AdminClient, Option<&str>) -> Result<MosaicUsagePage, ClientError>,
) -> Result<Report, ExitError> {
    let (client, mut remaining) = (ClusterClient::from_args(admin)?, BTreeSet::new());
    let (mut totals, mut cursor) = (BTreeMap::<_, (u64, u64)>::new(), None::<String>);
    loop {
        let page = client.call(async |api| fetch(api, cursor.as_deref()).await).await?;
        for MosaicUsage { key, kind, items, bytes } in page.usage {
            let total = totals.entry((key, kind)).or_default();
            *total = (total.0 + items, total.1 + bytes);
        }
        remaining.extend(page.remaining);
        cursor = page.next;
        if cursor.is_none() {
            break;
        }
    }
    let rows = totals.into_iter();
    let mut rows: Vec<_> =
        rows.map(|((key, kind), (items, bytes))| MosaicUsage { key, kind, items, bytes }).collect();
    rows.sort_by_key(|row| Reverse(row.bytes));
    let items: u64 = rows.iter().map(|row| row.items).sum();
    let bytes: u64 = rows.iter().map(|row| row.bytes).sum();
    let omitted = if top == 0 { 0 } else { rows.len().saturating_sub(top) };
    rows.truncate(rows.len() - omitted);
    Ok(Report { usage: rows, omitted, items, bytes, remaining })
}

fn print_usage(output: OutputFormat, report: Report, label: &str) {
    if output == OutputFormat::Json {
        return print_json(&report);
    }
    let Report { usage: rows, omitted, items, bytes, remaining } = report;
    if !rows.is_empty() {
        let row = |MosaicUsage { key, kind, items, bytes }| {
            [key, kind, items.to_string(), HumanBytes(bytes).to_string()]
        };
        let mut table = Table::new(["KEY", "KIND", "ITEMS", "SIZE"]).align_right(["ITEMS", "SIZE"]);
        outln!("{}", table.format(rows.into_iter().map(row)));
    }
    if omitted > 0 {
        outln!("({} not shown)", plural(omitted, "smaller row"));
    }
    outln!("{label}: {}, {}", plural(items, "item"), HumanBytes(bytes));
    if !remaining.is_empty() {
        outln!(
            "The filters do not select every upload of these related files. To remove one, run:"
        );
    }
    for hash in &remaining {
        outln!("{}", hide_command(hash, "pruned", true));
    }
}
