//! File transfer benchmark. It uploads and downloads one large file, and compares the speed with a
//! local `cp`. It also measures how much the nodes' memory use grows.

use std::{fs::File, io::Write as _, path::Path, process::Command, time::Duration};

use anyhow::{Context as _, Result, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use futures_util::future::try_join_all;
use http_body_util::BodyExt as _;
use hyper::StatusCode;
use serde::Serialize;
use tokio::time::{Instant, interval, timeout};

use crate::{
    load::{
        cost::{MetricsSnapshot, UploadCost},
        target::TargetCluster,
    },
    wire::{ClientEndpoint, Device, register},
};

const MIB: usize = 1 << 20;
/// The number of bytes at the start of a chunk that are Base64-encoded separately. They contain the
/// chunk's index, and a multiple of 3 bytes needs no padding.
const PREFIX_BYTES: usize = 6;
/// The interval between samples of the nodes' memory, which is about the time to transfer one
/// chunk.
const MEMORY_SAMPLE_INTERVAL: Duration = Duration::from_millis(20);
/// The timeout for a request, and for receiving each part of a response body. It is longer than the
/// time for which a node retries a request internally.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(90);

/// The parameters of the file transfer benchmark.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Params {
    /// The file size, in MiB.
    pub mib: u32,
    /// The number of 1 MiB chunks that are uploaded at the same time. All chunks go to the first
    /// node.
    pub concurrency: u32,
}

/// The duration and speed of transferring the whole file.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Throughput {
    /// The time from the first byte to the last, in seconds.
    pub seconds: f64,
    /// The average speed, in MiB per second.
    pub mib_per_second: f64,
}

/// The results of the file transfer benchmark.
#[derive(Clone, Debug, Serialize)]
pub struct FileTransferReport {
    /// The parameters of the run.
    #[serde(flatten)]
    pub params: Params,
    /// The speed of the upload, measured until the relay had accepted all chunks.
    pub upload: Throughput,
    /// The work of all nodes per uploaded MiB.
    pub per_mib: UploadCost,
    /// The speed of downloading the file from the last node with a single GET request. The
    /// measurement includes the time to verify every byte.
    pub download: Throughput,
    /// The speed of copying a file of the same size with `cp`, for comparison. The copy is made
    /// next to the first node's data directory.
    pub cp: Throughput,
    /// The speed of copying the file with `cp`, including the time to sync the copy to disk.
    pub cp_synced: Throughput,
    /// The largest increase in each node's heap and stack memory during the file transfer, in MiB.
    pub anonymous_growth_mib: Vec<f64>,
}

impl Params {
    fn throughput_since(self, started: Instant) -> Throughput {
        let seconds = started.elapsed().as_secs_f64();
        Throughput { seconds, mib_per_second: f64::from(self.mib) / seconds }
    }
}

/// The content of the test file. The file consists of copies of one random 1 MiB chunk. In each
/// copy, the first 4 bytes are replaced with the copy's index.
#[derive(Clone)]
struct FileContent(Vec<u8>);

impl FileContent {
    fn random() -> Self {
        let mut bytes = vec![0; MIB];
        rand::fill(&mut bytes[..]);
        Self(bytes)
    }

    fn chunk(&mut self, index: u32) -> &[u8] {
        self.0[..4].copy_from_slice(&index.to_be_bytes());
        &self.0
    }

    /// Returns the first [`PREFIX_BYTES`] of a chunk.
    fn prefix(&self, index: u32) -> Vec<u8> {
        [&index.to_be_bytes()[..], &self.0[4..PREFIX_BYTES]].concat()
    }

    /// Returns `true` if `bytes` equals the expected content of the test file at position `offset`.
    fn matches_at(&mut self, mut offset: usize, mut bytes: &[u8]) -> bool {
        while !bytes.is_empty() {
            let expected = &self.chunk((offset / MIB) as u32)[offset % MIB..];
            let (part, rest) = bytes.split_at(bytes.len().min(expected.len()));
            if !expected.starts_with(part) {
                return false;
            }
            (offset, bytes) = (offset + part.len(), rest);
        }
        true
    }
}

/// Times `cp` as a baseline, then uploads a file from one device and downloads it as another.
///
/// # Errors
/// Returns an error if a chunk is rejected or the downloaded file differs from the original.
pub async fn run(target: &TargetCluster, params: Params) -> Result<FileTransferReport> {
    let content = FileContent::random();
    // Measure `cp` first, because the nodes keep the disk busy after the transfer.
    let (directory, cp_content) = (target.base_dir()?.to_owned(), content.clone());
    let (cp, cp_synced) =
        tokio::task::spawn_blocking(move || measure_cp(&directory, cp_content, params)).await??;
    let endpoints = target.endpoints();
    let (first, last) =
        endpoints.first().zip(endpoints.last()).context("the cluster has no nodes")?;
    let name = || format!("file-{:016x}", rand::random::<u64>());
    let sender = register(&mut first.rest_client(None), &name(), REQUEST_TIMEOUT).await?;
    let recipient = register(&mut last.rest_client(None), &name(), REQUEST_TIMEOUT).await?;
    let mut transfer = std::pin::pin!(async {
        let metrics = MetricsSnapshot::capture(endpoints).await?;
        let started = Instant::now();
        let id = upload(first, &sender, &recipient, &content, params).await?;
        let upload = params.throughput_since(started);
        let per_mib =
            metrics.upload_cost_until(&MetricsSnapshot::capture(endpoints).await?, params.mib);
        let started = Instant::now();
        download(last, &recipient, &id, content.clone(), params).await?;
        anyhow::Ok((upload, per_mib, params.throughput_since(started)))
    });
    let before = target.current_stats()?;
    let mut anonymous_growth_mib = vec![0.0_f64; before.len()];
    let mut ticker = interval(MEMORY_SAMPLE_INTERVAL);
    loop {
        let done = tokio::select! {
            // Poll the memory sampling timer first. The transfer is nearly always ready, so polling
            // it first would prevent any sampling.
            biased;
            _ = ticker.tick() => None,
            done = &mut transfer => Some(done?),
        };
        for ((peak, before), now) in
            anonymous_growth_mib.iter_mut().zip(&before).zip(target.current_stats()?)
        {
            let growth = now.anonymous_bytes.saturating_sub(before.anonymous_bytes);
            *peak = peak.max(growth as f64 / MIB as f64);
        }
        ticker.reset();
        if let Some((upload, per_mib, download)) = done {
            return Ok(FileTransferReport {
                params,
                upload,
                per_mib,
                download,
                cp,
                cp_synced,
                anonymous_growth_mib,
            });
        }
    }
}

/// Uploads the file in concurrent chunks and returns its id.
async fn upload(
    endpoint: &ClientEndpoint,
    sender: &Device,
    recipient: &Device,
    content: &FileContent,
    params: Params,
) -> Result<String> {
    // Encode the bytes that all chunks share only once, to leave the CPU to the nodes.
    let shared_base64 = STANDARD.encode(&content.0[PREFIX_BYTES..]);
    let upload_worker = async |first: u32| {
        let mut rest = endpoint.rest_client(Some(&sender.api_key));
        let (to, total, mut id) = (&recipient.id, params.mib, None);
        for index in (first..total).step_by(params.concurrency as usize) {
            let prefix_base64 = STANDARD.encode(content.prefix(index));
            let head = format!(
                "{{\"message_id\":\"file\",\"recipient_id\":\"{to}\",\"chunk_index\":{index},\
                 \"total_chunks\":{total},\"chunk_data\":\""
            );
            let body = [head.as_str(), &prefix_base64, &shared_base64, "\"}"].concat();
            let reply =
                rest.post_raw("/api/v1/files/chunk", body, REQUEST_TIMEOUT).await?.parse()?;
            ensure!(reply.status == StatusCode::OK, "chunk {index} was rejected: {}", reply.body);
            id = reply.body["file_id"].as_str().map(str::to_owned);
        }
        Ok(id)
    };
    let ids = try_join_all((0..params.concurrency).map(upload_worker)).await?;
    ids.into_iter().flatten().next().context("no upload response contained a file id")
}

async fn download(
    endpoint: &ClientEndpoint,
    recipient: &Device,
    id: &str,
    mut content: FileContent,
    params: Params,
) -> Result<()> {
    let rest = endpoint.rest_client(Some(&recipient.api_key));
    let mut response = rest.get_streaming(&format!("/api/v1/files/{id}"), REQUEST_TIMEOUT).await?;
    ensure!(
        response.status() == StatusCode::OK,
        "the download failed with status {}",
        response.status()
    );
    let mut offset = 0;
    while let Some(frame) = timeout(REQUEST_TIMEOUT, response.frame()).await? {
        let bytes = frame?.into_data().unwrap_or_default();
        ensure!(
            content.matches_at(offset, &bytes),
            "the downloaded file differs from the original after byte {offset}"
        );
        offset += bytes.len();
    }
    ensure!(
        offset == params.mib as usize * MIB,
        "the downloaded file has the wrong size: {offset} bytes"
    );
    Ok(())
}

/// Measures how fast `cp` copies the test file. Returns two speeds: the first for `cp` alone, and
/// the second including the time to sync the copy to disk.
fn measure_cp(
    directory: &Path,
    mut content: FileContent,
    params: Params,
) -> Result<(Throughput, Throughput)> {
    let directory = tempfile::tempdir_in(directory)?;
    let [from, to] = ["from", "to"].map(|name| directory.path().join(name));
    let mut file = File::create(&from)?;
    for index in 0..params.mib {
        file.write_all(content.chunk(index))?;
    }
    file.sync_all()?;
    let started = Instant::now();
    // Disable reflinks, with which some file systems would not copy any data.
    let status = Command::new("cp").arg("--reflink=never").args([&from, &to]).status()?;
    ensure!(status.success(), "cp failed with {status}");
    let copied = params.throughput_since(started);
    File::open(&to)?.sync_all()?;
    Ok((copied, params.throughput_since(started)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn content_check_detects_modified_or_misplaced_bytes() {
        let mut content = FileContent::random();
        let mut chunks = [content.chunk(0).to_vec(), content.chunk(1).to_vec()].concat();
        assert!(content.matches_at(5, &chunks[5..]));
        assert!(!content.matches_at(MIB, &chunks));
        chunks[MIB + 9] ^= 1;
        assert!(!content.matches_at(5, &chunks[5..]));
    }
}
