//! Checks that the documentation refers only to source files, folders and tests that exist.

use std::{
    fs,
    path::{Path, PathBuf},
};

/// The top-level folders with which a path in the repository starts.
const FOLDERS: [&str; 8] =
    ["api/", "chaos-tests/", "cluster/", "docs/", "helm/", "node/", "storage/", "transport/"];
/// A quoted name with this many words is a test. Fields and error codes have shorter names.
const MIN_TEST_NAME_WORDS: usize = 5;

pub(crate) fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Returns the files under `path` that have the extension, except for build output and hidden
/// folders, which hold the packages that the SDKs install.
pub(crate) fn files(path: &Path, extension: &str) -> Vec<PathBuf> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    if name == "target" || name == "node_modules" || name.starts_with('.') {
        return Vec::new();
    }
    if path.is_dir() {
        let entries = fs::read_dir(path).unwrap();
        return entries.flat_map(|entry| files(&entry.unwrap().path(), extension)).collect();
    }
    Vec::from_iter(path.extension().is_some_and(|found| found == extension).then(|| path.into()))
}

/// Returns the contents of the Rust files in a top-level folder.
pub(crate) fn rust_sources(folder: &str) -> Vec<String> {
    files(&root().join(folder), "rs").iter().map(|path| fs::read_to_string(path).unwrap()).collect()
}

/// Returns each text that the documents about the code quote in backticks, with its document.
fn quotes() -> Vec<(String, String)> {
    let mut quotes = Vec::new();
    for location in ["ARCHITECTURE.md", "CONTRIBUTING.md", "docs/adr", "docs/design"] {
        for document in files(&root().join(location), "md") {
            let text = fs::read_to_string(&document).unwrap();
            let quoted = text.split('`').skip(1).step_by(2);
            quotes.extend(quoted.map(|quote| (document.display().to_string(), quote.to_owned())));
        }
    }
    quotes
}

/// Returns `true` for a path in the repository, but not for a pattern such as `api/*`.
fn is_path(quote: &str) -> bool {
    FOLDERS.iter().any(|folder| quote.starts_with(folder))
        && quote.chars().all(|c| c.is_ascii_alphanumeric() || "/._-".contains(c))
}

fn is_test_name(quote: &str) -> bool {
    quote.split('_').count() >= MIN_TEST_NAME_WORDS
        && quote.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_')
        // Metric names can be as long as test names.
        && !quote.starts_with("heliograph_")
}

#[test]
fn paths_in_contributor_documents_exist() {
    let mut checked = 0;
    for (document, path) in quotes().iter().filter(|(_, quote)| is_path(quote)) {
        assert!(root().join(path).exists(), "{document} refers to {path}, which does not exist");
        checked += 1;
    }
    assert!(checked > 50, "only {checked} paths were checked");
}

#[test]
fn tests_cited_in_contributor_documents_exist() {
    let sources: Vec<_> = FOLDERS.into_iter().flat_map(rust_sources).collect();
    let mut checked = 0;
    for (document, name) in quotes().iter().filter(|(_, quote)| is_test_name(quote)) {
        let definition = format!("fn {name}(");
        let exists = sources.iter().any(|source| source.contains(&definition));
        assert!(exists, "{document} cites the test {name}, which does not exist");
        checked += 1;
    }
    assert!(checked > 20, "only {checked} test names were checked");
}
