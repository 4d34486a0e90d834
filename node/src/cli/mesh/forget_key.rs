//! `heliograph mesh forget-key`: forgets or replaces the key that is pinned for a radio.

use super::args::ForgetKeyArgs;
use crate::{
    cli::{
        console::{OutputFormat, format_age, outln, print_json},
        table::Table,
    },
    exit::ExitError,
};

pub(super) async fn run(args: &ForgetKeyArgs) -> Result<(), ExitError> {
    let (node, key) = (&args.node, args.replace_with.as_deref());
    let result = args.admin.call_once(async |api| api.forget_radio_key(node, key).await).await?;
    if args.admin.output == OutputFormat::Json {
        print_json(&result);
        return Ok(());
    }
    match (&args.replace_with, &result.forgotten_key) {
        (Some(key), _) => outln!("done: pinned the key {key} for {}", result.node_id),
        (None, Some(key)) => outln!("done: forgot the key {key} of {}", result.node_id),
        (None, None) => outln!("done: {} has no pinned key", result.node_id),
    }
    if args.replace_with.is_some() {
        return Ok(());
    }
    outln!("The next announced key will be pinned, which can take 3 hours.");
    outln!("To pin a key now, check it with the radio's owner and pass it to --replace-with.");
    if !result.announced_keys.is_empty() {
        let keys = result.announced_keys.into_iter();
        let rows = keys.map(|key| [key.public_key, format_age(key.last_heard) + " ago"]);
        outln!("\n{}", Table::new(["ANNOUNCED KEY", "LAST HEARD"]).format(rows));
    }
    Ok(())
}
