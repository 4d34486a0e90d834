//! Prints the admin API's paginated lists.

use std::io::IsTerminal as _;

use anyhow::Context as _;
use indicatif::ProgressBar;
use serde::Serialize;

use super::{AdminArgs, ClusterClient};
use crate::{
    cli::console::{OutputFormat, format_json, outln, print_page, progress_bar},
    exit::ExitError,
};

/// The items of one page, and the cursor of the next page if there is one.
type Page<T> = (Vec<T>, Option<String>);

/// The text format of a list.
pub(crate) struct Listing<T> {
    /// The first line of the table. An empty header is not printed.
    pub(crate) header: String,
    pub(crate) format_row: fn(&T) -> String,
    /// The line that replaces the table if the list is empty, unless it is empty itself.
    pub(crate) if_empty: &'static str,
}

impl<T: Serialize> Listing<T> {
    /// Prints each page as soon as it arrives, because a list may have millions of items. The JSON
    /// format has one item per line.
    pub(crate) async fn print(
        self,
        admin: &AdminArgs,
        mut fetch: impl AsyncFnMut(&ClusterClient, Option<&str>) -> Result<Page<T>, ExitError>,
    ) -> Result<(), ExitError> {
        let client = ClusterClient::from_args(admin)?;
        let (mut header, format_item): (_, fn(&T) -> String) = match admin.output {
            OutputFormat::Text => (Some(self.header), self.format_row),
            OutputFormat::Json => (None, |item| format_json(item)),
        };
        // On a terminal, the rows themselves show the progress.
        let progress = match std::io::stdout().is_terminal() {
            true => ProgressBar::hidden(),
            false => progress_bar("{spinner} {human_pos} listed", 0),
        };
        let mut cursor = None;
        loop {
            let (items, next) = fetch(&client, cursor.as_deref()).await?;
            let header = header.take_if(|_| !items.is_empty());
            let header = header.filter(|header| !header.is_empty());
            let lines = header.into_iter().chain(items.iter().map(format_item));
            let is_open =
                progress.suspend(|| print_page(lines)).context("cannot write the list")?;
            progress.inc(items.len() as u64);
            cursor = next;
            if cursor.is_none() || !is_open {
                break;
            }
        }
        progress.finish_and_clear();
        if header.is_some() && !self.if_empty.is_empty() {
            outln!("{}", self.if_empty);
        }
        Ok(())
    }
}
