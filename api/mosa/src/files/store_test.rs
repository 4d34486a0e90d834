use futures_util::future::join_all;
use heliograph_contracts::{
    ContactChange, ContactState, Quota,
    entities::{EntityHandler, HandlerRegistry, TxnError},
    model::{MessageId, Priority},
    twins::{self, InMemoryBlobs, InMemoryRelay},
};

use super::*;
use crate::files::{
    FileHandler, FileUsageHandler, SenderListHandler, SenderUploadsHandler, UploadMatcher,
    claims::chunked_file_id, rules::FileAttributes,
};

const HOUR: Duration = Duration::from_secs(60 * 60);

struct Fixture {
    store: FileStore,
    blobs: Arc<InMemoryBlobs>,
    relay: Arc<InMemoryRelay>,
}

fn device(name: &str) -> DeviceId {
    DeviceId::new(name).unwrap()
}

fn file(number: u8) -> EntityId {
    rows::file_entity(&format!("{number:032x}")).unwrap()
}

/// The first of two chunks of so many bytes.
fn chunk(recipient: &str, bytes: u64) -> IncomingChunk {
    IncomingChunk {
        sender: device("alice"),
        is_new_device: false,
        message_id: MessageId::new("m").unwrap(),
        upload_id: "u".into(),
        total_chunks: 2,
        index: 0,
        bytes,
        hash: [0; 16],
        attributes: FileAttributes {
            recipient: Some(device(recipient)),
            name: None,
            mime: None,
            priority: Priority::Normal,
            ttl: 100 * 24 * HOUR,
            wants_receipt: false,
        },
    }
}

impl Fixture {
    fn new() -> Self {
        let (blobs, relay) = (Arc::<InMemoryBlobs>::default(), Arc::<InMemoryRelay>::default());
        for name in ["alice", "bob"] {
            relay.device(name);
        }
        let handlers: [Arc<dyn EntityHandler>; 4] = [
            Arc::new(FileHandler),
            Arc::new(FileUsageHandler),
            Arc::new(SenderUploadsHandler),
            Arc::new(SenderListHandler),
        ];
        let cluster =
            twins::cluster_with(Arc::clone(&relay), HandlerRegistry::new(handlers).unwrap());
        let store = FileStore {
            entities: cluster.entities,
            blobs: blobs.clone(),
            relay: relay.clone(),
            env: cluster.env,
            step_timeout: HOUR,
            blob_list_cache: Arc::default(),
            lost_chunks: Arc::default(),
        };
        Self { store, blobs, relay }
    }

    async fn upload(
        &self,
        number: u8,
        incoming: IncomingChunk,
    ) -> Result<UploadProgress, &'static str> {
        let data = vec![number; incoming.bytes as usize].into();
        let added = self.store.persist_chunk(&file(number), incoming, data).await;
        added.map_err(|problem| problem.code().as_str())
    }
}

#[tokio::test]
async fn concurrent_uploads_of_one_chunk_leave_one_blob() {
    let fixture = Fixture::new();
    // All are under way before one of them is taken.
    let guard = fixture.blobs.write_gate.write().await;
    let file = file(0);
    let sent = (0..6).map(|number| {
        let incoming = IncomingChunk { hash: [number / 2; 16], ..chunk("bob", 10) };
        fixture.store.persist_chunk(&file, incoming, vec![number / 2; 10].into())
    });
    let (results, ()) = tokio::join!(join_all(sent), async { drop(guard) });
    let accepted = results.iter().filter(|result| result.is_ok()).count();
    assert_eq!(accepted, 2, "one, and one that was the same");
    assert_eq!(fixture.blobs.total_bytes(), 10);
}

#[tokio::test]
async fn rejected_chunk_stores_no_data() {
    let fixture = Fixture::new();
    assert_eq!(fixture.upload(1, chunk("nobody", 600_000)).await, Err("mailbox_full"));
    let block = ContactChange::Set(device("alice"), Some(ContactState::Blocked));
    fixture
        .relay
        .update_contacts(&device("bob"), block, None, fixture.store.deadline())
        .await
        .unwrap();
    assert_eq!(fixture.upload(1, chunk("bob", 10)).await, Err("not_accepted"));
    let unblock = ContactChange::Set(device("alice"), None);
    fixture
        .relay
        .update_contacts(&device("bob"), unblock, None, fixture.store.deadline())
        .await
        .unwrap();

    fixture.relay.update_client_policy(|policy| policy.max_sender_file_bytes = 100);
    assert_eq!(fixture.upload(1, chunk("bob", 101)).await, Err("files_full"));
    assert_eq!(fixture.blobs.total_bytes(), 0);
    assert!(fixture.upload(1, chunk("bob", 60)).await.is_ok());
    assert_eq!(fixture.upload(2, chunk("bob", 60)).await, Err("files_full"));
    fixture.relay.set_quota("alice", Quota { file_bytes: Some(0), ..Quota::default() });
    assert!(fixture.upload(2, chunk("bob", 60)).await.is_ok());
    assert_eq!(fixture.blobs.total_bytes(), 120);
}

#[tokio::test]
async fn file_for_unregistered_id_expires_after_one_day() {
    let fixture = Fixture::new();
    assert!(fixture.upload(1, chunk("nobody", 10)).await.is_ok());
    let read =
        |txn: &mut Transaction<'_>| Ok::<_, TxnError>((txn.get::<rows::FileRow>("")?, txn.now()?));
    let (file, now_ms) =
        fixture.store.entities.read(&file(1), fixture.store.deadline(), read).await.unwrap();
    let remaining = Duration::from_millis(file.unwrap().expires_ms - now_ms);
    assert!(remaining <= 24 * HOUR && remaining > 23 * HOUR, "{remaining:?}");
}

#[tokio::test]
async fn quota_applies_to_recipient_added_later() {
    let fixture = Fixture::new();
    let mut unaddressed = chunk("nobody", 600_000);
    unaddressed.attributes.recipient = None;
    assert!(fixture.upload(1, unaddressed).await.is_ok());
    assert_eq!(fixture.upload(1, chunk("nobody", 600_000)).await, Err("mailbox_full"));
    let result = fixture.store.assign_recipients(&file(1), &[device("nobody")]).await;
    assert_eq!(result.unwrap_err().code().as_str(), "mailbox_full");
    assert!(fixture.upload(1, chunk("bob", 600_000)).await.is_ok());
}

#[tokio::test]
async fn message_matches_file_in_either_order_across_restart() {
    let (fixture, alice, bob) = (Fixture::new(), device("alice"), device("bob"));
    let store = &fixture.store;
    let upload = |name: &str| {
        let id = MessageId::new(name).unwrap();
        let file = chunked_file_id(&store.entities, &alice, &id).unwrap();
        (id, rows::file_entity(&hex::encode(file)).unwrap())
    };
    let upload_unaddressed = async |file: &EntityId| {
        let mut incoming = IncomingChunk { total_chunks: 1, ..chunk("bob", 10) };
        incoming.attributes.recipient = None;
        incoming.message_id = MessageId::new(file.key.as_str()).unwrap();
        let progress = store.persist_chunk(file, incoming, vec![7; 10].into()).await.unwrap();
        assert!(progress.is_complete && progress.is_unaddressed);
        store.match_unaddressed_file(file, &alice).await.unwrap();
        store.notify_recipients(file).await.unwrap();
    };
    let (first_id, first) = upload("first");
    upload_unaddressed(&first).await;
    assert_eq!(fixture.relay.pending("bob"), 0);
    let matcher = UploadMatcher::default();
    matcher.refresh_senders(store).await;
    matcher.on_message_sent(store, &alice, (&first_id, &bob));
    fixture.relay.wait_until(|relay| relay.pending("bob") == 1).await;

    let (second_id, second) = upload("second");
    matcher.on_message_sent(store, &alice, (&second_id, &bob));
    let read = |txn: &mut Transaction<'_>| register_file(txn, second.key.as_str());
    while store
        .entities
        .read(&uploads_entity(&alice), store.deadline(), read)
        .await
        .unwrap()
        .1
        .is_empty()
    {
        tokio::task::yield_now().await;
    }
    drop(matcher);
    upload_unaddressed(&second).await;
    assert_eq!(fixture.relay.pending("bob"), 2);
}

#[tokio::test(start_paused = true)]
async fn full_recipient_does_not_block_other_files() {
    let (fixture, alice) = (Fixture::new(), device("alice"));
    fixture.relay.device("carol");
    let store = &fixture.store;
    let uploads = ["large", "small"].map(|name| {
        let id = MessageId::new(name).unwrap();
        let file = chunked_file_id(&store.entities, &alice, &id).unwrap();
        (id, rows::file_entity(&hex::encode(file)).unwrap())
    });
    for ((_, file), bytes) in uploads.iter().zip([2 << 20, 10]) {
        let mut incoming = IncomingChunk { total_chunks: 1, ..chunk("bob", bytes) };
        incoming.attributes.recipient = None;
        store.persist_chunk(file, incoming, vec![7; bytes as usize].into()).await.unwrap();
        store.match_unaddressed_file(file, &alice).await.unwrap();
    }
    let matcher = UploadMatcher::default();
    matcher.refresh_senders(store).await;
    let start = Instant::now();
    // Of an id that is nobody's no mailbox takes as much.
    matcher.on_message_sent(store, &alice, (&uploads[0].0, &device("nobody")));
    tokio::time::sleep(Duration::from_secs(10)).await;
    matcher.on_message_sent(store, &alice, (&uploads[1].0, &device("carol")));
    fixture.relay.wait_until(|relay| relay.pending("carol") == 1).await;
    assert!(start.elapsed() < Duration::from_secs(60), "{:?}", start.elapsed());
    assert_eq!(fixture.relay.pending("nobody"), 0);
    fixture.relay.device("nobody");
    fixture.relay.wait_until(|relay| relay.pending("nobody") == 1).await;
}

#[test]
fn retryable_error_wins_over_permanent_error() {
    for retryable_first in [true, false] {
        let retryable = || Problem::from(RelayError::Unavailable);
        let permanent = || Problem::from(RelayError::NotAccepted);
        let errors =
            if retryable_first { [retryable(), permanent()] } else { [permanent(), retryable()] };
        let result = errors.into_iter().fold(Ok(()), prefer_retryable);
        assert!(result.unwrap_err().retry_after_seconds().is_some());
    }
}
