//! Checks that the documentation refers only to source files and folders that exist.

use std::{fs, path::Path};

/// The top-level folders with which a path in the repository starts.
const FOLDERS: [&str; 8] =
    ["api/", "chaos-tests/", "cluster/", "docs/", "helm/", "node/", "storage/", "transport/"];

/// Returns the paths that `text` quotes in backticks. Patterns such as `api/*` are skipped.
fn quoted_paths(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2).filter(|quoted| {
        FOLDERS.iter().any(|folder| quoted.starts_with(folder))
            && quoted.chars().all(|c| c.is_ascii_alphanumeric() || "/._-".contains(c))
    })
}

#[test]
fn paths_in_contributor_documents_exist() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut checked = 0;
    for document in ["ARCHITECTURE.md", "CONTRIBUTING.md", "docs/design/decisions.md"] {
        for path in quoted_paths(&fs::read_to_string(root.join(document)).unwrap()) {
            assert!(root.join(path).exists(), "{document} refers to {path}, which does not exist");
            checked += 1;
        }
    }
    assert!(checked > 50, "only {checked} paths were checked");
}
