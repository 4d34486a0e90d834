//! Tests for submitting records and for read access to them.

use heliograph_mosaic_wire::{
    Filter, FilterElement, Kind, MosaicMessage, RecordDraft, ResultCode, Tag,
};

use crate::{QUERY_ID, TestNode, draft, get, publish, query, submit, user_key, with_timeout};

#[tokio::test]
async fn published_record_is_found_by_id_and_address() {
    let (node, author) = (TestNode::start().await, user_key(1));
    let connection = node.connect(None).await;
    let hello = MosaicMessage::Hello(0, vec![0, 1]);
    let response = with_timeout(connection.request(&hello).await.unwrap().recv()).await.unwrap();
    assert_eq!(response, MosaicMessage::HelloAck(ResultCode::SUCCESS, 0, vec![0, 1]));
    // Test a record that is stored inline and a record that is stored as a blob.
    for payload in [&b"hello"[..], &[7; 1_048_360]] {
        let record = publish(&connection, &draft(&author, 5, payload), &author).await;
        assert_eq!(submit(&connection, &record).await, ResultCode::DUPLICATE);
        let (found, outcome) = get(&connection, &[record.id(), record.address()]).await;
        assert_eq!((found, outcome), (vec![record.clone(), record], ResultCode::SUCCESS));
    }
    let other = draft(&author, 5, b"not published").sign(&author).unwrap();
    let (found, outcome) = get(&connection, &[other.id(), other.address()]).await;
    assert_eq!((found, outcome), (vec![], ResultCode::NOT_FOUND));
}

#[tokio::test]
async fn record_is_readable_only_by_its_audience() {
    let node = TestNode::start().await;
    let (author, reader, outsider) = (user_key(1), user_key(2), user_key(3));
    let tags = Tag::notify(&reader.public_key());
    let private = draft(&author, 5, b"a draft");
    let private = RecordDraft { kind: Kind(0b0000), ..private };
    let message = draft(&author, 6, b"sealed for the reader");
    let message = RecordDraft { kind: Kind(0b0100), tags: &tags, ..message };
    let anonymous = node.connect(None).await;
    let private = publish(&anonymous, &private, &author).await;
    let message = publish(&anonymous, &message, &author).await;
    let by_author = [FilterElement::Authors(vec![author.public_key()])];
    let references = [private.address(), private.id(), message.address(), message.id()];
    let cases = [
        (Some(&author), vec![private.clone(), private.clone()], vec![private]),
        (Some(&reader), vec![message.clone(), message.clone()], vec![message]),
        (Some(&outsider), vec![], vec![]),
        (None, vec![], vec![]),
    ];
    for (client, expected_by_get, expected_by_query) in cases {
        let connection = node.connect(client).await;
        let (found, outcome) = get(&connection, &references).await;
        assert_eq!(found, expected_by_get);
        let empty_outcome = match client {
            Some(_) => ResultCode::NOT_FOUND,
            None => ResultCode::REQUIRES_AUTHENTICATION,
        };
        assert_eq!(
            outcome,
            if expected_by_get.is_empty() { empty_outcome } else { ResultCode::SUCCESS }
        );
        assert_eq!(
            query(&connection, 0, &by_author).await,
            (expected_by_query, ResultCode::SUCCESS)
        );
    }
}

#[tokio::test]
async fn records_are_found_by_notify_and_reply_tags() {
    let node = TestNode::start().await;
    let (author, reader, other) = (user_key(1), user_key(2), user_key(3));
    let reader_connection = node.connect(Some(&reader)).await;
    let post = publish(&reader_connection, &draft(&reader, 1, b"a question"), &reader).await;
    let notify = Tag::notify(&reader.public_key());
    let reply = Tag::reply((post.kind(), &post.id()), (post.kind(), &post.id()));
    let both = [&notify[..], &reply].concat();
    let message = RecordDraft { kind: Kind(0b0100), tags: &notify, ..draft(&author, 2, b"sealed") };
    let comment =
        RecordDraft { kind: Kind::REPLY_COMMENT, tags: &both, ..draft(&other, 3, b"an answer") };
    let filter = Filter::new(&[FilterElement::IncludedTags(both.clone().into())]).unwrap();
    let mut stream =
        reader_connection.request(&MosaicMessage::Subscribe(QUERY_ID, 0, filter)).await.unwrap();
    assert_eq!(
        with_timeout(stream.recv()).await.unwrap(),
        MosaicMessage::LocallyComplete(QUERY_ID)
    );
    let message = publish(&reader_connection, &message, &author).await;
    let comment = publish(&reader_connection, &comment, &other).await;
    // Each record is delivered once, even if it has several of the filter's tags.
    for record in [&message, &comment] {
        let expected = MosaicMessage::Record(QUERY_ID, record.bytes().clone());
        assert_eq!(with_timeout(stream.recv()).await.unwrap(), expected);
    }
    let anonymous = node.connect(None).await;
    for (connection, tags, found) in [
        (&reader_connection, &notify, vec![comment.clone(), message]),
        (&anonymous, &notify, vec![comment.clone()]),
        (&anonymous, &both, vec![comment.clone()]),
        (&anonymous, &reply, vec![comment]),
        (&anonymous, &Tag::notify(&other.public_key()), vec![]),
    ] {
        let elements = [FilterElement::IncludedTags(tags.clone().into())];
        assert_eq!(query(connection, 0, &elements).await, (found, ResultCode::SUCCESS));
    }
}

#[tokio::test]
async fn from_author_record_requires_author_authentication() {
    let (node, author, other) = (TestNode::start().await, user_key(1), user_key(2));
    let draft = draft(&author, 5, b"x");
    let record = RecordDraft { is_from_author: true, ..draft };
    let record = record.sign(&author).unwrap();
    for (client, outcome) in [
        (None, ResultCode::REQUIRES_AUTHENTICATION),
        (Some(&other), ResultCode::UNAUTHORIZED),
        (Some(&author), ResultCode::ACCEPTED),
    ] {
        assert_eq!(submit(&node.connect(client).await, &record).await, outcome);
    }
}

#[tokio::test]
async fn invalid_input_is_rejected_and_connection_survives() {
    let (node, author, other) = (TestNode::start().await, user_key(1), user_key(2));
    let connection = node.connect(None).await;
    let record = draft(&author, 5, b"x").sign(&author).unwrap();
    let mut forged = record.bytes().to_vec();
    forged[200] ^= 1;
    let future_dated = draft(&author, u64::MAX >> 2, b"x").sign(&author).unwrap();
    let foreign = draft(&author, 5, b"x").sign(&other).unwrap();
    for (bytes, expected) in [
        (forged.into(), ResultCode::INVALID),
        (future_dated.bytes().clone(), ResultCode::INVALID),
        (foreign.bytes().clone(), ResultCode::UNAUTHORIZED),
        (b"short"[..].into(), ResultCode::INVALID),
    ] {
        let mut stream = connection.request(&MosaicMessage::Submission(bytes)).await.unwrap();
        let MosaicMessage::SubmissionResult(outcome, _) =
            with_timeout(stream.recv()).await.unwrap()
        else {
            panic!("expected a SubmissionResult")
        };
        assert_eq!(outcome, expected);
    }
    // A server-only message from the client closes the stream, but not the connection.
    let mut stream = connection.request(&MosaicMessage::Unrecognized).await.unwrap();
    assert!(with_timeout(stream.recv()).await.is_err());
    assert_eq!(submit(&connection, &record).await, ResultCode::ACCEPTED);
    assert_eq!(query(&connection, 0, &[]).await, (vec![], ResultCode::TOO_OPEN));
}
