//! What is too large for a record.

use bytes::Bytes;
use heliograph_mosaic::Config;
use heliograph_mosaic_client::Connection;
use heliograph_mosaic_wire::{Draft, Kind, Message, Outcome, Role, Tag};

use crate::{LETTER, Node, draft, now, publish, user, within};

async fn ask(connection: &Connection, message: &Message) -> Message {
    within(connection.ask(message).await.unwrap().next()).await.unwrap()
}

#[tokio::test]
async fn a_blob_is_found_by_its_hash_and_is_what_that_says() {
    let node = Node::start().await;
    let connection = node.connect(None).await;
    // Of one piece and of several.
    for blob in [b"blob".to_vec(), vec![7; 2_500_000]] {
        let (hash, blob) = (*blake3::hash(&blob).as_bytes(), Bytes::from(blob));
        let gone = Message::BlobResult(Outcome::NOT_FOUND, hash, Bytes::new());
        assert_eq!(ask(&connection, &Message::BlobGet(hash)).await, gone);
        let wrong = Message::BlobSubmission(hash, b"another".to_vec().into());
        let invalid = Message::BlobSubmissionResult(Outcome::INVALID, hash);
        assert_eq!(ask(&connection, &wrong).await, invalid);
        let submission = Message::BlobSubmission(hash, blob.clone());
        for outcome in [Outcome::ACCEPTED, Outcome::DUPLICATE] {
            let result = Message::BlobSubmissionResult(outcome, hash);
            assert_eq!(ask(&connection, &submission).await, result);
        }
        // Behind it other things are said.
        let mut stream = connection.ask(&submission).await.unwrap();
        stream.say(&Message::BlobGet(hash)).await.unwrap();
        let known = Message::BlobSubmissionResult(Outcome::DUPLICATE, hash);
        assert_eq!(within(stream.next()).await.unwrap(), known);
        let found = Message::BlobResult(Outcome::SUCCESS, hash, blob);
        assert_eq!(within(stream.next()).await.unwrap(), found);
    }
}

pub(crate) const PICTURE: &[u8] = b"a picture";

/// How it goes when somebody says that these bytes are the picture.
pub(crate) async fn bring(node: &Node, who: Option<u8>, bytes: &'static [u8]) -> Outcome {
    let submission = Message::BlobSubmission(blake3::hash(PICTURE).into(), bytes.into());
    match ask(&node.connect(who.map(user).as_ref()).await, &submission).await {
        Message::BlobSubmissionResult(outcome, _) => outcome,
        other => panic!("{other:?}"),
    }
}

pub(crate) async fn gets(node: &Node, who: Option<u8>) -> bool {
    let get = Message::BlobGet(blake3::hash(PICTURE).into());
    match ask(&node.connect(who.map(user).as_ref()).await, &get).await {
        Message::BlobResult(Outcome::SUCCESS, _, bytes) if bytes == PICTURE => true,
        Message::BlobResult(Outcome::NOT_FOUND, ..) => false,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn an_encryption_server_gives_a_blob_to_who_gets_the_letter_that_names_it() {
    let node =
        Node::start_with(|config| Config { roles: [Role::Encryption].into(), ..config }).await;
    assert_eq!(bring(&node, None, PICTURE).await, Outcome::REQUIRES_AUTHENTICATION);
    assert_eq!(bring(&node, Some(1), PICTURE).await, Outcome::ACCEPTED);
    assert_eq!(bring(&node, Some(3), b"knows the hash").await, Outcome::INVALID);
    assert!(!gets(&node, Some(2)).await);
    let url = format!("blob:{}", blake3::hash(PICTURE));
    // The third one writes to themselves.
    for (from, to) in [(user(1), user(2)), (user(3), user(3))] {
        let image = [77, 0, 0x25, 0, 0, 0, 0, 0];
        let tags = &[&Tag::notify(&to.public())[..], &image, url.as_bytes()].concat();
        let letter = Draft { kind: LETTER, tags, ..draft(&from, 1, b"look") };
        publish(&node.connect(None).await, &letter, &from).await;
    }
    for (who, expected) in [(Some(1), true), (Some(2), true), (Some(3), false), (None, false)] {
        assert_eq!(gets(&node, who).await, expected, "{who:?}");
    }
}

#[tokio::test]
async fn a_blob_goes_with_the_last_who_brought_it_or_by_an_operator() {
    let node = Node::start().await;
    assert_eq!(bring(&node, Some(1), PICTURE).await, Outcome::ACCEPTED);
    assert_eq!(bring(&node, Some(2), PICTURE).await, Outcome::DUPLICATE);
    for (owner, stays) in [(user(1), true), (user(2), false)] {
        let everything = Draft { kind: Kind::WITHDRAWAL, ..draft(&owner, now().0, &node.key.0) };
        publish(&node.connect(None).await, &everything, &owner).await;
        assert_eq!(gets(&node, None).await, stays);
    }
    assert_eq!(bring(&node, None, PICTURE).await, Outcome::ACCEPTED);
    let path = format!("hidden/{}", blake3::hash(PICTURE));
    node.operate(&format!("PUT {path}"), r#"{"reason": "the law"}"#).await;
    within(async { while gets(&node, None).await {} }).await;
    node.operate(&format!("PUT {path}"), r#"{"reason": "the law", "remove": true}"#).await;
    assert_eq!(bring(&node, None, PICTURE).await, Outcome::UNAUTHORIZED);
    node.operate(&format!("DELETE {path}"), "").await;
    // It was gone, not just hidden.
    within(async { while bring(&node, None, PICTURE).await != Outcome::ACCEPTED {} }).await;
}
