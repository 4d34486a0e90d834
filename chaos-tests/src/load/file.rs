//! One large file through a cluster: how fast beside `cp`, and what it takes of the nodes' memory.

use std::{fs::File, io::Write as _, path::Path, process::Command, time::Duration};

use anyhow::{Context as _, Result, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use futures_util::future::try_join_all;
use http_body_util::BodyExt as _;
use hyper::StatusCode;
use serde::Serialize;
use tokio::time::{Instant, interval, timeout};

use super::target::Target;
use crate::wire::{Device, Door, register};

const MIB: usize = 1 << 20;
/// Between two looks at the nodes' memory: about what a chunk takes.
const LOOK_EVERY: Duration = Duration::from_millis(20);
/// How long a call, or a piece of an answer, may take: longer than a node tries.
const PATIENCE: Duration = Duration::from_secs(90);

/// What to measure.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Plan {
    /// The file, in MiB.
    pub mib: u32,
    /// Chunks under way at a time, of a MiB each, all through the first node.
    pub at_once: u32,
}

/// How long all of the file took.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Speed {
    /// From its first byte to its last.
    pub seconds: f64,
    /// The same as a rate.
    pub mib_per_second: f64,
}

/// What came of it.
#[derive(Clone, Debug, Serialize)]
pub struct FileReport {
    /// What was measured.
    #[serde(flatten)]
    pub plan: Plan,
    /// Until all chunks were accepted.
    pub upload: Speed,
    /// One GET at the last node, each byte compared.
    pub download: Speed,
    /// `cp` of as many bytes beside the first node's data.
    pub cp: Speed,
    /// The same until the copy was on the disk.
    pub cp_synced: Speed,
    /// By how much the heap and stacks of each node had grown at most, in MiB.
    pub anonymous_growth_mib: Vec<f64>,
}

impl Plan {
    fn since(self, began: Instant) -> Speed {
        let seconds = began.elapsed().as_secs_f64();
        Speed { seconds, mib_per_second: f64::from(self.mib) / seconds }
    }
}

/// The file: the same random chunk again and again, each beginning with its index.
#[derive(Clone)]
struct Content(Vec<u8>);

impl Content {
    fn draw() -> Self {
        let mut bytes = vec![0; MIB];
        rand::fill(&mut bytes[..]);
        Self(bytes)
    }

    fn chunk(&mut self, index: u32) -> &[u8] {
        self.0[..4].copy_from_slice(&index.to_be_bytes());
        &self.0
    }

    /// Whether these bytes stand at this place.
    fn has(&mut self, mut at: usize, mut bytes: &[u8]) -> bool {
        while !bytes.is_empty() {
            let expected = &self.chunk((at / MIB) as u32)[at % MIB..];
            let (part, rest) = bytes.split_at(bytes.len().min(expected.len()));
            if !expected.starts_with(part) {
                return false;
            }
            (at, bytes) = (at + part.len(), rest);
        }
        true
    }
}

/// Copies a file, sends it from one device to another, and fetches it.
///
/// # Errors
/// When a chunk is refused, or the file does not come back as it was.
pub async fn run(target: &Target, plan: Plan) -> Result<FileReport> {
    let content = Content::draw();
    // First: afterwards the nodes have work for the disk.
    let (directory, copied) = (target.directory()?.to_owned(), content.clone());
    let (cp, cp_synced) =
        tokio::task::spawn_blocking(move || copy(&directory, copied, plan)).await??;
    let doors = target.doors();
    let (first, last) = doors.first().zip(doors.last()).context("there is no node")?;
    let name = || format!("file-{:016x}", rand::random::<u64>());
    let sender = register(&mut first.rest(None), &name(), PATIENCE).await?;
    let recipient = register(&mut last.rest(None), &name(), PATIENCE).await?;
    let mut work = std::pin::pin!(async {
        let began = Instant::now();
        let id = upload(first, &sender, &recipient, &content, plan).await?;
        let (upload, began) = (plan.since(began), Instant::now());
        download(last, &recipient, &id, content.clone(), plan).await?;
        anyhow::Ok((upload, plan.since(began)))
    });
    let before = target.now()?;
    let mut anonymous_growth_mib = vec![0.0_f64; before.len()];
    let mut looks = interval(LOOK_EVERY);
    loop {
        let done = tokio::select! {
            // The work is nearly always ready, and would leave no time to look.
            biased;
            _ = looks.tick() => None,
            done = &mut work => Some(done?),
        };
        for ((most, before), now) in anonymous_growth_mib.iter_mut().zip(&before).zip(target.now()?)
        {
            let grown = now.anonymous_bytes.saturating_sub(before.anonymous_bytes);
            *most = most.max(grown as f64 / MIB as f64);
        }
        looks.reset();
        if let Some((upload, download)) = done {
            return Ok(FileReport { plan, upload, download, cp, cp_synced, anonymous_growth_mib });
        }
    }
}

/// Answers the file's id.
async fn upload(
    door: &Door,
    sender: &Device,
    recipient: &Device,
    content: &Content,
    plan: Plan,
) -> Result<String> {
    let lane = async |first: u32| {
        let (mut rest, mut content) = (door.rest(Some(&sender.key)), content.clone());
        let (to, total, mut id) = (&recipient.id, plan.mib, None);
        for index in (first..total).step_by(plan.at_once as usize) {
            let mut body = format!(
                "{{\"message_id\":\"file\",\"recipient_id\":\"{to}\",\"chunk_index\":{index},\
                 \"total_chunks\":{total},\"chunk_data\":\""
            );
            body.push_str(&STANDARD.encode(content.chunk(index)));
            body.push_str("\"}");
            let reply = rest.post_text("/api/v1/files/chunk", body, PATIENCE).await?.read()?;
            ensure!(reply.status == StatusCode::OK, "chunk {index}: {}", reply.body);
            id = reply.body["file_id"].as_str().map(str::to_owned);
        }
        Ok(id)
    };
    let ids = try_join_all((0..plan.at_once).map(lane)).await?;
    ids.into_iter().flatten().next().context("no answer names the file")
}

async fn download(
    door: &Door,
    recipient: &Device,
    id: &str,
    mut content: Content,
    plan: Plan,
) -> Result<()> {
    let rest = door.rest(Some(&recipient.key));
    let mut answer = rest.open(&format!("/api/v1/files/{id}"), PATIENCE).await?;
    ensure!(answer.status() == StatusCode::OK, "the file is refused: {}", answer.status());
    let mut at = 0;
    while let Some(frame) = timeout(PATIENCE, answer.frame()).await? {
        let bytes = frame?.into_data().unwrap_or_default();
        ensure!(content.has(at, &bytes), "the file is another one behind byte {at}");
        at += bytes.len();
    }
    ensure!(at == plan.mib as usize * MIB, "the file has {at} bytes");
    Ok(())
}

/// Until `cp` has ended, and until its copy is on the disk.
fn copy(directory: &Path, mut content: Content, plan: Plan) -> Result<(Speed, Speed)> {
    let directory = tempfile::tempdir_in(directory)?;
    let [from, to] = ["from", "to"].map(|name| directory.path().join(name));
    let mut file = File::create(&from)?;
    for index in 0..plan.mib {
        file.write_all(content.chunk(index))?;
    }
    file.sync_all()?;
    let began = Instant::now();
    // Some file systems would copy no byte.
    let status = Command::new("cp").arg("--reflink=never").args([&from, &to]).status()?;
    ensure!(status.success(), "cp ended with {status}");
    let copied = plan.since(began);
    File::open(&to)?.sync_all()?;
    Ok((copied, plan.since(began)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_that_are_changed_or_out_of_place_are_found() {
        let mut content = Content::draw();
        let mut two = [content.chunk(0).to_vec(), content.chunk(1).to_vec()].concat();
        assert!(content.has(5, &two[5..]));
        assert!(!content.has(MIB, &two));
        two[MIB + 9] ^= 1;
        assert!(!content.has(5, &two[5..]));
    }
}
