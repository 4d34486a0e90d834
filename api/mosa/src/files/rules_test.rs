use heliograph_contracts::entities::{ChangeSet, EntityId, OutboxMessage, TestEntity};

use super::*;

const DAY_MS: u64 = 24 * 60 * 60 * 1000;

fn device(name: &str) -> DeviceId {
    DeviceId::new(name).unwrap()
}

fn entity() -> EntityId {
    rows::file_entity(&"ab".repeat(16)).unwrap()
}

fn incoming_chunk(index: u32, total_chunks: u32, recipient: Option<&str>) -> IncomingChunk {
    IncomingChunk {
        sender: device("alice"),
        is_new_device: false,
        message_id: MessageId::new("m").unwrap(),
        upload_id: "u".into(),
        total_chunks,
        index,
        bytes: 10,
        hash: [index as u8; 16],
        attributes: FileAttributes {
            recipient: recipient.map(device),
            name: None,
            mime: None,
            priority: Priority::Normal,
            ttl: Duration::from_secs(30 * 24 * 60 * 60),
            wants_receipt: false,
        },
    }
}

fn uploaded(number: u32) -> UploadedBlob {
    let mut id = [0; 16];
    id[..4].copy_from_slice(&number.to_be_bytes());
    let blob = Blob { id, key: [2; 32], bytes: 10 };
    UploadedBlob { blob, root: [0; 32], replicas: vec![1], from_new_device: false }
}

fn upload(
    file: &mut TestEntity,
    incoming: &IncomingChunk,
) -> Result<(UploadProgress, ChangeSet), FileError> {
    let op = |txn: &mut Transaction<'_>| {
        add_chunk(txn, incoming, Duration::MAX, Some(&uploaded(incoming.index)))
    };
    file.transact(op).map(|(progress, change)| (progress.unwrap(), change))
}

/// Who is to be told, and what. They are told.
fn notify_recipients(file: &mut TestEntity) -> Vec<(String, String)> {
    let Some(pending) = file.transact(pending_notifications).unwrap().0 else { return Vec::new() };
    let notify = |recipient: &DeviceId| {
        file.transact(|txn| mark_notified(txn, recipient)).unwrap();
        (recipient.as_str().to_owned(), pending.extra_fields.clone())
    };
    pending.recipients.iter().map(notify).collect()
}

/// By how much the sender's account changes.
fn usage_delta(change: &ChangeSet) -> i64 {
    let delta = |message: &OutboxMessage| match message {
        OutboxMessage::Entity(to, body) if *to == usage_entity(&device("alice")) => Some(
            EntityMessage::new(entity(), body.clone()).decode::<UsageUpdate>().unwrap().delta_bytes,
        ),
        _ => None,
    };
    change.outbox.iter().filter_map(delta).sum()
}

/// After how many days it ends, where that changes.
fn expiry_days(change: &ChangeSet) -> Option<u64> {
    let timer = change.timers.iter().find(|timer| timer.name == "over");
    timer.and_then(|timer| timer.schedule.as_ref()).map(|(after_ms, _)| after_ms / DAY_MS)
}

#[test]
fn reordered_and_duplicate_chunks_notify_each_recipient_once() {
    let mut file = TestEntity::new(entity());
    let (progress, change) = upload(&mut file, &incoming_chunk(3, 3, Some("bob"))).unwrap();
    let (is_complete, is_duplicate, is_unaddressed) = (false, false, false);
    assert_eq!(
        progress,
        UploadProgress {
            received_chunks: 1,
            is_complete,
            is_duplicate,
            references_blob: true,
            is_unaddressed
        }
    );
    assert_eq!((notify_recipients(&mut file), usage_delta(&change)), (vec![], 10));
    assert_eq!(
        file.transact(|txn| missing_chunks(txn, 3, 3)).unwrap().0,
        [1, 2],
        "who counts from 1"
    );
    assert_eq!(file.transact(|txn| missing_chunks(txn, 3, 2)).unwrap().0, [0, 1, 2]);

    let duplicate = incoming_chunk(3, 3, None);
    let (progress, change) =
        file.transact(|txn| add_chunk(txn, &duplicate, Duration::MAX, None)).unwrap();
    assert!(progress.unwrap().is_duplicate && change.is_empty());
    let new = file
        .transact(|txn| add_chunk(txn, &incoming_chunk(1, 3, None), Duration::MAX, None))
        .unwrap()
        .0;
    assert_eq!(new, None, "it has to be uploaded first");

    let mut named = incoming_chunk(1, 3, None);
    named.attributes.name = Some("the \"sea\".jpg".into());
    upload(&mut file, &named).unwrap();
    assert!(upload(&mut file, &incoming_chunk(2, 3, None)).unwrap().0.is_complete);
    let expected = r#""file_name":"the \"sea\".jpg","upload_id":"u","size":30"#;
    assert_eq!(notify_recipients(&mut file), [("bob".to_owned(), expected.to_owned())]);

    // Another one learns of it later, and nobody twice.
    assert!(!upload(&mut file, &incoming_chunk(2, 3, Some("carol"))).unwrap().0.is_duplicate);
    assert_eq!(notify_recipients(&mut file), [("carol".to_owned(), expected.to_owned())]);
    let (progress, change) = upload(&mut file, &incoming_chunk(2, 3, Some("carol"))).unwrap();
    assert!(progress.is_duplicate && change.is_empty());
    assert_eq!(notify_recipients(&mut file), []);
}

#[test]
fn unaddressed_file_expires_early_until_recipient_is_added() {
    let mut file = TestEntity::new(entity());
    for index in 0..2 {
        let (progress, change) = upload(&mut file, &incoming_chunk(index, 2, None)).unwrap();
        assert_eq!(
            (progress.is_unaddressed, expiry_days(&change)),
            (true, Some(1)),
            "it goes after a day"
        );
    }
    assert_eq!(notify_recipients(&mut file), []);
    let days = |days| Duration::from_millis(days * DAY_MS);
    let cases = [
        ("nobody", 1, 1, Some(1)),
        ("nobody-else", 1, 1, None),
        ("bob", 100, 1, Some(30)),
        ("bob", 100, 0, None),
        ("carol", 100, 1, Some(30)),
    ];
    for (name, ttl_days, notified, expected_days) in cases {
        let change =
            file.transact(|txn| add_recipients(txn, &[(device(name), days(ttl_days))])).unwrap().1;
        assert_eq!(
            (notify_recipients(&mut file).len(), expiry_days(&change)),
            (notified, expected_days),
            "{name}"
        );
    }
    for name in ["nobody", "nobody-else"] {
        file.transact(|txn| remove_rejecting_recipient(txn, &device(name))).unwrap();
    }
    assert!(!upload(&mut file, &incoming_chunk(0, 2, None)).unwrap().0.is_unaddressed);
    // Who takes nothing from its sender is no reason to keep it.
    for (name, expected_days) in [("bob", None), ("carol", Some(1))] {
        let change = file.transact(|txn| remove_rejecting_recipient(txn, &device(name))).unwrap().1;
        assert_eq!(expiry_days(&change), expected_days, "{name}");
    }
}

#[test]
fn recipient_beyond_limit_is_rejected() {
    let mut file = TestEntity::new(entity());
    for number in 0..MAX_RECIPIENTS {
        upload(&mut file, &incoming_chunk(0, 2, Some(&format!("reader-{number}")))).unwrap();
    }
    let result = upload(&mut file, &incoming_chunk(0, 2, Some("one more"))).map(drop);
    assert_eq!(result, Err(FileError::TooManyRecipients));
}

#[test]
fn conflicting_or_oversized_chunk_is_rejected() {
    let mut file = TestEntity::new(entity());
    upload(&mut file, &incoming_chunk(0, 2, None)).unwrap();
    let other = IncomingChunk { hash: [9; 16], ..incoming_chunk(0, 2, None) };
    assert_eq!(upload(&mut file, &other).map(drop), Err(FileError::Conflict));
    assert_eq!(upload(&mut file, &incoming_chunk(1, 3, None)).map(drop), Err(FileError::Conflict));
    assert_eq!(
        upload(&mut file, &incoming_chunk(2, 2, None)).map(drop),
        Err(FileError::Conflict),
        "from 0"
    );
    let large = IncomingChunk { bytes: MAX_FILE_BYTES, ..incoming_chunk(1, 2, None) };
    assert_eq!(
        file.transact(|txn| add_chunk(txn, &large, Duration::MAX, None)).map(drop),
        Err(FileError::TooLarge)
    );
    upload(&mut file, &incoming_chunk(1, 2, None)).unwrap();
    assert_eq!(
        upload(&mut file, &incoming_chunk(2, 2, None)).map(drop),
        Err(FileError::Conflict),
        "it is whole"
    );
}

#[test]
fn only_sender_and_recipients_can_download_complete_file() {
    let mut file = TestEntity::new(entity());
    let find = |file: &mut TestEntity, name: &str| {
        file.transact(|txn| super::find_downloadable(txn, &device(name))).unwrap().0
    };
    upload(&mut file, &incoming_chunk(1, 2, Some("bob"))).unwrap();
    assert!(find(&mut file, "bob").is_none());
    upload(&mut file, &incoming_chunk(0, 2, None)).unwrap();
    assert!(find(&mut file, "bob").unwrap().1 && !find(&mut file, "alice").unwrap().1);
    assert_eq!(file.transact(list_blobs).unwrap().0, [uploaded(0).blob, uploaded(1).blob]);
    assert!(find(&mut file, "carol").is_none());
}

#[test]
fn expiry_shortens_after_all_recipients_download() {
    let mut file = TestEntity::new(entity());
    let (_, change) = upload(&mut file, &incoming_chunk(0, 1, Some("bob"))).unwrap();
    assert_eq!(expiry_days(&change), Some(30));
    let (_, change) = upload(&mut file, &incoming_chunk(0, 1, Some("carol"))).unwrap();
    assert_eq!(expiry_days(&change), Some(30));
    let fetch = |file: &mut TestEntity, name: &str| {
        expiry_days(&file.transact(|txn| record_download(txn, &device(name), &(0..10))).unwrap().1)
    };
    assert_eq!((fetch(&mut file, "bob"), fetch(&mut file, "alice")), (None, None));
    // A player looks at the end of a film first.
    for (range, days) in [(8..10, None), (0..3, None), (2..7, None), (3..4, None), (7..8, Some(7))]
    {
        let ((), change) =
            file.transact(|txn| record_download(txn, &device("carol"), &range)).unwrap();
        assert_eq!(expiry_days(&change), days, "{range:?}");
    }
    let (_, change) = upload(&mut file, &incoming_chunk(0, 1, Some("dave"))).unwrap();
    assert_eq!(expiry_days(&change), Some(30));
}

#[test]
fn large_file_is_deleted_in_batches() {
    let mut file = TestEntity::new(entity());
    let total = 2 * DELETE_BATCH_SIZE as u32;
    for index in 0..total {
        upload(&mut file, &incoming_chunk(index, total, Some("bob"))).unwrap();
    }
    let mut freed = 0;
    let mut expire = |file: &mut TestEntity| {
        let expiry =
            EntityMessage::new(entity(), heliograph_contracts::entities::encode(&FileExpired));
        let ((), change) = file.transact(|txn| FileHandler.on_message(txn, &expiry)).unwrap();
        freed += usage_delta(&change);
        change.timers.iter().any(|timer| timer.schedule.is_some())
    };
    assert!(expire(&mut file));
    assert_eq!(
        upload(&mut file, &incoming_chunk(0, total, None)).map(drop),
        Err(FileError::Expired)
    );
    assert!(expire(&mut file));
    assert!(!expire(&mut file));
    assert!(!expire(&mut file), "nothing is left to forget");
    assert_eq!(freed, -10 * i64::from(total));
    assert_eq!(file.get::<FileRow>("").unwrap(), None);
}

#[test]
fn file_cancelled_for_all_recipients_is_deleted() {
    let (alice, bob, carol) = (device("alice"), device("bob"), device("carol"));
    let mut file = TestEntity::new(entity());
    upload(&mut file, &incoming_chunk(0, 2, Some("bob"))).unwrap();
    upload(&mut file, &incoming_chunk(0, 2, Some("carol"))).unwrap();
    let cancel = |file: &mut TestEntity, name: &DeviceId, recipient: &DeviceId| {
        file.transact(|txn| cancel_for_recipient(txn, name, recipient)).unwrap().0
    };
    assert!(!cancel(&mut file, &bob, &carol), "it is another's");
    assert!(!cancel(&mut file, &alice, &device("dave")));
    assert!(cancel(&mut file, &alice, &carol));
    upload(&mut file, &incoming_chunk(1, 2, None)).unwrap();
    assert_eq!(notify_recipients(&mut file).len(), 1, "bob's is whole");
    assert!(cancel(&mut file, &alice, &bob) && !cancel(&mut file, &alice, &bob));
    let expiry = EntityMessage::new(entity(), heliograph_contracts::entities::encode(&FileExpired));
    let ((), change) = file.transact(|txn| FileHandler.on_message(txn, &expiry)).unwrap();
    assert_eq!(usage_delta(&change), -20);
    assert_eq!(upload(&mut file, &incoming_chunk(0, 2, None)).map(drop), Err(FileError::Expired));
    file.transact(|txn| FileHandler.on_message(txn, &expiry)).unwrap();
    assert_eq!(file.get::<FileRow>("").unwrap(), None);

    // One that is for nobody yet.
    upload(&mut file, &incoming_chunk(0, 2, None)).unwrap();
    assert!(cancel(&mut file, &alice, &bob));
}
