//! A workload that reads and writes entities through every node, for the linearizability check.
//!
//! A register is a device's stock of key packages. That entity is on the shard of the device's API
//! key, so one node can serve a whole request while it is cut off from the others.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::{Context as _, Result};
use hyper::Method;
use serde_json::json;
use tokio::{task::JoinSet, time::sleep};

use super::{ClientOptions, random_content};
use crate::{
    history::{NEMESIS_PROCESS, Operation, Phase},
    recorder::Recorder,
    wire::{Device, RestClient, register},
};

const PATH: &str = "/api/v1/key-packages";
const REQUEST_TIMEOUT: Duration = ClientOptions::FAULT_TEST.request_timeout;
/// The pause between two reads of a register through one node. An old leader keeps its lease for
/// about 500 ms after an election.
const READ_INTERVAL: Duration = Duration::from_millis(100);
/// The average time between two writes to a register.
const WRITE_INTERVAL: Duration = Duration::from_millis(300);
/// A version is stored as a number of packages, modulo this value. A number repeats after 27 s,
/// which is longer than any request lasts.
const COUNTS: u64 = 90;

/// The running clients. They stop when this value is dropped.
#[derive(Debug)]
pub struct RegisterWorkload {
    _tasks: JoinSet<()>,
}

struct Register {
    number: u32,
    device: Device,
    /// The version of the write that started last.
    version: AtomicU64,
    recorder: Recorder,
}

impl RegisterWorkload {
    /// Creates `count` registers, and starts a reader and a writer for each on every node.
    ///
    /// # Errors
    /// Returns an error if a device cannot be registered.
    pub async fn start(nodes: &[SocketAddr], count: u32, recorder: &Recorder) -> Result<Self> {
        let mut tasks = JoinSet::new();
        for number in 0..count {
            let id = format!("register-{:x}", rand::random::<u64>());
            let device = register(&mut RestClient::new(nodes[0], None), &id, REQUEST_TIMEOUT).await;
            let device = device.context("cannot register the device of a register")?;
            let (version, recorder) = (AtomicU64::new(0), recorder.clone());
            let register = Arc::new(Register { number, device, version, recorder });
            for (node, index) in nodes.iter().zip(0..) {
                tasks.spawn(Arc::clone(&register).read(*node));
                tasks.spawn(Arc::clone(&register).write(*node, index, nodes.len() as u32));
            }
        }
        Ok(Self { _tasks: tasks })
    }
}

impl Register {
    /// Writes through `node`, which is number `index` of `nodes`, until canceled.
    async fn write(self: Arc<Self>, node: SocketAddr, index: u32, nodes: u32) {
        let mut rest = self.device.rest_client(node);
        sleep(WRITE_INTERVAL * index).await;
        loop {
            let version = self.version.fetch_add(1, Ordering::SeqCst) + 1;
            let packages = Vec::from_iter((0..version % COUNTS).map(|_| random_content(16)));
            let body = json!({"single_use": packages, "replace": true}).to_string();
            let write = Operation::WriteRegister { register: self.number, version };
            self.recorder.record(NEMESIS_PROCESS, Phase::Invoke, write.clone());
            let response = rest.request(Method::PUT, PATH, Some(body), REQUEST_TIMEOUT).await;
            if response.is_ok_and(|response| response.status.is_success()) {
                self.recorder.record(NEMESIS_PROCESS, Phase::Ok, write);
            }
            sleep(WRITE_INTERVAL * nodes).await;
        }
    }

    /// Reads through `node` until canceled. A failed read has no effect, and is not recorded.
    async fn read(self: Arc<Self>, node: SocketAddr) {
        let mut rest = self.device.rest_client(node);
        loop {
            let requested_at = self.recorder.started_at().elapsed();
            let response = rest.get(PATH, REQUEST_TIMEOUT).await;
            if let Some(count) = response.ok().and_then(|it| it.body["single_use"].as_u64()) {
                let newest = self.version.load(Ordering::SeqCst);
                let version = count + newest.saturating_sub(count) / COUNTS * COUNTS;
                let read = Operation::ReadRegister { register: self.number, version, requested_at };
                self.recorder.record(NEMESIS_PROCESS, Phase::Ok, read);
            }
            sleep(READ_INTERVAL).await;
        }
    }
}
