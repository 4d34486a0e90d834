//! Who reads what strangers answer.

use heliograph_mosaic::{Config, Inbox, Users};
use heliograph_mosaic_wire::{Draft, Element, Filter, Kind, Message, Outcome, Record, Tag};

use crate::{Node, QUERY, draft, exchange, get, now, publish, query, submit, user, within};

/// A server of the first user, and what they and then a stranger, twice, wrote to them.
async fn answered(inbox: Inbox) -> (Node, Vec<Record>) {
    let node = Node::start_with(|config| Config { users: Users::Added, inbox, ..config }).await;
    node.operate(&format!("PUT users/{}", user(1).public()), "").await;
    let (connection, tags) = (node.connect(None).await, &Tag::notify(&user(1).public()));
    let mut records = Vec::new();
    for (author, at) in [(user(1), 3), (user(2), 2), (user(2), 1)] {
        records.push(
            publish(&connection, &Draft { tags, ..draft(&author, at, b"hi") }, &author).await,
        );
    }
    (node, records)
}

/// What somebody gets of them, the same by each way.
async fn read(node: &Node, reader: Option<u8>, records: &[Record]) -> Vec<Record> {
    let connection = node.connect(reader.map(user).as_ref()).await;
    let (found, _) = get(&connection, &records.iter().map(Record::id).collect::<Vec<_>>()).await;
    let inbox = Element::Included(Tag::notify(&user(1).public()).into());
    for element in [inbox, Element::Kinds(vec![records[0].kind()])] {
        assert_eq!(query(&connection, 0, &[element]).await.0, found);
    }
    for record in records.iter().filter(|_| reader.is_none()) {
        let page = exchange(node.web(), &format!("GET /mosaic/{}", record.id()), "").await;
        assert_eq!(page.starts_with("HTTP/1.1 200"), found.contains(record));
    }
    found
}

#[tokio::test]
async fn a_private_inbox_is_for_those_whom_it_concerns() {
    let (node, records) = answered(Inbox::Private).await;
    for (reader, count) in [(None, 1), (Some(3), 1), (Some(1), 3)] {
        assert_eq!(read(&node, reader, &records).await, records[..count], "{reader:?}");
    }
    assert!(node.operate("GET unapproved", "").await.ends_with(r#"{"records":[]}"#));
    let (author, named) =
        (node.connect(Some(&user(2))).await, (records[0].kind(), &records[0].id()));
    assert_eq!(get(&author, &[records[1].id()]).await.0, records[1..2]);
    let (kind, tags) = (Kind::KEY_SCHEDULE, &Tag::reply(named, named));
    let disguised = Draft { kind, tags, ..draft(&user(2), 1, b"spam") }.sign(&user(2)).unwrap();
    assert_eq!(submit(&author, &disguised).await, Outcome::UNAUTHORIZED);

    node.operate(&format!("PUT users/{}", user(2).public()), "").await;
    assert_eq!(submit(&author, &records[1]).await, Outcome::DUPLICATE);
    assert_eq!(read(&node, None, &records).await, records[..2], "it is in an outbox now");
}

#[tokio::test]
async fn listeners_hear_of_what_is_approved_and_moderators_of_nothing_that_is_hidden() {
    let (node, records) = answered(Inbox::Moderated).await;
    let (connection, mut streams) = (node.connect(None).await, Vec::new());
    for element in [
        Element::Authors(vec![user(2).public()]),
        Element::Included(Tag::notify(&user(1).public()).into()),
        Element::Kinds(vec![records[1].kind()]),
    ] {
        let filter = Filter::new(&[element, Element::Until(records[1].timestamp())]).unwrap();
        let mut stream = connection.ask(&Message::Subscribe(QUERY, 0, filter)).await.unwrap();
        assert_eq!(within(stream.next()).await.unwrap(), Message::LocallyComplete(QUERY));
        streams.push(stream);
    }
    for verdict in ["decline", "approve"] {
        node.operate(&format!("POST unapproved/{}/{verdict}", records[1].id()), "").await;
    }
    for mut stream in streams {
        assert_eq!(
            within(stream.next()).await.unwrap(),
            Message::Record(QUERY, records[1].bytes().clone())
        );
    }
    let waits = async || node.operate("GET unapproved", "").await.contains("moref0");
    assert!(waits().await);
    node.operate(&format!("PUT hidden/{}", user(2).public()), r#"{"reason": "spam"}"#).await;
    within(async { while waits().await {} }).await;
}

#[tokio::test]
async fn others_get_what_a_moderator_approves_of() {
    let (node, records) = answered(Inbox::Moderated).await;
    assert_eq!(read(&node, None, &records).await, records[..1]);
    assert_eq!(read(&node, Some(1), &records).await, records, "they wait for nobody");
    assert_eq!(node.operate("GET unapproved", "").await.matches(r#""text":"hi""#).count(), 2);
    for (at, verdict) in [(1, "approve"), (2, "decline"), (1, "approve")] {
        node.operate(&format!("POST unapproved/{}/{verdict}", records[at].id()), "").await;
    }
    assert_eq!(read(&node, None, &records).await, records[..2]);
    assert!(node.operate("GET unapproved", "").await.ends_with(r#"{"records":[]}"#));
    let log = node.operate("GET log", "").await;
    assert_eq!(["approved", "declined"].map(|word| log.matches(word).count()), [1, 1], "{log}");
}

#[tokio::test]
async fn the_server_is_a_users_as_long_as_their_plan_goes() {
    let (node, records) = answered(Inbox::Public).await;
    let (own, connection, today) = (user(1), node.connect(None).await, now().unix().as_secs());
    for (until, expected) in [(today + 600, Outcome::ACCEPTED), (today - 1, Outcome::UNAUTHORIZED)]
    {
        assert_eq!(get(&connection, &[records[2].id()]).await.1, Outcome::SUCCESS);
        node.operate(&format!("PUT users/{}?until={until}", own.public()), "").await;
        let record = draft(&own, 9, b"more").sign(&own).unwrap();
        assert_eq!(submit(&connection, &record).await, expected);
    }
}
