//! Tests for authorizing and revoking subkeys.

use heliograph_mosaic_wire::{
    FilterElement, Kind, Record, RecordDraft, ResultCode, SecretKey, Tag, Timestamp,
};

use crate::{
    DIRECT_MESSAGE, TestNode,
    blobs::{PICTURE, can_download_picture, upload_picture},
    draft, get, now, publish, query, submit, user_key,
};

/// Returns a key schedule (list of subkeys) with user 2's key as its only subkey. `marker` and
/// `since` set whether and from when the subkey is revoked. `attester` is the key that signs the
/// statement that the subkey belongs to `master`.
pub(crate) fn schedule(
    master: &SecretKey,
    time: u64,
    (marker, since): (u8, u64),
    attester: &SecretKey,
) -> Record {
    let key = user_key(2).public_key();
    let attestation =
        [&[0x2c, 0x28, 0x98, 0xf5, 0x8b, 0, 64, 0][..], &key.0, &master.public_key().0].concat();
    let header = [1, 0, 152, 0, marker, 0, 0, 0];
    let entry =
        [&header[..], &Timestamp(since).to_bytes(), &attestation, &attester.sign(&attestation)]
            .concat();
    let (kind, tags) = (Kind::KEY_SCHEDULE, &Tag::subkey(&key));
    RecordDraft { kind, tags, ..draft(master, time, &entry) }.sign(master).unwrap()
}

#[tokio::test]
async fn subkey_upload_belongs_to_user_only_if_attested_in_the_current_schedule() {
    for (attester, is_attested) in [(user_key(1), false), (user_key(2), true)] {
        let (node, master) = (TestNode::start().await, user_key(1));
        let connection = node.connect(None).await;
        for (time, attester) in [(2, &attester), (1, &user_key(2))] {
            let schedule = schedule(&master, time, (0, 0), attester);
            assert_eq!(submit(&connection, &schedule).await, ResultCode::ACCEPTED);
        }
        assert_eq!(upload_picture(&node, Some(2), PICTURE).await, ResultCode::ACCEPTED);
        let withdraw_all =
            RecordDraft { kind: Kind::WITHDRAWAL, ..draft(&master, now().0, &node.key.0) };
        publish(&connection, &withdraw_all, &master).await;
        assert_eq!(can_download_picture(&node, None).await, !is_attested);
    }
}

#[tokio::test]
async fn subkey_revocation_applies_by_time_of_receipt() {
    const HOUR: u64 = 3600 * 1_000_000_000;
    let node = TestNode::start().await;
    let (master, subkey, friend) = (user_key(1), user_key(2), user_key(3));
    let connection = node.connect(Some(&subkey)).await;
    let schedule = async |time, marker: u8, since: u64| {
        let schedule = schedule(&master, time, (marker, since), &subkey);
        assert_eq!(submit(&connection, &schedule).await, ResultCode::ACCEPTED);
    };
    let tags = &Tag::notify(&master.public_key());
    let message = RecordDraft { kind: DIRECT_MESSAGE, tags, ..draft(&friend, 1, b"for you") };
    let message = publish(&connection, &message, &friend).await;
    let inbox = [FilterElement::IncludedTags(tags.clone().into())];
    let can_read = async || !query(&connection, 0, &inbox).await.0.is_empty();
    assert!(!can_read().await, "an unauthorized subkey should not read the inbox");

    schedule(1, 0x41, now().0 + HOUR).await;
    assert!(can_read().await);
    assert_eq!(
        query(&connection, 0, &[FilterElement::Kinds(vec![DIRECT_MESSAGE])]).await.0.len(),
        1
    );
    let profile =
        |time| RecordDraft { kind: Kind(0b1110), nonce: [1; 8], ..draft(&master, time, b"me") };
    publish(&connection, &profile(now().0 + HOUR / 2), &subkey).await;
    let by_author = get(&node.connect(Some(&friend)).await, &[message.id()]).await;
    assert_eq!(by_author.1, ResultCode::NOT_FOUND);
    let post = publish(&connection, &draft(&master, 5, b"dated back"), &subkey).await;
    let is_served = async || get(&connection, &[post.id()]).await.1 == ResultCode::SUCCESS;

    schedule(2, 0x41, now().0 - HOUR).await;
    assert!(
        !is_served().await,
        "a backdated record received after the revocation should be hidden"
    );
    assert!(!can_read().await);
    let more = draft(&master, 6, b"more").sign(&subkey).unwrap();
    assert_eq!(submit(&connection, &more).await, ResultCode::UNAUTHORIZED);

    schedule(3, 0x41, now().0 + 1).await;
    assert!(is_served().await, "a record received before the revocation should be served");
    schedule(4, 0x40, now().0).await;
    assert!(!is_served().await, "records of a fully revoked subkey should be hidden");
    publish(
        &connection,
        &RecordDraft { kind: Kind::KEY_SCHEDULE, ..draft(&master, 5, b"") },
        &master,
    )
    .await;
    assert!(!is_served().await, "a revocation should persist after a schedule omits the subkey");
    // Before it was revoked, the subkey signed a version of the user's profile with a future
    // timestamp. Publish a version signed by the master key. The server must accept this version,
    // although its timestamp is older.
    publish(&connection, &profile(now().0), &master).await;
}

#[tokio::test]
async fn subkey_that_is_attested_for_two_users_cannot_upload() {
    for (attester, expected) in [(3, ResultCode::ACCEPTED), (2, ResultCode::UNAUTHORIZED)] {
        let node = TestNode::start().await;
        let connection = node.connect(None).await;
        for (master, attester) in [(1, 2), (3, attester)] {
            let schedule = schedule(&user_key(master), 1, (0, 0), &user_key(attester));
            assert_eq!(submit(&connection, &schedule).await, ResultCode::ACCEPTED);
        }
        assert_eq!(upload_picture(&node, Some(2), PICTURE).await, expected);
    }
}
