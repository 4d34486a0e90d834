//! Tests for queries and subscriptions that filter by author.

use heliograph_mosaic_client::MessageStream;
use heliograph_mosaic_wire::{
    Filter, FilterElement, Kind, MosaicMessage, RecordDraft, ResultCode, Timestamp,
};

use crate::{QUERY_ID, TestNode, draft, now, publish, query, submit, user_key, with_timeout};

async fn next_timestamps(stream: &mut MessageStream, count: usize) -> Vec<u64> {
    let mut timestamps = Vec::new();
    for _ in 0..count {
        match with_timeout(stream.recv()).await.unwrap() {
            MosaicMessage::Record(QUERY_ID, bytes) => {
                timestamps
                    .push(heliograph_mosaic_wire::Record::verify(bytes).unwrap().timestamp().0);
            }
            other => panic!("{other:?}"),
        }
    }
    timestamps
}

#[tokio::test]
async fn query_merges_authors_newest_first() {
    let (node, users) = (TestNode::start().await, [user_key(1), user_key(2), user_key(3)]);
    let connection = node.connect(None).await;
    // Publish more records than a query buffers at once, so that the query must read several pages.
    for time in 1..=90 {
        let author = &users[usize::try_from(time % 3).unwrap()];
        publish(&connection, &draft(author, time, b"x"), author).await;
    }
    let authors = FilterElement::Authors(users[..2].iter().map(|user| user.public_key()).collect());
    let found = async |limit, extra: &[FilterElement]| {
        let elements = [std::slice::from_ref(&authors), extra].concat();
        let (found, outcome) = query(&connection, limit, &elements).await;
        assert_eq!(outcome, ResultCode::SUCCESS);
        found.iter().map(|record| record.timestamp().0).collect::<Vec<_>>()
    };
    let expected: Vec<u64> = (1..=90).rev().filter(|time| time % 3 != 2).collect();
    assert_eq!(found(0, &[]).await, expected);
    assert_eq!(found(5, &[]).await, expected[..5]);
    let (since, until) = (FilterElement::Since(Timestamp(10)), FilterElement::Until(Timestamp(15)));
    assert_eq!(found(0, &[since, until]).await, [15, 13, 12, 10]);
    let kinds = |kind| [FilterElement::Kinds(vec![Kind::REPLY_COMMENT, kind])];
    assert_eq!(found(3, &kinds(Kind::MICROBLOG_ROOT)).await, expected[..3]);
    assert!(found(3, &kinds(Kind::KEY_SCHEDULE)).await.is_empty());
}

#[tokio::test]
async fn subscription_delivers_stored_then_new_records_once() {
    let (node, author, other) = (TestNode::start().await, user_key(1), user_key(2));
    let connection = node.connect(None).await;
    for time in 1..=3 {
        publish(&connection, &draft(&author, time, b"x"), &author).await;
    }
    let users = vec![author.public_key(), other.public_key()];
    let filter = Filter::new(&[FilterElement::Authors(users)]).unwrap();
    let mut stream =
        connection.request(&MosaicMessage::Subscribe(QUERY_ID, 2, filter)).await.unwrap();
    assert_eq!(next_timestamps(&mut stream, 2).await, [3, 2]);
    assert_eq!(
        with_timeout(stream.recv()).await.unwrap(),
        MosaicMessage::LocallyComplete(QUERY_ID)
    );
    let now = now().0;
    // Subscribers also receive new records with old timestamps, and ephemeral records.
    for (time, signer) in [(9, &author), (1, &other), (8, &author)] {
        let ephemeral = RecordDraft { kind: Kind(0b1101), ..draft(signer, now, b"x") };
        publish(&connection, &ephemeral, signer).await;
        publish(&connection, &draft(signer, time, b"x"), signer).await;
        assert_eq!(next_timestamps(&mut stream, 2).await, [now, time]);
    }
    let old = RecordDraft { kind: Kind(0b1101), ..draft(&author, 9, b"x") }.sign(&author).unwrap();
    assert_eq!(
        submit(&connection, &old).await,
        ResultCode::INVALID,
        "an old ephemeral record should be rejected"
    );
    stream.send(&MosaicMessage::Unsubscribe(QUERY_ID)).await.unwrap();
    let closed = MosaicMessage::QueryClosed(QUERY_ID, ResultCode::SUCCESS);
    assert_eq!(with_timeout(stream.recv()).await.unwrap(), closed);
    let (stored, _) =
        query(&connection, 0, &[FilterElement::Authors(vec![other.public_key()])]).await;
    assert_eq!(stored.len(), 1, "queries should not return ephemeral records");
    // A client with an open stream is notified when the node shuts down.
    stream.send(&MosaicMessage::Unsubscribe(QUERY_ID)).await.unwrap();
    let closed = MosaicMessage::QueryClosed(QUERY_ID, ResultCode::NOT_FOUND);
    assert_eq!(with_timeout(stream.recv()).await.unwrap(), closed);
    let expect_closing = async {
        let closing = MosaicMessage::Closing(ResultCode::SHUTTING_DOWN);
        assert_eq!(with_timeout(stream.recv()).await.unwrap(), closing);
        connection.close().await;
    };
    tokio::join!(expect_closing, node.server.stop());
}
