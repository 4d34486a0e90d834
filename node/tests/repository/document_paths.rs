//! Checks that the documentation refers only to source files, folders and tests that exist, and
//! that every reference to the documentation names a page and a section that exist.

use std::{
    collections::BTreeSet,
    fs, iter,
    path::{Path, PathBuf},
};

/// The top-level folders with which a path in the repository starts.
const FOLDERS: [&str; 9] = [
    "api/",
    "chaos-tests/",
    "cluster/",
    "docs/",
    "helm/",
    "node/",
    "storage/",
    "transport/",
    "util/",
];
/// A quoted name with this many words is a test. Fields and error codes have shorter names.
const MIN_TEST_NAME_WORDS: usize = 5;
/// Files and folders that are not searched for references to the documentation. They are either
/// generated or describe earlier releases.
const NOT_SEARCHED: [&str; 6] =
    ["CHANGELOG.md", "corpus", "fixtures", "heliograph-data", "node_modules", "target"];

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
    for location in ["ARCHITECTURE.md", "CONTRIBUTING.md", "docs/design"] {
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

/// Returns the path and the contents of each text file under `folder`.
fn text_files(folder: &Path) -> Vec<(PathBuf, String)> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).unwrap().map(Result::unwrap) {
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_hidden = name.starts_with('.') && name != ".ci" && name != ".github";
        if is_hidden || NOT_SEARCHED.contains(&name.as_str()) {
            continue;
        }
        if entry.file_type().unwrap().is_dir() {
            found.extend(text_files(&entry.path()));
        } else if let Ok(text) = fs::read_to_string(entry.path()) {
            found.push((entry.path(), text));
        }
    }
    found
}

/// Returns the path of a Markdown page, with its anchor, if `text` starts with such a path.
fn leading_reference(text: &str) -> Option<&str> {
    let is_part = |c: char| c.is_ascii_alphanumeric() || "/._-#".contains(c);
    let reference = text.split(|c| !is_part(c)).next()?.trim_end_matches('.');
    (reference.ends_with(".md") || reference.contains(".md#")).then_some(reference)
}

/// Returns the pages of the manual that a text names by their path in the repository.
fn manual_references(text: &str) -> Vec<&str> {
    let starts = text.match_indices("docs/").map(|(start, _)| start);
    // After a slash, the folder is part of a URL or of another path.
    let starts = starts.filter(|&start| !text[..start].ends_with('/'));
    starts.filter_map(|start| leading_reference(&text[start..])).collect()
}

/// Returns the lines of a Markdown page that are outside its code blocks.
fn prose_lines(page: &str) -> impl Iterator<Item = &str> {
    let mut is_code = false;
    page.lines().filter(move |line| {
        is_code ^= line.trim_start().starts_with("```");
        !is_code
    })
}

/// Returns the anchors that GitHub and mdBook give to the headings of a Markdown page.
fn anchors(page: &str) -> BTreeSet<String> {
    let mut anchors = BTreeSet::new();
    for line in prose_lines(page).filter(|line| line.starts_with('#')) {
        let mut anchor = line.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        anchor.retain(|c| c.is_alphanumeric() || c == '-' || c == '_');
        let mut candidates = iter::chain([anchor.clone()], (1..).map(|n| format!("{anchor}-{n}")));
        anchors.insert(candidates.find(|candidate| !anchors.contains(candidate)).unwrap());
    }
    anchors
}

/// Returns `true` if the page and the anchor of `reference` exist. Its path starts at `folder`.
fn exists(folder: &Path, reference: &str) -> bool {
    let (path, anchor) = reference.split_once('#').unwrap_or((reference, ""));
    let page = fs::read_to_string(folder.join(path));
    page.is_ok_and(|page| anchor.is_empty() || anchors(&page).contains(anchor))
}

/// Covers comments, help texts, error messages, scripts and the chart.
#[test]
fn pages_and_sections_named_in_any_file_exist() {
    let (mut checked, mut broken) = (0, Vec::new());
    for (path, text) in text_files(&root()) {
        for reference in manual_references(&text) {
            if !exists(&root(), reference) {
                broken.push(format!("{} refers to {reference}", path.display()));
            }
            checked += 1;
        }
    }
    assert!(broken.is_empty(), "these pages or sections do not exist: {broken:#?}");
    assert!(checked > 150, "only {checked} references were checked");
}

/// The console embeds the runbooks, so a broken link would also be in the binary.
#[test]
fn links_in_runbooks_and_design_pages_exist() {
    let (mut checked, mut broken) = (0, Vec::new());
    for folder in ["docs/design", "docs/runbooks"].map(|folder| root().join(folder)) {
        for path in files(&folder, "md") {
            let text = fs::read_to_string(&path).unwrap();
            let text = text.replace("](#", &format!("]({}#", path.file_name().unwrap().display()));
            for link in text.split("](").skip(1).filter_map(leading_reference) {
                if !exists(&folder, link) {
                    broken.push(format!("{} links to {link}", path.display()));
                }
                checked += 1;
            }
        }
    }
    assert!(broken.is_empty(), "these pages or sections do not exist: {broken:#?}");
    assert!(checked > 150, "only {checked} links were checked");
}

#[test]
fn references_are_found_in_sentences_but_not_in_urls() {
    let text = "See docs/README.md. Read (`docs/glossary.md#time`), docs/runbooks/ and \
                https://example.org/docs/other.md.";
    assert_eq!(manual_references(text), ["docs/README.md", "docs/glossary.md#time"]);
}

#[test]
fn anchors_ignore_punctuation_and_code_blocks() {
    let page = "# A `b.c`, D\n```sh\n# comment\n```\n## Fix\n## Fix\n";
    assert_eq!(Vec::from_iter(anchors(page)), ["a-bc-d", "fix", "fix-1"]);
}

#[test]
fn reference_with_missing_page_or_anchor_does_not_exist() {
    let docs = root().join("docs");
    assert!(exists(&docs, "glossary.md#time"));
    assert!(!exists(&docs, "glossary.md#missing") && !exists(&docs, "missing.md"));
}
