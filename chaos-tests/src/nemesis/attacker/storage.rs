//! Attacks on disk space and inodes. Each runs until its future is dropped.

use anyhow::bail;
use heliograph_mosaic_wire::{Kind, MosaicMessage, RecordDraft, ResultCode, SecretKey, Timestamp};
use hyper::Method;

use super::client::{DEVICES, HostileClient, TIMEOUT, message};
use crate::{
    wire::{mosaic::MosaicClient, register},
    workload::random_content,
};

/// The size of a large message. It is just small enough to be stored in the Raft log.
const LARGE_MESSAGE_BYTES: usize = 60_000;
/// The number of unregistered ids that receive rejected messages. Several ids reach several shards.
const UNREGISTERED_IDS: u32 = 4;
/// The largest number of chunks that a file may have.
const MAX_CHUNKS: u32 = 32_768;

pub(super) async fn rejected_messages(client: &HostileClient) {
    let (content, prefix) = (random_content(LARGE_MESSAGE_BYTES), &client.device(0).id);
    let recipient = |number| format!("{prefix}-{}", number % UNREGISTERED_IDS);
    client.flood_frames(|number| message(&recipient(number), number, &content)).await;
}

pub(super) async fn tiny_messages(client: &HostileClient) {
    client.flood_frames(|number| message(&format!("invented-{number}"), number, "AA==")).await;
}

pub(super) async fn large_messages(client: &HostileClient) {
    let content = random_content(LARGE_MESSAGE_BYTES);
    post_repeatedly(client, "/api/v1/messages/send", |_, _| {
        let number: u32 = rand::random();
        message(&client.device(number as usize).id, number, &content)
    })
    .await;
}

pub(super) async fn tiny_chunks(client: &HostileClient) {
    upload_chunks(client, 1, MAX_CHUNKS).await;
}

/// Uploads files of 1 MiB, which are small enough to be admitted on a small disk.
pub(super) async fn large_chunks(client: &HostileClient) {
    upload_chunks(client, 256 << 10, 4).await;
}

async fn upload_chunks(client: &HostileClient, chunk_bytes: usize, chunks_per_file: u32) {
    let content = random_content(chunk_bytes);
    post_repeatedly(client, "/api/v1/files/chunk", |connection, count| {
        let recipient = &client.device(connection + 1).id;
        let (file, index) = (count / chunks_per_file, count % chunks_per_file);
        format!(
            r#"{{"recipient_id":"{recipient}","message_id":"f{file}","chunk_index":{index},
                "total_chunks":{chunks_per_file},"chunk_data":"{content}"}}"#
        )
    })
    .await;
}

/// Posts requests as each device. `body` gets the connection's number and its request count.
async fn post_repeatedly(client: &HostileClient, path: &str, body: impl Fn(usize, u32) -> String) {
    let post = async |connection| {
        let mut rest = client.rest_client(connection, connection);
        for count in 0..u32::MAX {
            if client.request(&mut rest, Method::POST, path, Some(body(connection, count))).await? {
                client.mark_effective();
            }
        }
        Ok(())
    };
    client.repeat(DEVICES, post).await;
}

pub(super) async fn identities(client: &HostileClient) {
    let devices = client.repeat(DEVICES, async |connection| {
        let id = format!("throwaway-{}", rand::random::<u64>());
        register(&mut client.endpoint(connection).rest_client(None), &id, TIMEOUT).await?;
        client.count("MOSA device created");
        Ok(())
    });
    let accounts = client.repeat(DEVICES, async |connection| {
        client.create_mesh_account(connection).await?;
        client.count("Meshtastic account created");
        Ok(())
    });
    let authors = client.repeat(DEVICES, async |connection| {
        let dial = client.endpoint(connection).dial_options(TIMEOUT);
        let mut mosaic = MosaicClient::connect(dial).await?;
        loop {
            let key = SecretKey::new(&rand::random());
            let draft = RecordDraft {
                kind: Kind::MICROBLOG_ROOT,
                nonce: rand::random(),
                author: key.public_key(),
                timestamp: Timestamp(1),
                is_from_author: false,
                tags: &[],
                payload: b"x",
            };
            mosaic.send(&MosaicMessage::Submission(draft.sign(&key)?.bytes().clone())).await?;
            match mosaic.recv().await? {
                MosaicMessage::SubmissionResult(ResultCode::ACCEPTED, _) => {
                    client.count("Mosaic author created");
                    client.mark_effective();
                }
                MosaicMessage::SubmissionResult(code, _) => {
                    client.count(format!("Mosaic result code {}", code.0))
                }
                _ => bail!("the node ended the Mosaic session"),
            }
        }
    });
    tokio::join!(devices, accounts, authors);
}
