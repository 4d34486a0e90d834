//! Tests for pipelined submissions, which a client sends without waiting for responses.

use heliograph_mosaic_client::MessageStream;
use heliograph_mosaic_wire::{
    Filter, FilterElement, Kind, MosaicMessage, Record, RecordDraft, ResultCode, Tag,
};

use crate::{QUERY_ID, TestNode, collect_records, draft, now, query, user_key, with_timeout};

fn submission(record: &Record) -> MosaicMessage {
    MosaicMessage::Submission(record.bytes().clone())
}

/// Sends all submissions before reading any response, then asserts that the expected responses
/// arrive in order.
async fn submit_all(stream: &mut MessageStream, cases: &[(MosaicMessage, ResultCode)]) {
    for (message, _) in cases {
        stream.send(message).await.unwrap();
    }
    for (index, (message, outcome)) in cases.iter().enumerate() {
        let MosaicMessage::Submission(bytes) = message else { unreachable!() };
        let expected = MosaicMessage::SubmissionResult(*outcome, *bytes.first_chunk().unwrap());
        assert_eq!(with_timeout(stream.recv()).await.unwrap(), expected, "submission {index}");
    }
}

#[tokio::test]
async fn pipelined_submissions_behave_as_if_sequential() {
    let (node, author, other, subkey) =
        (TestNode::start().await, user_key(1), user_key(2), user_key(3));
    let connection = node.connect(None).await;
    let post = |time| draft(&author, time, b"a post").sign(&author).unwrap();
    let (first, withdrawn) = (post(1), post(2));
    let profile =
        |time| RecordDraft { kind: Kind(0xe), nonce: [9; 8], ..draft(&author, time, b"profile") };
    let [older, newer] = [3, 4].map(|time| profile(time).sign(&author).unwrap());
    let (kind, tags) = (Kind::KEY_SCHEDULE, &Tag::subkey(&subkey.public_key()));
    let schedule = RecordDraft { kind, tags, ..draft(&author, 5, b"") }.sign(&author).unwrap();
    let by_subkey = draft(&author, 6, b"by the phone").sign(&subkey).unwrap();
    let large = draft(&author, 7, &[7; 50_000]).sign(&author).unwrap();
    let payload = [&node.key.0[..], &withdrawn.id().0].concat();
    let withdrawal =
        RecordDraft { timestamp: now(), kind: Kind::WITHDRAWAL, ..draft(&author, 0, &payload) };
    let mut forged = post(8).bytes().to_vec();
    *forged.last_mut().unwrap() ^= 1;
    let cases = [
        (submission(&first), ResultCode::ACCEPTED),
        (submission(&draft(&other, 1, b"between").sign(&other).unwrap()), ResultCode::ACCEPTED),
        (submission(&first), ResultCode::DUPLICATE),
        (MosaicMessage::Submission(forged.into()), ResultCode::INVALID),
        (submission(&newer), ResultCode::ACCEPTED),
        (submission(&older), ResultCode::DUPLICATE),
        (submission(&by_subkey), ResultCode::UNAUTHORIZED),
        (submission(&schedule), ResultCode::ACCEPTED),
        (submission(&by_subkey), ResultCode::ACCEPTED),
        (submission(&withdrawn), ResultCode::ACCEPTED),
        (submission(&withdrawal.sign(&author).unwrap()), ResultCode::ACCEPTED),
        (submission(&withdrawn), ResultCode::UNAUTHORIZED),
        (submission(&large), ResultCode::ACCEPTED),
    ];
    let mut stream = connection.request(&MosaicMessage::Hello(0, Vec::new())).await.unwrap();
    with_timeout(stream.recv()).await.unwrap();
    submit_all(&mut stream, &cases).await;
    let (found, _) =
        query(&connection, 0, &[FilterElement::Authors(vec![author.public_key()])]).await;
    assert_eq!(found, [large, by_subkey, schedule, newer, first]);
}

#[tokio::test]
async fn pipelined_records_reach_subscribers_and_following_query() {
    let (node, authors) = (TestNode::start().await, [1, 2].map(user_key));
    let connection = node.connect(None).await;
    let filter = Filter::new(&[FilterElement::Kinds(vec![Kind::MICROBLOG_ROOT])]).unwrap();
    let subscribe = MosaicMessage::Subscribe(QUERY_ID, 0, filter.clone());
    let mut subscription = connection.request(&subscribe).await.unwrap();
    assert_eq!(
        with_timeout(subscription.recv()).await.unwrap(),
        MosaicMessage::LocallyComplete(QUERY_ID)
    );
    // Submit 200 records without waiting for responses. That is far more than the server buffers or
    // stores in one batch.
    let sign = |time: u64| {
        let author = &authors[usize::from(time.is_multiple_of(7))];
        draft(author, time, b"one of many").sign(author).unwrap()
    };
    let records: Vec<_> = (0..200).rev().map(sign).collect();
    let mut stream = connection.request(&submission(&records[0])).await.unwrap();
    for record in &records[1..] {
        stream.send(&submission(record)).await.unwrap();
    }
    stream.send(&MosaicMessage::Query(QUERY_ID, 0, filter)).await.unwrap();
    let mut received = Vec::new();
    for _ in &records {
        let response = with_timeout(stream.recv()).await.unwrap();
        assert!(
            matches!(response, MosaicMessage::SubmissionResult(ResultCode::ACCEPTED, _)),
            "{response:?}"
        );
        let MosaicMessage::Record(_, bytes) = with_timeout(subscription.recv()).await.unwrap()
        else {
            panic!()
        };
        received.push(Record::parse(bytes).unwrap());
    }
    assert_eq!(collect_records(stream).await.0, records);
    received.sort_by_key(|record| std::cmp::Reverse(record.timestamp()));
    assert_eq!(received, records);
}
