//! Reads the Rust files of the production code.

use std::{fs, path::Path};

/// The folders that contain production code.
const FOLDERS: [&str; 6] = ["api", "cluster", "node", "storage", "transport", "util"];

/// Returns the path and the text of each Rust file, except for files that contain only tests.
pub(crate) fn production_sources() -> Vec<(String, String)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let read_folder = |folder| {
        let sources = read(&root, folder);
        assert!(!sources.is_empty(), "{folder} should contain Rust files");
        sources
    };
    FOLDERS.into_iter().flat_map(read_folder).collect()
}

fn read(root: &Path, path: &str) -> Vec<(String, String)> {
    if ["/tests", "tests.rs", "/examples", "/target"].iter().any(|end| path.ends_with(end)) {
        return Vec::new();
    }
    if path.ends_with(".rs") {
        return vec![(path.to_owned(), fs::read_to_string(root.join(path)).unwrap())];
    }
    let entries = fs::read_dir(root.join(path)).into_iter().flatten();
    let children = entries.map(|entry| format!("{path}/{}", entry.unwrap().file_name().display()));
    children.flat_map(|child| read(root, &child)).collect()
}
