//! A copy of the files of the command-line programs, with a relay for them.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Output},
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::Value;
use tempfile::TempDir;

use super::recorded_relay::RecordedRelay;
use crate::support::{isolate, utf8};

const FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../fixtures/format-2/clients/cli");
/// The directory of the context that is in use.
pub(super) const CONTEXT: &str = "config/heliograph/contexts/family";

pub(super) struct Fixture {
    pub(super) expected: Value,
    pub(super) relay: RecordedRelay,
    dir: TempDir,
}

impl Fixture {
    /// Copies the files. The copies are new, so no unsent envelope or announcement has expired.
    pub(super) fn copy() -> Self {
        let read = |name| fs::read(Path::new(FIXTURE).join(name)).unwrap();
        let [expected, responses] = ["expected.json", "responses.json"]
            .map(|name| serde_json::from_slice::<Value>(&read(name)).unwrap());
        let relay = RecordedRelay::start(responses);
        let fixture = Self { expected, relay, dir: tempfile::tempdir().unwrap() };
        copy_dir(&Path::new(FIXTURE).join("store"), fixture.dir.path());
        // Credentials are sent only to the URL for which they were saved.
        for path in [fixture.path(CONTEXT).join("context.toml"), fixture.device_file(".api-key")] {
            let text = fs::read_to_string(&path).unwrap();
            fs::write(path, text.replace(fixture.text("/url"), &fixture.relay.url)).unwrap();
        }
        fixture
    }

    /// Returns the string of `expected.json` at a JSON pointer.
    pub(super) fn text(&self, pointer: &str) -> &str {
        self.expected.pointer(pointer).and_then(Value::as_str).expect(pointer)
    }

    pub(super) fn path(&self, relative: &str) -> PathBuf {
        self.dir.path().join(relative)
    }

    /// Returns the path of the device's key file, followed by `suffix`.
    pub(super) fn device_file(&self, suffix: &str) -> PathBuf {
        self.path(&format!("{CONTEXT}/devices/alice.key{suffix}"))
    }

    /// Runs `command` in the copy, as the user who owns its contexts.
    pub(super) fn output(&self, command: &mut Command) -> Output {
        isolate(command, self.dir.path()).current_dir(self.dir.path()).output().unwrap()
    }

    /// Like [`Self::output`], for a command that must succeed. Returns its standard output.
    #[track_caller]
    pub(super) fn run(&self, command: &mut Command) -> String {
        let output = self.output(command);
        assert!(output.status.success(), "{command:?}: {}", utf8(&output.stderr));
        utf8(&output.stdout)
    }

    /// Like [`Self::run`], with the output as one JSON value for each line.
    #[track_caller]
    pub(super) fn run_json(&self, command: &mut Command) -> Vec<Value> {
        let output = self.run(command.args(["--output", "json"]));
        output.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }
}

fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        if from.is_dir() {
            copy_dir(&from, &to);
        } else {
            fs::write(to, fs::read(from).unwrap()).unwrap();
        }
    }
}

/// Decodes a JSON string that holds a text in Base64.
pub(super) fn decode_text(base64: &Value) -> String {
    utf8(&STANDARD.decode(base64.as_str().unwrap()).unwrap())
}
