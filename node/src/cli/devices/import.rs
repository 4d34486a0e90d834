//! `heliograph devices import`: imports device ids and public keys that were exported from another
//! server.

use serde::{Deserialize, Serialize};

use super::args::ImportArgs;
use crate::{
    cli::{
        cluster::ClusterClient,
        console::{OutputFormat, outln, print_json, progress_bar},
    },
    exit::{ExitError, ExitReason, OrExit as _, exit_error},
    fs_util,
};

/// Maximum number of devices per request. Together with `MAX_BATCH_BYTES`, this keeps a request
/// under the admin API's body limit.
const MAX_BATCH_DEVICES: usize = 200;
const MAX_BATCH_BYTES: usize = 8 * 1024;
/// The estimated number of bytes that JSON syntax and escaping add for each device in an import
/// request.
const ENTRY_OVERHEAD_BYTES: usize = 64;

/// The id and public key of one device, parsed from the file given to `devices import`.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ImportEntry {
    line: u64,
    device: String,
    public_key: String,
}

/// A line of the import file that could not be parsed or that the cluster rejected.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
struct RejectedLine {
    line: u64,
    device: String,
    code: String,
    detail: String,
}

impl RejectedLine {
    fn unreadable(line: u64, detail: impl Into<String>) -> Self {
        Self { line, device: String::new(), code: "unreadable".to_owned(), detail: detail.into() }
    }
}

/// The result of importing a whole file. Its JSON has the same field names as the admin API.
#[derive(Serialize)]
struct ImportReport {
    imported: u64,
    #[serde(rename = "known")]
    existing: u64,
    #[serde(rename = "refused")]
    rejected: Vec<RejectedLine>,
}

/// Runs `heliograph devices import`. The command is safe to repeat, because it does not change
/// devices that are already registered.
pub(super) async fn run(args: &ImportArgs) -> Result<(), ExitError> {
    let text = fs_util::read_text(&args.file).or_exit(ExitReason::Configuration)?;
    let (devices, rejected) = parse(&text);
    let client = ClusterClient::from_args(&args.admin)?;
    let bar = progress_bar("{bar:40} {pos}/{len} devices {eta}", devices.len() as u64);
    let mut report = ImportReport { imported: 0, existing: 0, rejected };
    for batch in split_batches(&devices) {
        let pair = |entry: &ImportEntry| (entry.device.clone(), entry.public_key.clone());
        let pairs: Vec<_> = batch.iter().map(pair).collect();
        let response =
            client.call_until_available(async |api| api.import_devices(&pairs).await).await?;
        report.imported += response.imported;
        report.existing += response.existing;
        report.rejected.extend(response.rejected.into_iter().filter_map(|item| {
            let ImportEntry { line, device, .. } = batch.get(item.index)?.clone();
            Some(RejectedLine { line, device, code: item.code, detail: item.detail })
        }));
        bar.inc(batch.len() as u64);
    }
    bar.finish_and_clear();
    report.rejected.sort_by_key(|item| item.line);
    print_report(args.admin.output, &report);
    match report.rejected.len() {
        0 => Ok(()),
        count => Err(exit_error!(Remote, "rejected {count} of the devices: see the lines above")),
    }
}

fn print_report(output: OutputFormat, report: &ImportReport) {
    if output == OutputFormat::Json {
        return print_json(report);
    }
    let ImportReport { imported, existing, rejected } = report;
    for RejectedLine { line, device, detail, .. } in rejected {
        match device.is_empty() {
            true => outln!("line {line}: {detail}"),
            false => outln!("line {line}, {device:?}: {detail}"),
        }
    }
    outln!("{imported} imported, {existing} already present, {} rejected", rejected.len());
}

/// Splits the devices to import into batches that each fit in one admin API request.
fn split_batches(devices: &[ImportEntry]) -> Vec<&[ImportEntry]> {
    let (mut batches, mut rest) = (Vec::new(), devices);
    while !rest.is_empty() {
        let mut bytes = 0;
        let fits = rest.iter().take(MAX_BATCH_DEVICES).take_while(|entry| {
            bytes += entry.device.len() + entry.public_key.len() + ENTRY_OVERHEAD_BYTES;
            bytes <= MAX_BATCH_BYTES
        });
        // Put at least one device in every batch. If the data of a single device exceeds the size
        // limit of a batch, that device is sent alone, and the server rejects it.
        let (batch, tail) = rest.split_at(fits.count().max(1));
        batches.push(batch);
        rest = tail;
    }
    batches
}

/// Parses a file of devices to import, in CSV or JSON Lines format. Returns the valid devices and
/// the invalid lines.
fn parse(text: &str) -> (Vec<ImportEntry>, Vec<RejectedLine>) {
    // Spreadsheet exports often start with a byte order mark.
    let text = text.trim_start_matches('\u{feff}');
    // With CRLF line endings, the CSV reader's line numbers would be off by one.
    let text = &text.replace("\r\n", "\n");
    match text.trim_start().starts_with('{') {
        true => parse_json(text),
        false => parse_csv(text),
    }
}

#[derive(Deserialize)]
struct JsonLine {
    #[serde(alias = "id", alias = "device")]
    device_id: String,
    #[serde(alias = "key")]
    public_key: String,
}

fn parse_json(text: &str) -> (Vec<ImportEntry>, Vec<RejectedLine>) {
    let (mut devices, mut rejected) = (Vec::new(), Vec::new());
    for (line, text) in (1..).zip(text.lines()).filter(|(_, text)| !text.trim().is_empty()) {
        match serde_json::from_str(text) {
            Ok(JsonLine { device_id: device, public_key }) => {
                devices.push(ImportEntry { line, device, public_key });
            }
            Err(_) => rejected.push(RejectedLine::unreadable(
                line,
                "expected {\"device_id\": \"…\", \"public_key\": \"…\"}",
            )),
        }
    }
    (devices, rejected)
}

fn parse_csv(text: &str) -> (Vec<ImportEntry>, Vec<RejectedLine>) {
    let (mut devices, mut rejected) = (Vec::new(), Vec::new());
    let mut reader = csv::ReaderBuilder::new();
    reader.has_headers(false).flexible(true).trim(csv::Trim::All);
    let mut columns = (0, 1);
    for (number, record) in reader.from_reader(text.as_bytes()).records().enumerate() {
        let record = match record {
            Ok(record) => record,
            Err(error) => {
                let line = error.position().map_or(0, csv::Position::line);
                rejected.push(RejectedLine::unreadable(line, error.to_string()));
                continue;
            }
        };
        if number == 0
            && let Some(header_columns) = parse_header(&record)
        {
            columns = header_columns;
            continue;
        }
        let line = record.position().map_or(0, csv::Position::line);
        match (record.get(columns.0), record.get(columns.1)) {
            (Some(device), Some(public_key)) => devices.push(ImportEntry {
                line,
                device: device.to_owned(),
                public_key: public_key.to_owned(),
            }),
            _ => rejected
                .push(RejectedLine::unreadable(line, "expected a device id and a public key")),
        }
    }
    (devices, rejected)
}

/// Returns the indexes of the id and key columns if `record` is a header row.
fn parse_header(record: &csv::StringRecord) -> Option<(usize, usize)> {
    let find = |names: [&str; 3]| {
        record.iter().position(|column| names.iter().any(|name| column.eq_ignore_ascii_case(name)))
    };
    Some((find(["device_id", "device", "id"])?, find(["public_key", "publickey", "key"])?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_ok(text: &str) -> Vec<(u64, String, String)> {
        let (devices, rejected) = parse(text);
        assert_eq!(rejected, []);
        devices.into_iter().map(|item| (item.line, item.device, item.public_key)).collect()
    }

    fn row(line: u64, device: &str, key: &str) -> (u64, String, String) {
        (line, device.to_owned(), key.to_owned())
    }

    #[test]
    fn parses_csv_and_json_lines_exports() {
        let expected = [row(1, "alice", "aa"), row(2, "bob, jr", "bb")];
        assert_eq!(parse_ok("alice,aa\n\"bob, jr\", bb\n"), expected);
        let entries = parse_ok("\u{feff}Public_Key;x,Name\nalice,aa");
        assert_eq!(
            entries.len(),
            2,
            "a first row with unknown column names should be parsed as data"
        );
        assert_eq!(
            parse_ok("since,public_key,device_id\r\n7,aa,alice\r\n"),
            [row(2, "alice", "aa")]
        );
        let pem = parse_ok("id,key\nalice,\"-----BEGIN\nx\n\"\nbob,bb\n");
        assert_eq!((pem[0].0, &pem[1]), (2, &row(5, "bob", "bb")));
        let lines = "{\"device_id\":\"alice\",\"public_key\":\"aa\",\"more\":1}\n\n{\"id\":\"b\",\"key\":\"bb\"}\n";
        assert_eq!(parse_ok(lines), [row(1, "alice", "aa"), row(3, "b", "bb")]);
        assert_eq!(parse_ok(""), []);
    }

    #[test]
    fn invalid_lines_are_reported_with_line_number() {
        for text in [
            "alice,aa\nbob\ncarol,cc",
            "{\"id\":\"a\",\"key\":\"b\"}\n{\n{\"id\":\"a\",\"key\":\"b\"}",
        ] {
            let (devices, rejected) = parse(text);
            assert_eq!((devices.len(), rejected.len(), rejected[0].line), (2, 1, 2), "{text}");
        }
    }

    #[test]
    fn batches_keep_all_entries_and_isolate_oversized_entry() {
        let entry = |bytes: usize| ImportEntry {
            line: 1,
            device: "x".repeat(bytes),
            public_key: String::new(),
        };
        let small = vec![entry(10); 2 * MAX_BATCH_DEVICES + 1];
        let batch_sizes = |entries: &[ImportEntry]| {
            split_batches(entries).iter().map(|item| item.len()).collect::<Vec<_>>()
        };
        assert_eq!(batch_sizes(&small).iter().sum::<usize>(), small.len());
        assert_eq!(batch_sizes(&[entry(3 * MAX_BATCH_BYTES), entry(1), entry(1)]), [1, 2]);
    }
}
