//! Keys that a user vouches for.

use heliograph_mosaic_wire::{Draft, Element, Kind, Outcome, Tag, Timestamp};

use crate::{LETTER, Node, draft, get, now, publish, query, submit, user};

#[tokio::test]
async fn a_subkey_reads_and_signs_until_it_is_revoked_by_the_time_of_receipt() {
    const HOUR: u64 = 3600 * 1_000_000_000;
    let node = Node::start().await;
    let (master, phone, friend) = (user(1), user(2), user(3));
    let connection = node.connect(Some(&phone)).await;
    let schedule = async |at, marker: u8, since: u64| {
        let head = [1, 0, 56, 0, marker, 0, 0, 0];
        let entry = [&head[..], &Timestamp(since).bytes(), &[0; 8], &phone.public().0].concat();
        let (kind, tags) = (Kind::KEY_SCHEDULE, &Tag::subkey(&phone.public()));
        publish(&connection, &Draft { kind, tags, ..draft(&master, at, &entry) }, &master).await;
    };
    let tags = &Tag::notify(&master.public());
    let letter = Draft { kind: LETTER, tags, ..draft(&friend, 1, b"for you") };
    let letter = publish(&connection, &letter, &friend).await;
    let inbox = [Element::Included(tags.clone().into())];
    let reads = async || !query(&connection, 0, &inbox).await.0.is_empty();
    assert!(!reads().await, "nobody vouches for it yet");

    schedule(1, 0x41, now().0 + HOUR).await;
    assert!(reads().await);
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
}
