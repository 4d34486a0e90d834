//! Keys that a user vouches for.

use heliograph_mosaic_wire::{Draft, Element, Kind, Outcome, Record, SecretKey, Tag, Timestamp};

use crate::{
    LETTER, Node,
    blobs::{PICTURE, bring, gets},
    draft, get, now, publish, query, submit, user,
};

/// A schedule that lists the second user's key, with this marker and time; `attester` signs for that key.
pub(crate) fn schedule(
    master: &SecretKey,
    at: u64,
    (marker, since): (u8, u64),
    attester: &SecretKey,
) -> Record {
    let key = user(2).public();
    let said = [&[0x2c, 0x28, 0x98, 0xf5, 0x8b, 0, 64, 0][..], &key.0, &master.public().0].concat();
    let head = [1, 0, 152, 0, marker, 0, 0, 0];
    let entry = [&head[..], &Timestamp(since).bytes(), &said, &attester.sign(&said)].concat();
    let (kind, tags) = (Kind::KEY_SCHEDULE, &Tag::subkey(&key));
    Draft { kind, tags, ..draft(master, at, &entry) }.sign(master).unwrap()
}

#[tokio::test]
async fn what_a_key_brings_is_its_users_only_where_it_says_so_itself() {
    for (attester, is_theirs) in [(user(1), false), (user(2), true)] {
        let (node, master) = (Node::start().await, user(1));
        let connection = node.connect(None).await;
        assert_eq!(
            submit(&connection, &schedule(&master, 1, (0, 0), &attester)).await,
            Outcome::ACCEPTED
        );
        assert_eq!(bring(&node, Some(2), PICTURE).await, Outcome::ACCEPTED);
        let everything = Draft { kind: Kind::WITHDRAWAL, ..draft(&master, now().0, &node.key.0) };
        publish(&connection, &everything, &master).await;
        assert_eq!(gets(&node, None).await, !is_theirs);
    }
}

#[tokio::test]
async fn a_subkey_reads_and_signs_until_it_is_revoked_by_the_time_of_receipt() {
    const HOUR: u64 = 3600 * 1_000_000_000;
    let node = Node::start().await;
    let (master, phone, friend) = (user(1), user(2), user(3));
    let connection = node.connect(Some(&phone)).await;
    let schedule = async |at, marker: u8, since: u64| {
        let schedule = schedule(&master, at, (marker, since), &phone);
        assert_eq!(submit(&connection, &schedule).await, Outcome::ACCEPTED);
    };
    let tags = &Tag::notify(&master.public());
    let letter = Draft { kind: LETTER, tags, ..draft(&friend, 1, b"for you") };
    let letter = publish(&connection, &letter, &friend).await;
    let inbox = [Element::Included(tags.clone().into())];
    let reads = async || !query(&connection, 0, &inbox).await.0.is_empty();
    assert!(!reads().await, "nobody vouches for it yet");

    schedule(1, 0x41, now().0 + HOUR).await;
    assert!(reads().await);
    assert_eq!(query(&connection, 0, &[Element::Kinds(vec![LETTER])]).await.0.len(), 1);
    let profile = |at| Draft { kind: Kind(0b1110), nonce: [1; 8], ..draft(&master, at, b"me") };
    publish(&connection, &profile(now().0 + HOUR / 2), &phone).await;
    let by_author = get(&node.connect(Some(&friend)).await, &[letter.id()]).await;
    assert_eq!(by_author.1, Outcome::NOT_FOUND);
    let post = publish(&connection, &draft(&master, 5, b"dated back"), &phone).await;
    let is_served = async || get(&connection, &[post.id()]).await.1 == Outcome::SUCCESS;

    schedule(2, 0x41, now().0 - HOUR).await;
    assert!(!is_served().await, "it came after the key was stolen, whatever it says");
    assert!(!reads().await);
    let more = draft(&master, 6, b"more").sign(&phone).unwrap();
    assert_eq!(submit(&connection, &more).await, Outcome::UNAUTHORIZED);

    schedule(3, 0x41, now().0 + 1).await;
    assert!(is_served().await, "it came before");
    schedule(4, 0x40, now().0).await;
    assert!(!is_served().await, "the key never counted");
    publish(&connection, &Draft { kind: Kind::KEY_SCHEDULE, ..draft(&master, 5, b"") }, &master)
        .await;
    assert!(!is_served().await, "nor does it once nobody speaks of it any more");
    // What the thief dated ahead is not in the way.
    publish(&connection, &profile(now().0), &master).await;
}
