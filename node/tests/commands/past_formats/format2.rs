//! Opens the data directory and the backup that 0.3.0-rc.2 wrote.

use std::{collections::BTreeSet, fs};

use super::{
    checkpoint::Checkpoint,
    fixture_node::{FixtureNode, fixture, unpack},
    new_writes,
    replay::Recording,
    workload::{CHECKPOINTED_TEXT, UNAPPLIED_TEXT},
};

#[test]
fn data_directory_of_format_2_keeps_its_contents_and_accepts_writes() {
    let recording = Recording::load(&fixture("format-2/data-dir.responses.json"));
    let mut node = FixtureNode::with_data_dir(&fixture("format-2/data-dir.tar.gz"), &recording);
    node.start();
    recording.replay(&node.endpoints());
    new_writes::check(&mut node, &recording);
}

#[test]
fn backup_of_format_2_keeps_its_contents_and_accepts_writes() {
    let recording = Recording::load(&fixture("format-2/backup.responses.json"));
    let mut node = FixtureNode::configure(&recording);
    let backup = node.unpack(&fixture("format-2/backup.tar.gz"));
    let output = node.restore_command(&backup, &fixture("format-2/backup.key")).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    node.start();
    recording.replay(&node.endpoints());
    new_writes::check(&mut node, &recording);
}

/// The test `every_entity_kind_has_rows_in_a_fixture` relies on `entity-kinds.json`.
#[test]
fn checkpoint_of_format_2_has_the_listed_entity_kinds_but_not_the_last_writes() {
    let recording = Recording::load(&fixture("format-2/data-dir.responses.json"));
    let dir = tempfile::tempdir().unwrap();
    unpack(&fixture("format-2/data-dir.tar.gz"), dir.path());
    let checkpoint = Checkpoint::read(dir.path(), recording.shards);
    let listed = fs::read(fixture("format-2/entity-kinds.json")).unwrap();
    let listed: BTreeSet<u16> = serde_json::from_slice(&listed).unwrap();
    assert_eq!(checkpoint.entity_kinds(), listed);
    // The recorded responses contain both texts, so the node must find the second one in its log.
    assert!(checkpoint.contains(CHECKPOINTED_TEXT) && !checkpoint.contains(UNAPPLIED_TEXT));
    let responses = serde_json::to_string(&recording.exchanges).unwrap();
    assert!(responses.contains(CHECKPOINTED_TEXT) && responses.contains(UNAPPLIED_TEXT));
}
