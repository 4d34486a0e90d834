//! Registers a large population, and can save its API keys for later runs on the same cluster.

use std::{
    fs,
    io::{ErrorKind, Write as _},
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering},
};

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};

use super::progress::watch;
use crate::{
    checker::safety::messages::Mode,
    recorder::Recorder,
    wire::{
        ClientEndpoint,
        registration::{register_unsigned, use_api_keys},
    },
    workload::{Content, MessageGenerator},
};

/// The number of devices after which the file is saved. An interrupted setup repeats less than a
/// minute of work, and a million devices need only 10 saves per step.
const DEVICES_PER_SAVE: usize = 100_000;

/// The devices of a population, and the runs that have used them.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct KeyFile {
    /// The runs in order. The device ids derive from the id of the first run.
    runs: Vec<Run>,
    /// The number of devices, counted from the first, whose API keys the setup has used.
    used: u32,
    /// The API keys, by device number.
    pub(super) api_keys: Vec<String>,
    /// The location of the file, or `None` if the keys are not saved.
    #[serde(skip)]
    path: Option<PathBuf>,
}

/// The values from which the messages of a run derive.
#[derive(Serialize, Deserialize)]
struct Run {
    id: u32,
    content_bytes: usize,
}

impl KeyFile {
    /// Reads the file if it exists, and adds a new run to it.
    pub(super) fn begin_run(path: Option<&Path>, content_bytes: usize) -> Result<Self> {
        let mut file = path.map(Self::read).transpose()?.unwrap_or_default();
        file.path = path.map(Path::to_owned);
        file.runs.push(Run { id: rand::random(), content_bytes });
        file.save()?;
        Ok(file)
    }

    fn read(path: &Path) -> Result<Self> {
        let bytes = match fs::read(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Self::default()),
            bytes => bytes.with_context(|| format!("cannot read {}", path.display()))?,
        };
        serde_json::from_slice(&bytes)
            .with_context(|| format!("{} is not a key file of `load population`", path.display()))
    }

    fn save(&self) -> Result<()> {
        let Some(path) = &self.path else { return Ok(()) };
        let write = || {
            // Only the owner can read a temporary file, and a crash cannot leave half of it behind.
            let mut new = tempfile::NamedTempFile::new_in(path.parent().unwrap_or(Path::new(".")))?;
            new.write_all(&serde_json::to_vec(self)?)?;
            new.persist(path)?;
            anyhow::Ok(())
        };
        write().with_context(|| format!("cannot write {}", path.display()))
    }

    /// Returns the mode in which the checker must follow the new run.
    pub(super) fn checker_mode(&self) -> Mode {
        if self.runs.len() > 1 { Mode::Continued } else { Mode::Live }
    }

    /// Returns the generator of the new run, which also knows the messages of the earlier runs.
    pub(super) fn generator(&self) -> MessageGenerator {
        let content = |run: &Run| Content::Unique { bytes: run.content_bytes };
        let first = MessageGenerator::new(self.runs[0].id, content(&self.runs[0]));
        self.runs[1..].iter().fold(first, |earlier, run| earlier.next_run(run.id, content(run)))
    }

    /// Registers devices until there are at least `count`.
    pub(super) async fn register(
        &mut self,
        endpoints: &[ClientEndpoint],
        count: u32,
        recorder: &Recorder,
    ) -> Result<()> {
        let (known, completed) = (self.api_keys.len() as u32, AtomicU64::new(0));
        use_api_keys(endpoints, &self.api_keys, 0..known.min(1), &AtomicU64::new(0))
            .await
            .context("the cluster is unreachable, or the key file belongs to another cluster")?;
        let name = MessageGenerator::prefix_of(self.runs[0].id);
        let work = async {
            for start in (known..count).step_by(DEVICES_PER_SAVE) {
                let numbers = start..count.min(start + DEVICES_PER_SAVE as u32);
                let api_keys = register_unsigned(endpoints, &name, numbers, &completed).await?;
                self.api_keys.extend(api_keys);
                self.save()?;
            }
            Ok(())
        };
        let total = count.saturating_sub(known).into();
        let progress =
            watch("devices registered", total, recorder, || completed.load(Ordering::Relaxed));
        tokio::try_join!(work, progress).map(drop)
    }

    /// Uses the API key of each of the first `count` devices, unless an earlier setup has used it.
    pub(super) async fn use_keys(
        &mut self,
        endpoints: &[ClientEndpoint],
        count: u32,
        recorder: &Recorder,
    ) -> Result<()> {
        let (used, completed) = (self.used, AtomicU64::new(0));
        let work = async {
            for start in (used..count).step_by(DEVICES_PER_SAVE) {
                let end = count.min(start + DEVICES_PER_SAVE as u32);
                use_api_keys(endpoints, &self.api_keys, start..end, &completed).await?;
                self.used = end;
                self.save()?;
            }
            Ok(())
        };
        let total = count.saturating_sub(used).into();
        let progress =
            watch("API keys used", total, recorder, || completed.load(Ordering::Relaxed));
        tokio::try_join!(work, progress).map(drop)
    }
}
