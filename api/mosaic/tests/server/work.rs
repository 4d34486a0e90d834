//! Queries and subscriptions are charged for the work that they cause.

use heliograph_mosaic_client::Connection;
use heliograph_mosaic_wire::{Draft, Element, Filter, Kind, Message, Outcome};

use crate::{Node, draft, publish, query, user, within};

/// Fewer than the 5,000 reads that an address may make in a burst.
const QUERIES: usize = 1_000;

/// Returns a filter of 64 KB that matches nothing. The burst allowance pays for about 80 of them.
fn large_filter() -> Vec<Element> {
    let tag = [&2_000_u16.to_le_bytes()[..], &[1; 1_998]].concat();
    let mut elements = vec![Element::Excluded(tag.into()); 32];
    elements.push(Element::Authors(vec![user(9).public()]));
    elements
}

/// Repeats a query that matches nothing, and returns whether the server rate-limited it.
async fn is_rate_limited(connection: &Connection, elements: &[Element]) -> bool {
    for _ in 0..QUERIES {
        match query(connection, 0, elements).await {
            (found, Outcome::SUCCESS) => assert_eq!(found, []),
            (_, outcome) => {
                assert_eq!(outcome, Outcome::TOO_FAST);
                return true;
            }
        }
    }
    false
}

#[tokio::test]
async fn query_pays_for_records_that_it_reads_but_does_not_return() {
    let (node, author) = (Node::start().await, user(1));
    let connection = node.connect(None).await;
    for time in 0..63 {
        let record = Draft { kind: Kind(0), ..draft(&author, time, &[7; 16_000]) };
        publish(&connection, &record, &author).await;
    }
    assert!(!is_rate_limited(&connection, &[Element::Authors(vec![user(2).public()])]).await);
    assert!(is_rate_limited(&connection, &[Element::Authors(vec![author.public()])]).await);
}

#[tokio::test]
async fn query_pays_for_the_size_of_its_filter() {
    let node = Node::start().await;
    assert!(is_rate_limited(&node.connect(None).await, &large_filter()).await);
}

#[tokio::test]
async fn subscriptions_pay_for_new_records_and_miss_none_when_rate_limited() {
    const SUBSCRIPTIONS: u8 = 64;
    let (node, author) = (Node::start().await, user(1));
    let connection = node.connect(None).await;
    let filter = Filter::new(&[Element::Authors(vec![author.public()])]).unwrap();
    let mut stream = connection.ask(&Message::Hello(0, Vec::new())).await.unwrap();
    within(stream.next()).await.unwrap();
    for id in 0..SUBSCRIPTIONS {
        stream.say(&Message::Subscribe([id, 1], 0, filter.clone())).await.unwrap();
        assert_eq!(within(stream.next()).await.unwrap(), Message::LocallyComplete([id, 1]));
    }
    // The subscriptions read 64 MB for each record, and may deliver none of them.
    let mut is_limited = false;
    for time in 0..25 {
        let record = Draft { kind: Kind(0), ..draft(&author, time, &[7; 1_000_000]) };
        publish(&connection, &record, &author).await;
        is_limited = query(&connection, 0, &large_filter()).await.1 == Outcome::TOO_FAST;
        if is_limited {
            break;
        }
    }
    assert!(is_limited);
    for id in 1..SUBSCRIPTIONS {
        stream.say(&Message::Unsubscribe([id, 1])).await.unwrap();
        within(stream.next()).await.unwrap();
    }
    let post = publish(&connection, &draft(&author, 100, b"public"), &author).await;
    let delivered = Message::Record([0, 1], post.bytes().clone());
    assert_eq!(within(stream.next()).await.unwrap(), delivered);
}
