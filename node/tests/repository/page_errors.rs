//! Tests that the messenger, the radio page and the demo have a sentence for every error.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

const ERRORS_JS: &str = include_str!("../../../api/frontends/web/files/errors.js");
const SDK_ERRORS_TS: &str = include_str!("../../../api/clients/typescript/src/errors.ts");

/// Returns the path and the text of each script in a folder and its subfolders.
fn read_scripts(folder: &Path) -> Vec<(PathBuf, String)> {
    let paths = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let read = |path: PathBuf| match path.extension() {
        None => read_scripts(&path),
        Some(extension) if extension == "js" => {
            vec![(path.clone(), fs::read_to_string(path).unwrap())]
        }
        Some(_) => Vec::new(),
    };
    paths.flat_map(read).collect()
}

fn page_scripts() -> Vec<(PathBuf, String)> {
    read_scripts(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../api/frontends/web/files"))
}

/// Returns the strings in double quotes between `start` and the next `end`.
fn strings_between<'a>(text: &'a str, start: &str, end: &str) -> impl Iterator<Item = &'a str> {
    let list = text.split_once(start).unwrap().1.split_once(end).unwrap().0;
    list.split('"').skip(1).step_by(2)
}

#[test]
fn every_error_code_that_a_page_can_receive_has_a_sentence() {
    let apis =
        [heliograph_server::codes::ALL, heliograph_mosa::codes::ALL, heliograph_mesh::codes::ALL];
    let mut codes: BTreeSet<_> = apis.into_iter().flatten().map(|code| code.as_str()).collect();
    codes.extend(strings_between(SDK_ERRORS_TS, "ERROR_CODES = [", "]"));
    let scripts = page_scripts();
    for start in ["failure(\"", "finalError(\"", "{ code: \""] {
        let uses = scripts.iter().flat_map(|(_, script)| script.split(start).skip(1));
        codes.extend(uses.filter_map(|rest| rest.split('"').next()));
    }
    for code in ["bad_json", "store_locked", "invalid_photo"] {
        assert!(codes.contains(code), "the test should find {code}");
    }
    let known = strings_between(ERRORS_JS, "const STORAGE_FULL_CODES", "export const");
    let missing = &codes - &known.collect();
    assert!(missing.is_empty(), "add {missing:?} to api/frontends/web/files/errors.js");
}

#[test]
fn no_page_reads_text_that_was_written_for_developers() {
    let readers =
        ["error.message", "problem.detail", "problem.title", ".statusText", "{ message }"];
    for (path, script) in page_scripts() {
        let found = readers.iter().find(|reader| script.contains(**reader));
        assert_eq!(found, None, "{} should show errors with errorMessage", path.display());
    }
}
