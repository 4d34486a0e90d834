//! Prints the admin API's paginated lists.

use std::io::IsTerminal as _;

use anyhow::Context as _;
use indicatif::ProgressBar;
use serde::Serialize;

use super::{AdminArgs, ClusterClient};
use crate::{
    cli::{
        console::{OutputFormat, format_json, outln, print_page, progress_bar},
        table::Table,
    },
    exit::ExitError,
};

/// The number of rows that a table collects before it chooses the widths of its columns. A page may
/// have only a few rows, so a short list would otherwise not line up.
const ROWS_PER_LAYOUT: usize = 1000;

/// The items of one page, and the cursor of the next page if there is one.
type Page<T> = (Vec<T>, Option<String>);

/// The text format of a list.
pub(crate) struct Listing<T> {
    pub(crate) table: Table,
    pub(crate) format_row: fn(&T) -> Vec<String>,
    /// The line that replaces the table if the list is empty, unless it is empty itself.
    pub(crate) if_empty: &'static str,
}

impl<T: Serialize> Listing<T> {
    /// Prints the items while further pages arrive, because a list may have millions of items. The
    /// JSON format has one item per line.
    pub(crate) async fn print(
        mut self,
        admin: &AdminArgs,
        mut fetch: impl AsyncFnMut(&ClusterClient, Option<&str>) -> Result<Page<T>, ExitError>,
    ) -> Result<(), ExitError> {
        let client = ClusterClient::from_args(admin)?;
        // On a terminal, the rows themselves show the progress.
        let progress = match std::io::stdout().is_terminal() {
            true => ProgressBar::hidden(),
            false => progress_bar("{spinner} {human_pos} listed", 0),
        };
        let (mut items, mut cursor, mut is_empty) = (Vec::new(), None, true);
        loop {
            let next = fetch(&client, cursor.as_deref()).await.map(|(page, next)| {
                progress.inc(page.len() as u64);
                is_empty &= page.is_empty();
                items.extend(page);
                next
            });
            let is_collecting = admin.output == OutputFormat::Text
                && items.len() < ROWS_PER_LAYOUT
                && matches!(next, Ok(Some(_)));
            let is_open = is_collecting
                || progress.suspend(|| self.write(admin.output, &std::mem::take(&mut items)))?;
            cursor = next?;
            if cursor.is_none() || !is_open {
                break;
            }
        }
        progress.finish_and_clear();
        if is_empty && admin.output == OutputFormat::Text && !self.if_empty.is_empty() {
            outln!("{}", self.if_empty);
        }
        Ok(())
    }

    /// Returns `false` if the reader has closed the pipe.
    fn write(&mut self, output: OutputFormat, items: &[T]) -> anyhow::Result<bool> {
        let lines = match output {
            OutputFormat::Text if items.is_empty() => Vec::new(),
            OutputFormat::Text => vec![self.table.format(items.iter().map(self.format_row))],
            OutputFormat::Json => items.iter().map(format_json).collect(),
        };
        print_page(lines.into_iter()).context("cannot write the list")
    }
}
