//! Replays the stored fuzzing corpus. Shared by the tests of all crates that have fuzz targets.

use std::{fs, path::Path};

/// Runs `feed` on each named input of a target, and on each line of its minimized corpus.
pub(crate) fn run(target: &str, feed: impl Fn(&[u8])) {
    let above = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors();
    let mut found = above
        .map(|dir| dir.join("chaos-tests/fuzz/corpus").join(target))
        .filter(|dir| dir.is_dir());
    let dir =
        found.next().expect("the fuzz target should have a directory in chaos-tests/fuzz/corpus");
    let mut files: Vec<_> =
        fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    files.sort();
    assert!(!files.is_empty(), "corpus directory {} is empty", dir.display());
    for file in files {
        println!("{}", file.display());
        feed(&fs::read(&file).unwrap());
    }
    for line in fs::read_to_string(dir.with_extension("hex")).unwrap().lines() {
        println!("{line}");
        let byte = |at| u8::from_str_radix(&line[at..at + 2], 16).unwrap();
        feed(&(0..line.len()).step_by(2).map(byte).collect::<Vec<_>>());
    }
}
