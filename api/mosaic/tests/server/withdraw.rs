//! What users take back.

use heliograph_mosaic_client::Connection;
use heliograph_mosaic_wire::{
    Draft, Element, Kind, Outcome, PublicKey, Reference, SecretKey, Tag, Timestamp,
};

use crate::{
    Node,
    blobs::{PICTURE, bring, gets},
    draft, get, now, publish, query, submit, user,
};

async fn withdraw(connection: &Connection, of: &SecretKey, what: &[Reference]) -> Outcome {
    withdraw_at(connection.server(), connection, of, what).await
}

async fn withdraw_at(
    server: PublicKey,
    connection: &Connection,
    of: &SecretKey,
    what: &[Reference],
) -> Outcome {
    let payload: Vec<u8> =
        server.0.into_iter().chain(what.iter().flat_map(|name| name.0)).collect();
    let request = Draft { timestamp: now(), kind: Kind::WITHDRAWAL, ..draft(of, 0, &payload) };
    submit(connection, &request.sign(of).unwrap()).await
}

#[tokio::test]
async fn what_its_author_takes_back_is_gone_for_good() {
    let (node, author, other) = (Node::start().await, user(1), user(2));
    let connection = node.connect(None).await;
    let tags = Tag::notify(&other.public());
    let post = Draft { tags: &tags, ..draft(&author, 1, b"too soon") };
    let post = publish(&connection, &post, &author).await;
    let profile = |at, text| Draft { kind: Kind(0xe), nonce: [9; 8], ..draft(&author, at, text) };
    let older = profile(2, b"older").sign(&author).unwrap();
    let newer = publish(&connection, &profile(3, b"newer"), &author).await;
    let large = publish(&connection, &draft(&author, 4, &[7; 50_000]), &author).await;
    let foreign = publish(&connection, &draft(&other, 5, b"not theirs"), &other).await;

    assert_eq!(withdraw(&connection, &author, &[foreign.id()]).await, Outcome::NOT_FOUND);
    let taken = withdraw(&connection, &author, &[post.id(), newer.address()]).await;
    assert_eq!(taken, Outcome::ACCEPTED);
    for gone in [&post, &newer, &older] {
        assert_eq!(submit(&connection, gone).await, Outcome::UNAUTHORIZED);
    }
    let left = [Element::Authors(vec![author.public()])];
    assert_eq!(query(&connection, 0, &left).await, (vec![large.clone()], Outcome::SUCCESS));
    let inbox = [Element::Included(tags.clone().into())];
    while !query(&connection, 0, &inbox).await.0.is_empty() {}

    // What another server was told is not for this one.
    let elsewhere = withdraw_at(other.public(), &connection, &author, &[]).await;
    assert_eq!(elsewhere, Outcome::UNAUTHORIZED);
    let ahead = Timestamp(now().0 + 60_000_000_000);
    let ahead = Draft { timestamp: ahead, ..draft(&author, 0, b"by a clock that is ahead") };
    let ahead = publish(&connection, &ahead, &author).await;
    // More than are removed at once.
    for at in 10..80 {
        publish(&connection, &draft(&author, at, b"one of many"), &author).await;
    }
    assert_eq!(withdraw(&connection, &author, &[]).await, Outcome::ACCEPTED);
    assert_eq!(query(&connection, 0, &left).await, (vec![ahead.clone()], Outcome::SUCCESS));
    assert_eq!(withdraw(&connection, &author, &[ahead.id()]).await, Outcome::ACCEPTED);
    assert_eq!(query(&connection, 0, &left).await, (vec![], Outcome::SUCCESS));
    assert_eq!(submit(&connection, &large).await, Outcome::UNAUTHORIZED);
    assert_eq!(get(&connection, &[foreign.id()]).await, (vec![foreign], Outcome::SUCCESS));
    // What they write from then on is there.
    let later = Draft { timestamp: now(), ..draft(&author, 0, b"a new beginning") };
    publish(&connection, &later, &author).await;
    let nobody = user(3);
    assert_eq!(withdraw(&connection, &nobody, &[]).await, Outcome::NOT_FOUND);
}

#[tokio::test]
async fn a_key_signs_for_nobody_once_they_took_back_what_vouched_for_it() {
    let (node, author, stolen) = (Node::start().await, user(1), user(2));
    let connection = node.connect(None).await;
    let tags = Tag::subkey(&stolen.public());
    let schedule = Draft { kind: Kind::KEY_SCHEDULE, tags: &tags, ..draft(&author, 1, b"") };
    let schedule = publish(&connection, &schedule, &author).await;
    publish(&connection, &draft(&author, 2, b"by the other key"), &stolen).await;
    assert_eq!(withdraw(&connection, &author, &[schedule.id()]).await, Outcome::ACCEPTED);
    let forged = draft(&author, 3, b"not by them").sign(&stolen).unwrap();
    assert_eq!(submit(&connection, &forged).await, Outcome::UNAUTHORIZED);
    assert_eq!(submit(&connection, &schedule).await, Outcome::UNAUTHORIZED);
}

#[tokio::test]
async fn a_blob_goes_with_the_last_who_brought_it_and_their_records_stay() {
    let (node, author) = (Node::start().await, user(1));
    let connection = node.connect(None).await;
    let post = publish(&connection, &draft(&author, 1, b"a post"), &author).await;
    assert_eq!(bring(&node, Some(1), PICTURE).await, Outcome::ACCEPTED);
    assert_eq!(bring(&node, Some(2), PICTURE).await, Outcome::DUPLICATE);
    let picture = [Reference::of_blob(blake3::hash(PICTURE).as_bytes())];
    for (who, outcome, stays) in [
        (3, Outcome::NOT_FOUND, true),
        (1, Outcome::ACCEPTED, true),
        (1, Outcome::NOT_FOUND, true),
        (2, Outcome::ACCEPTED, false),
    ] {
        assert_eq!(withdraw(&connection, &user(who), &picture).await, outcome);
        assert_eq!(gets(&node, None).await, stays);
    }
    assert_eq!(get(&connection, &[post.id()]).await.0, [post]);
}
