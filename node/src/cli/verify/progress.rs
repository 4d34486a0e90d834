//! The progress bar of `heliograph verify`.

use std::{collections::BTreeMap, path::PathBuf};

use indicatif::{ProgressBar, ProgressStyle};

/// A progress bar on standard error, hidden if that is not a terminal.
pub(super) struct Progress(ProgressBar);

impl Progress {
    /// Creates a progress bar for reading `files`. The state store counts twice, because it is
    /// copied and then read.
    pub(super) fn new(files: &BTreeMap<PathBuf, u64>) -> Self {
        let bytes = |(path, bytes): (&PathBuf, &u64)| match path.starts_with("state") {
            true => bytes * 2,
            false => *bytes,
        };
        let bar = ProgressBar::new(files.iter().map(bytes).sum());
        let style = "{bar:40} {bytes}/{total_bytes} {bytes_per_sec} {eta}";
        bar.set_style(
            ProgressStyle::with_template(style)
                .expect("the progress bar template is a valid constant"),
        );
        Self(bar)
    }

    /// Advances the progress bar by `bytes`.
    pub(super) fn advance(&self, bytes: u64) {
        self.0.inc(bytes);
    }

    /// Clears the progress bar from the terminal.
    pub(super) fn finish(&self) {
        self.0.finish_and_clear();
    }
}
