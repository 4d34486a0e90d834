use futures_util::future::join_all;
use heliograph_contracts::{
    ContactChange, ContactState, Quota,
    entities::{Domain, Domains, Stop},
    model::{MessageId, Priority},
    twins::{self, InMemoryBlobs, InMemoryRelay},
};

use super::*;
use crate::files::{Claims, Files, Senders, Stored, Uploads, claims::chunked, rules::About};

const HOUR: Duration = Duration::from_secs(60 * 60);

struct Bench {
    store: Store,
    blobs: Arc<InMemoryBlobs>,
    relay: Arc<InMemoryRelay>,
}

fn device(name: &str) -> DeviceId {
    DeviceId::new(name).unwrap()
}

fn file(number: u8) -> EntityId {
    rows::file(&format!("{number:032x}")).unwrap()
}

/// The first of two chunks of so many bytes.
fn chunk(recipient: &str, bytes: u64) -> Arrival {
    Arrival {
        sender: device("alice"),
        is_newcomer: false,
        message_id: MessageId::new("m").unwrap(),
        upload_id: "u".into(),
        total: 2,
        index: 0,
        bytes,
        hash: [0; 16],
        about: About {
            recipient: Some(device(recipient)),
            name: None,
            mime: None,
            priority: Priority::Normal,
            ttl: 100 * 24 * HOUR,
            wants_receipt: false,
        },
    }
}

impl Bench {
    fn new() -> Self {
        let (blobs, relay) = (Arc::<InMemoryBlobs>::default(), Arc::<InMemoryRelay>::default());
        for name in ["alice", "bob"] {
            relay.device(name);
        }
        let domains: [Arc<dyn Domain>; 4] =
            [Arc::new(Files), Arc::new(Stored), Arc::new(Uploads), Arc::new(Senders)];
        let cluster = twins::over(Arc::clone(&relay), Domains::new(domains).unwrap());
        let store = Store {
            entities: cluster.entities,
            blobs: blobs.clone(),
            relay: relay.clone(),
            surroundings: cluster.surroundings,
            step_timeout: HOUR,
            fetched: Arc::default(),
            lost: Arc::default(),
        };
        Self { store, blobs, relay }
    }

    async fn come(&self, number: u8, arrival: Arrival) -> Result<Progress, &'static str> {
        let data = vec![number; arrival.bytes as usize].into();
        let added = self.store.add(&file(number), arrival, data).await;
        added.map_err(|problem| problem.code().as_str())
    }
}

#[tokio::test]
async fn what_is_written_in_vain_leaves_nothing() {
    let bench = Bench::new();
    // All are under way before one of them is taken.
    let held = bench.blobs.hold.write().await;
    let file = file(0);
    let sent = (0..6).map(|number| {
        let arrival = Arrival { hash: [number / 2; 16], ..chunk("bob", 10) };
        bench.store.add(&file, arrival, vec![number / 2; 10].into())
    });
    let (answers, ()) = tokio::join!(join_all(sent), async { drop(held) });
    let taken = answers.iter().filter(|answer| answer.is_ok()).count();
    assert_eq!(taken, 2, "one, and one that was the same");
    assert_eq!(bench.blobs.bytes(), 10);
}

#[tokio::test]
async fn nothing_is_kept_that_there_is_no_room_for() {
    let bench = Bench::new();
    assert_eq!(bench.come(1, chunk("nobody", 600_000)).await, Err("mailbox_full"));
    let block = ContactChange::Set(device("alice"), Some(ContactState::Blocked));
    bench.relay.change_contacts(&device("bob"), block, None, bench.store.deadline()).await.unwrap();
    assert_eq!(bench.come(1, chunk("bob", 10)).await, Err("not_accepted"));
    let unblock = ContactChange::Set(device("alice"), None);
    bench
        .relay
        .change_contacts(&device("bob"), unblock, None, bench.store.deadline())
        .await
        .unwrap();

    bench.relay.set_terms(|terms| terms.sender_file_bytes_max = 100);
    assert_eq!(bench.come(1, chunk("bob", 101)).await, Err("files_full"));
    assert_eq!(bench.blobs.bytes(), 0);
    assert!(bench.come(1, chunk("bob", 60)).await.is_ok());
    assert_eq!(bench.come(2, chunk("bob", 60)).await, Err("files_full"));
    bench.relay.set_quota("alice", Quota { file_bytes: Some(0), ..Quota::default() });
    assert!(bench.come(2, chunk("bob", 60)).await.is_ok());
    assert_eq!(bench.blobs.bytes(), 120);
}

#[tokio::test]
async fn a_file_for_an_id_that_is_nobodys_stays_for_a_day() {
    let bench = Bench::new();
    assert!(bench.come(1, chunk("nobody", 10)).await.is_ok());
    let read = |rows: &mut Rows<'_>| Ok::<_, Stop>((rows.get::<rows::File>("")?, rows.now()?));
    let (file, now_ms) =
        bench.store.entities.read(&file(1), bench.store.deadline(), read).await.unwrap();
    let left = Duration::from_millis(file.unwrap().expires_ms - now_ms);
    assert!(left <= 24 * HOUR && left > 23 * HOUR, "{left:?}");
}

#[tokio::test]
async fn a_recipient_who_is_named_later_meets_the_same_rules() {
    let bench = Bench::new();
    let mut unnamed = chunk("nobody", 600_000);
    unnamed.about.recipient = None;
    assert!(bench.come(1, unnamed).await.is_ok());
    assert_eq!(bench.come(1, chunk("nobody", 600_000)).await, Err("mailbox_full"));
    let found = bench.store.address(&file(1), &[device("nobody")]).await;
    assert_eq!(found.unwrap_err().code().as_str(), "mailbox_full");
    assert!(bench.come(1, chunk("bob", 600_000)).await.is_ok());
}

#[tokio::test]
async fn a_message_finds_its_file_before_and_after_though_its_node_restarts() {
    let (bench, alice, bob) = (Bench::new(), device("alice"), device("bob"));
    let store = &bench.store;
    let upload = |name: &str| {
        let id = MessageId::new(name).unwrap();
        let file = chunked(&store.entities, &alice, &id).unwrap();
        (id, rows::file(&hex::encode(file)).unwrap())
    };
    let come = async |file: &EntityId| {
        let mut arrival = Arrival { total: 1, ..chunk("bob", 10) };
        arrival.about.recipient = None;
        arrival.message_id = MessageId::new(file.key.as_str()).unwrap();
        let progress = store.add(file, arrival, vec![7; 10].into()).await.unwrap();
        assert!(progress.is_whole && progress.is_seeking);
        store.seek(file, &alice).await.unwrap();
        store.tell(file).await.unwrap();
    };
    let (after, first) = upload("first");
    come(&first).await;
    assert_eq!(bench.relay.pending("bob"), 0);
    let node = Claims::default();
    node.look(store).await;
    node.note(store, &alice, (&after, &bob));
    bench.relay.until(|relay| relay.pending("bob") == 1).await;

    let (before, second) = upload("second");
    node.note(store, &alice, (&before, &bob));
    let known = |rows: &mut Rows<'_>| seek(rows, second.key.as_str());
    while store.entities.read(&uploads(&alice), store.deadline(), known).await.unwrap().1.is_empty()
    {
        tokio::task::yield_now().await;
    }
    drop(node);
    come(&second).await;
    assert_eq!(bench.relay.pending("bob"), 2);
}

#[tokio::test(start_paused = true)]
async fn one_recipient_holds_up_no_other_file() {
    let (bench, alice) = (Bench::new(), device("alice"));
    bench.relay.device("carol");
    let store = &bench.store;
    let uploads = ["large", "small"].map(|name| {
        let id = MessageId::new(name).unwrap();
        let file = chunked(&store.entities, &alice, &id).unwrap();
        (id, rows::file(&hex::encode(file)).unwrap())
    });
    for ((_, file), bytes) in uploads.iter().zip([2 << 20, 10]) {
        let mut arrival = Arrival { total: 1, ..chunk("bob", bytes) };
        arrival.about.recipient = None;
        store.add(file, arrival, vec![7; bytes as usize].into()).await.unwrap();
        store.seek(file, &alice).await.unwrap();
    }
    let node = Claims::default();
    node.look(store).await;
    let began = Instant::now();
    // Of an id that is nobody's no mailbox takes as much.
    node.note(store, &alice, (&uploads[0].0, &device("nobody")));
    tokio::time::sleep(Duration::from_secs(10)).await;
    node.note(store, &alice, (&uploads[1].0, &device("carol")));
    bench.relay.until(|relay| relay.pending("carol") == 1).await;
    assert!(began.elapsed() < Duration::from_secs(60), "{:?}", began.elapsed());
    assert_eq!(bench.relay.pending("nobody"), 0);
    bench.relay.device("nobody");
    bench.relay.until(|relay| relay.pending("nobody") == 1).await;
}

#[test]
fn who_can_be_told_later_is_not_given_up_for_another() {
    for later_first in [true, false] {
        let later = || Problem::from(RelayError::Unavailable);
        let never = || Problem::from(RelayError::NotAccepted);
        let errors = if later_first { [later(), never()] } else { [never(), later()] };
        let told = errors.into_iter().fold(Ok(()), worth_another_try);
        assert!(told.unwrap_err().retry_after_seconds().is_some());
    }
}
