//! Attacks on CPU time, connections and memory. Each runs until its future is dropped.

use std::{future::pending, time::Duration};

use anyhow::{Result, ensure};
use futures_util::future::try_join;
use heliograph_mosaic_wire::{Filter, FilterElement, Kind, MosaicMessage};
use serde_json::json;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    time::timeout,
};

use super::{
    client::{DEVICES, HostileClient, TIMEOUT, message},
    insider::{Insider, MEMBERS},
    openapi, storage,
};
use crate::{
    wire::{mosaic::MosaicClient, register_with_secret},
    workload::random_content,
};

/// The number of connections of a flood. By default, one address may have 200 on each node.
const CONNECTIONS: usize = 150;
/// The number of connections that flood one operation. They are opened again for each operation.
const OPERATION_CONNECTIONS: usize = 48;
/// The duration of the flood of one operation. It keeps a pass over all operations under a minute.
const OPERATION_DURATION: Duration = Duration::from_millis(500);
/// The share of requests with the longest allowed lists. A quota can reject all of those, so most
/// requests stay small.
const LARGE_PROBABILITY: f64 = 0.25;
/// The number of requests in one pipelined write, which is enough to keep the connection busy.
const PIPELINE_DEPTH: usize = 32;

fn pipelined_requests(path: &str) -> String {
    format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n").repeat(PIPELINE_DEPTH)
}

pub(super) async fn pages(client: &HostileClient) {
    let flood = async |connection| {
        let (reader, mut writer) = tokio::io::split(client.endpoint(connection).connect().await?);
        let write = async {
            loop {
                let path = format!("/page/code.svg?text={:x<384}", rand::random::<u64>());
                writer.write_all(pipelined_requests(&path).as_bytes()).await?;
            }
        };
        let read = async {
            let mut lines = BufReader::new(reader).lines();
            while let Some(line) = lines.next_line().await? {
                // A status line follows the previous body without a line break.
                if line.ends_with("HTTP/1.1 200 OK") {
                    client.count("succeeded");
                    client.mark_effective();
                }
            }
            Ok(())
        };
        let result: Result<((), ())> = try_join(write, read).await;
        result.map(drop)
    };
    client.repeat(CONNECTIONS, flood).await;
}

/// Floods each operation in turn. The attack counts as effective after the last operation.
pub(super) async fn operations(client: &HostileClient) -> Result<()> {
    let mut rest = client.endpoint(0).rest_client(None);
    let document = rest.get("/openapi.json", TIMEOUT).await?.body;
    let operations = openapi::operations(&document);
    ensure!(!operations.is_empty(), "the OpenAPI document lists no operations");
    let account = client.create_mesh_account(0).await?;
    let insider = Insider::create(client).await?;
    // The operations that can revoke their credential get a spare one. If the cluster refuses to
    // renew the spare credential, all other operations still have a valid one.
    let (spare, secret) = (client.device(MEMBERS), client.key(MEMBERS).to_bytes());
    let mut spare_key = spare.api_key.clone();
    let mut spare_account = client.create_mesh_account(0).await?;
    loop {
        for operation in &operations {
            let known = insider.known_values().await?;
            let token = match operation.path {
                "/api/v1/mesh/account" => &spare_account,
                path if path.starts_with("/api/v1/mesh/") => &account,
                path if path.starts_with("/api/v1/auth/") => &spare_key,
                _ => &client.device(0).api_key,
            };
            let flood = client.repeat(OPERATION_CONNECTIONS, async |connection| {
                let mut rest = client.endpoint(connection).rest_client(Some(token));
                loop {
                    let is_large = rand::random_bool(LARGE_PROBABILITY);
                    let (path, body) = operation.request(&known, is_large);
                    client.request(&mut rest, operation.method.clone(), &path, body).await?;
                }
            });
            let _elapsed = timeout(OPERATION_DURATION, flood).await;
            if operation.path.starts_with("/api/v1/auth/") {
                let renewed = register_with_secret(&mut rest, &spare.id, &secret, TIMEOUT).await;
                spare_key = renewed.map_or(spare_key, |device| device.api_key);
            } else if operation.path == "/api/v1/mesh/account" {
                spare_account = client.create_mesh_account(0).await.unwrap_or(spare_account);
            }
        }
        client.mark_effective();
    }
}

pub(super) async fn frames(client: &HostileClient) {
    let (data, victim) = (random_content(256), client.device(0));
    let frames = [
        json!({"type": "ack", "seqs": [{"priority": "normal", "seq": 1}]}),
        json!({"type": "audio_stream", "recipient_id": victim.id, "data": data}),
        json!({"type": "video_signal", "recipient_id": victim.id, "signal_type": "offer"}),
        json!({"type": "attach", "token": victim.api_key}),
        json!({"type": "detach", "device_id": victim.id}),
        json!({"type": "auth", "token": victim.api_key}),
        json!({"type": "unknown"}),
    ]
    .map(|frame| frame.to_string());
    let mosa =
        client.flood_frames(|number| match frames.get(number as usize % (frames.len() + 1)) {
            Some(frame) => frame.clone(),
            None => message(&victim.id, number, &data),
        });
    let mosaic = client.repeat(DEVICES, async |connection| {
        let dial = client.endpoint(connection).dial_options(TIMEOUT);
        let mut mosaic = MosaicClient::connect(dial).await?;
        let filter = Filter::new(&[FilterElement::Kinds(vec![Kind::MICROBLOG_ROOT])])?;
        let query = MosaicMessage::Query([0; 2], 0, filter);
        loop {
            mosaic.send(&query).await?;
            while let MosaicMessage::Record(..) = mosaic.recv().await? {}
            client.count("Mosaic query closed");
        }
    });
    tokio::join!(mosa, mosaic);
}

pub(super) async fn logins(client: &HostileClient) {
    let log_in = async |connection| {
        client.websocket(connection).await?;
        client.count("signed in");
        client.mark_effective();
        Ok(())
    };
    client.repeat(CONNECTIONS, log_in).await;
}

pub(super) async fn slow_readers(client: &HostileClient) {
    let responses = client.repeat(CONNECTIONS, async |connection| {
        let mut stream = client.endpoint(connection).connect().await?;
        stream.write_all(pipelined_requests("/openapi.json").as_bytes()).await?;
        client.count("unread HTTP connection");
        pending().await
    });
    let deliveries = client.repeat(DEVICES, async |connection| {
        let _socket = client.websocket(connection).await?;
        client.count("unread WebSocket");
        pending().await
    });
    tokio::join!(responses, deliveries, storage::large_messages(client));
}
