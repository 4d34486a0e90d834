//! What is somebody's own: they take it back, or elsewhere.

use std::{
    io::{BufRead as _, BufReader, Seek as _},
    path::Path,
    time::Duration,
};

use anyhow::{Context as _, anyhow};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use heliograph_mosaic_client::MosaicConnection;
use heliograph_mosaic_wire::{Kind, Record, Reference, ResultCode, SecretKey};
use serde::Deserialize;

use super::{
    REQUEST_TIMEOUT, args::ServerArgs, connect::connect, connect_for_reading, new_draft,
    rejection_error, submit,
};
use crate::{
    cli::console::{OutputFormat, outln, print_done, print_stderr, progress_bar},
    exit::{ExitError, ExitReason, OrExit as _},
};

/// How long a server may take to remove all that somebody published.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(600);
/// What we wait where a server has enough for now.
const RATE_LIMIT_BACKOFF: Duration = Duration::from_secs(1);

/// Takes back what the key's owner published: these, or everything.
pub(super) async fn remove(
    server: &ServerArgs,
    key: &SecretKey,
    records: &[Reference],
) -> Result<(), ExitError> {
    let connection = connect(server, Some(key)).await?;
    // Another server cannot use it.
    let mut payload = connection.server_key().0.to_vec();
    payload.extend(records.iter().flat_map(|record| record.0));
    let request = new_draft(key, Kind::WITHDRAWAL, &[], &payload);
    let request = request
        .sign(key)
        .context("these are too many at once")
        .or_exit(ExitReason::Configuration)?;
    let outcome = submit(&connection, &request, REMOVE_TIMEOUT).await?;
    connection.close().await;
    match outcome {
        ResultCode::ACCEPTED => {
            print_done(server.output, "removed, for good");
            Ok(())
        }
        outcome => rejection_error(outcome),
    }
}

/// A line of `heliograph mosaic read --output json`.
#[derive(Deserialize)]
struct ExportLine {
    record: String,
}

/// Publishes records again that were read before.
pub(super) async fn import(server: &ServerArgs, file: &Path) -> Result<(), ExitError> {
    let context = || format!("{}", file.display());
    let bar = progress_bar("{pos} records {spinner}", 0);
    let connection = connect_for_reading(server).await?;
    let (mut accepted, mut rejected) = (0_u64, 0_u64);
    let mut input =
        std::fs::File::open(file).with_context(context).or_exit(ExitReason::Configuration)?;
    // Other keys sign for nobody before a schedule says so.
    for is_schedule in [true, false] {
        let rewound = input.rewind().context("it is read twice: name a file, and no pipe");
        rewound.or_exit(ExitReason::Configuration)?;
        for (number, line) in (1_u64..).zip(BufReader::new(&input).lines()) {
            let line = line.with_context(context).or_exit(ExitReason::Configuration)?;
            if line.trim().is_empty() {
                continue;
            }
            let record =
                parse_line(&line).with_context(|| format!("{}, line {number}", file.display()));
            let record = record.or_exit(ExitReason::Configuration)?;
            if (record.kind() == Kind::KEY_SCHEDULE) != is_schedule {
                continue;
            }
            match submit_with_backoff(&connection, &record).await? {
                ResultCode::ACCEPTED | ResultCode::DUPLICATE => accepted += 1,
                outcome => {
                    rejected += 1;
                    let reason = super::describe_outcome(outcome);
                    bar.suspend(|| {
                        print_stderr(format_args!("line {number} is not taken: {reason}"))
                    });
                }
            }
            bar.inc(1);
        }
    }
    bar.finish_and_clear();
    connection.close().await;
    match server.output {
        OutputFormat::Text => outln!("{accepted} records are there"),
        OutputFormat::Json => {
            outln!("{}", serde_json::json!({ "taken": accepted, "refused": rejected }))
        }
    }
    match rejected {
        0 => Ok(()),
        count => Err(ExitError::new(ExitReason::Remote, anyhow!("{count} records were not taken"))),
    }
}

fn parse_line(line: &str) -> anyhow::Result<Record> {
    let ExportLine { record } = serde_json::from_str(line)
        .context("it is no line of `heliograph mosaic read --output json`")?;
    let bytes = STANDARD.decode(record).context("its record is no Base64")?;
    Ok(Record::verify(Bytes::from(bytes))?)
}

/// Submits a record, as fast as the server takes them.
async fn submit_with_backoff(
    connection: &MosaicConnection,
    record: &Record,
) -> Result<ResultCode, ExitError> {
    loop {
        match submit(connection, record, REQUEST_TIMEOUT).await? {
            ResultCode::TOO_FAST => tokio::time::sleep(RATE_LIMIT_BACKOFF).await,
            outcome => return Ok(outcome),
        }
    }
}
