//! The report that `heliograph verify` prints. It shows whether each file is corrupt, how each
//! corruption affects the node, and how to repair it.

use std::{
    collections::BTreeMap,
    fmt::Write as _,
    path::{Path, PathBuf},
};

use heliograph_cluster::group_name;
use heliograph_storage::{Corruption, Error, GroupId, SnapshotReport};
use indicatif::HumanBytes;
use serde::Serialize;

use crate::{
    cli::{console::plural, table::Table},
    data_dir::DataDirError,
};

/// The advice that `verify` prints for a corrupt state store (the node's sled database). The node
/// rebuilds that store at startup.
const REBUILD_REMEDY: &str = "start the node, which moves state/ aside and rebuilds it from the snapshots and the log; \
     check this disk";
/// The advice that `verify` prints when a replica is too corrupt to vote. The node must discard the
/// replica and copy it again from other nodes.
const RESEED_REMEDY: &str = "start the node, which re-seeds these replicas (copies them again from other nodes) if a \
     majority of each Raft group is intact; check this disk";

/// One place in a node's data directory where `verify` found corruption.
#[derive(Debug, Serialize)]
pub(super) struct Finding {
    /// The path of the corrupt file, relative to the data directory.
    path: PathBuf,
    /// The byte offset of the corruption within the file, if known.
    #[serde(skip_serializing_if = "Option::is_none")]
    offset: Option<u64>,
    /// The names of the Raft groups that the corruption affects. Empty in two cases: no group is
    /// affected, or all groups are.
    groups: Vec<String>,
    /// A description for the operator of what is corrupt in the file.
    #[serde(rename = "what")]
    problem: String,
    /// A description for the operator of how the corrupt data affects the node.
    #[serde(rename = "means")]
    impact: &'static str,
    /// A description of what the operator should do to repair the corruption.
    #[serde(rename = "do")]
    remedy: &'static str,
}

impl Finding {
    fn new(path: impl Into<PathBuf>, groups: &[GroupId], problem: String) -> Self {
        let groups = groups.iter().map(|group| group_name(*group)).collect();
        Self { path: path.into(), offset: None, groups, problem, impact: "", remedy: RESEED_REMEDY }
    }

    pub(super) fn corrupt_identity(error: &DataDirError) -> Self {
        Self {
            impact: "the node and cluster that own this directory cannot be verified",
            remedy: "restore identity.json from a backup, or replace the node",
            ..Self::new("identity.json", &[], error.to_string())
        }
    }

    /// Creates the report entry for a node's state database that is too corrupt to open.
    pub(super) fn corrupt_database(error: &Error) -> Self {
        Self {
            impact: "the node cannot use the state store, but no accepted data is stored only there",
            remedy: REBUILD_REMEDY,
            ..Self::new("state/db", &[], error.to_string())
        }
    }

    /// Creates the report entry for a Raft group that has corrupt rows in the node's state
    /// database.
    pub(super) fn corrupt_rows(group: GroupId, error: &Error) -> Self {
        Self { groups: vec![group_name(group)], ..Self::corrupt_database(error) }
    }

    /// Creates the report entry for a corrupt Raft log file.
    pub(super) fn corrupt_log(corruption: &Corruption, groups: &[GroupId]) -> Self {
        let impact = match groups {
            [] => {
                "no replica is affected, because the node no longer needs the corrupt part of \
                 the log"
            }
            _ => {
                "the replicas of these groups lost Raft log entries that they had acknowledged, \
                 so they cannot vote"
            }
        };
        let remedy = if groups.is_empty() { "check this disk" } else { RESEED_REMEDY };
        let finding = Self::new(&corruption.path, groups, corruption.reason.to_owned());
        Self { offset: Some(corruption.offset), impact, remedy, ..finding }
    }

    /// Creates the report entry for a corrupt Raft snapshot file.
    pub(super) fn corrupt_snapshot(snapshot: &SnapshotReport, error: &Error) -> Self {
        let (offset, problem) = match error {
            Error::Corruption { offset, reason, .. } => (Some(*offset), (*reason).to_owned()),
            error => (None, error.to_string()),
        };
        Self {
            offset,
            impact: "the snapshot cannot be sent to other nodes or used to rebuild this node's state",
            remedy: "start the node, which writes a new snapshot if its state is intact and \
                 otherwise re-seeds from its peers; check this disk",
            ..Self::new(&snapshot.path, &[snapshot.group], problem)
        }
    }

    /// Creates the report entry for missing Raft log entries between the last applied entry and the
    /// first entry that the log still holds.
    pub(super) fn log_gap(group: GroupId, purged: u64, applied: u64) -> Self {
        let problem = format!(
            "the Raft log starts after entry {purged}, but the applied state and the snapshot \
             only include entries up to {applied}"
        );
        Self {
            impact: "the log entries between the applied state and the start of the log are lost, \
                 so this replica cannot vote",
            ..Self::new("snapshots", &[group], problem)
        }
    }

    /// Creates the report entry for a Raft log that ends before the last entry that was applied to
    /// the state.
    pub(super) fn truncated_log(group: GroupId, last: u64, applied: u64) -> Self {
        let problem = format!(
            "the log ends at entry {last}, but the state was applied up to entry {applied}"
        );
        Self {
            impact: "the end of the log is lost, so this replica cannot vote",
            ..Self::new("log", &[group], problem)
        }
    }

    /// Creates the report entry for a Raft group whose old log entries were deleted, although no
    /// intact snapshot contains them.
    pub(super) fn missing_snapshot(group: GroupId, purged: u64) -> Self {
        let problem = format!(
            "the Raft log entries up to {purged} were deleted, but no intact snapshot \
                 contains entry {purged}"
        );
        Self {
            impact: "the state store holds this node's only copy of the data",
            remedy: "start the node, which writes a new snapshot from its state",
            ..Self::new("snapshots", &[group], problem)
        }
    }
}

/// The result of checking a node's data directory for corruption.
#[derive(Debug)]
pub(super) struct Report {
    dir: PathBuf,
    files: BTreeMap<PathBuf, u64>,
    pub(super) findings: Vec<Finding>,
    /// Remarks for the operator, which do not count as corruption.
    pub(super) notes: Vec<String>,
}

/// The JSON output of `verify`.
#[derive(Serialize)]
pub(super) struct ReportOutput<'a> {
    #[serde(rename = "sound")]
    is_intact: bool,
    files: Vec<FileOutput>,
    #[serde(rename = "damage")]
    findings: &'a [Finding],
    notes: &'a [String],
}

#[derive(Serialize)]
struct FileOutput {
    path: String,
    bytes: u64,
    ok: bool,
}

impl Report {
    pub(super) fn new(dir: &Path, mut files: BTreeMap<PathBuf, u64>) -> Self {
        let count = files.len();
        files.retain(|path, _| !path.starts_with("blobs"));
        let note =
            "the files in blobs/ were not checked: a running node checks each blob that it reads";
        let notes = Vec::from_iter((files.len() < count).then(|| note.to_owned()));
        Self { dir: dir.to_owned(), files, findings: Vec::new(), notes }
    }

    pub(super) fn add(&mut self, mut finding: Finding) {
        if let Ok(relative) = finding.path.strip_prefix(&self.dir) {
            finding.path = relative.to_owned();
        }
        self.findings.push(finding);
    }

    pub(super) fn to_output(&self) -> ReportOutput<'_> {
        let files = self.files.iter().map(|(path, &bytes)| FileOutput {
            path: path.display().to_string(),
            bytes,
            ok: self.is_ok(path),
        });
        ReportOutput {
            is_intact: self.findings.is_empty(),
            files: files.collect(),
            findings: &self.findings,
            notes: &self.notes,
        }
    }

    /// Formats the report as a table of files, followed by one paragraph per finding.
    pub(super) fn to_text(&self) -> String {
        let rows = self.files.iter().map(|(path, bytes)| {
            let state = if self.is_ok(path) { "ok" } else { "CORRUPT" };
            [path.display().to_string(), HumanBytes(*bytes).to_string(), state.to_owned()]
        });
        let mut text = Table::new(["FILE", "BYTES", "STATE"]).align_right(["BYTES"]).format(rows);
        text.push('\n');
        for note in &self.notes {
            let _ = write!(text, "\nNote: {note}.\n");
        }
        for finding in &self.findings {
            let _ = write!(text, "\n{}", finding.path.display());
            if let Some(offset) = finding.offset {
                let _ = write!(text, ", byte {offset}");
            }
            if !finding.groups.is_empty() {
                let _ = write!(text, " ({})", finding.groups.join(", "));
            }
            let Finding { problem, impact, remedy, .. } = finding;
            let _ = write!(text, ": {problem}\n  Impact: {impact}.\n  Action: {remedy}.\n");
        }
        let _ = match self.findings.len() {
            0 => write!(text, "\nNo corruption found in the listed files.\n"),
            count => write!(text, "\nFound corruption in {}.\n", plural(count, "place")),
        };
        text
    }

    fn is_ok(&self, path: &Path) -> bool {
        !self.findings.iter().any(|finding| finding.path == path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unread_blobs_are_not_listed_as_ok() {
        let files = ["blobs/a", "log/b"].map(|path| (PathBuf::from(path), 1));
        let text = Report::new(Path::new("data"), files.into()).to_text();
        assert!(!text.contains("blobs/a") && text.contains("blobs/ were not checked"), "{text}");
    }
}
