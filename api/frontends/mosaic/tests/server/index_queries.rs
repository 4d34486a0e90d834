//! Tests for queries whose filter names no author and no tag. Such queries search the record index
//! of every shard.

use heliograph_mosaic_wire::{
    Filter, FilterElement, Kind, MosaicMessage, RecordDraft, ResultCode, Tag, Timestamp,
};

use crate::{
    DIRECT_MESSAGE, QUERY_ID, TestNode, draft, now, publish, query, user_key, with_timeout,
};

#[tokio::test]
async fn index_query_returns_only_matching_readable_records() {
    let node = TestNode::start().await;
    let (users, subkey) = ([1, 2, 3, 4, 5].map(user_key), user_key(9));
    let (anonymous, reader) = (node.connect(None).await, node.connect(Some(&users[0])).await);
    let (kind, tags) = (Kind::KEY_SCHEDULE, &Tag::subkey(&subkey.public_key()));
    let schedule = RecordDraft { kind, tags, ..draft(&users[1], 1, b"") };
    let mut records = vec![publish(&anonymous, &schedule, &users[1]).await];
    let kinds = [Kind::MICROBLOG_ROOT, Kind::REPLY_COMMENT, DIRECT_MESSAGE, Kind(0)];
    for number in 0..160 {
        let (author, tags) = (&users[number % 5], &Tag::notify(&users[number % 3].public_key()));
        let signer = if number % 15 == 6 { &subkey } else { author };
        // The timestamps are out of order, and many records share the same timestamp.
        let time = (number as u64 * 37 % 160).min(130);
        let draft = RecordDraft { kind: kinds[number % 4], tags, ..draft(author, time, b"x") };
        records.push(publish(&anonymous, &draft, signer).await);
    }
    records.sort_by_key(|record| (!record.timestamp().0, record.id()));
    let times = FilterElement::Timestamps((10..250).step_by(2).map(Timestamp).collect());
    let signers = FilterElement::Signers(vec![
        subkey.public_key(),
        users[0].public_key(),
        users[2].public_key(),
    ]);
    let (since, until) =
        (FilterElement::Since(Timestamp(20)), FilterElement::Until(Timestamp(100)));
    for elements in [
        vec![FilterElement::Kinds(kinds.into())],
        vec![FilterElement::Kinds(vec![kinds[1]]), since, until],
        vec![signers.clone()],
        vec![signers.clone(), FilterElement::Kinds(vec![kinds[1], DIRECT_MESSAGE])],
        vec![times.clone()],
        vec![times.clone(), signers],
        vec![times, FilterElement::Authors(vec![users[0].public_key()])],
    ] {
        let filter = Filter::new(&elements).unwrap();
        for (connection, key) in [(&anonymous, None), (&reader, Some(users[0].public_key()))] {
            let mut expected = records.clone();
            expected.retain(|record| {
                record.is_readable_by(key.as_ref()) && filter.matches(record, now())
            });
            assert!(expected.len() > 3, "{elements:?}");
            assert_eq!(query(connection, 3, &elements).await.0, expected[..3], "{elements:?}");
            let found = query(connection, 0, &elements).await;
            assert_eq!(found, (expected, ResultCode::SUCCESS), "{elements:?}");
        }
    }
    let too_broad = query(&anonymous, 0, &[FilterElement::Since(Timestamp(0))]).await;
    assert_eq!(too_broad, (vec![], ResultCode::TOO_OPEN));
}

#[tokio::test]
async fn kind_subscription_delivers_stored_then_new_records() {
    let node = TestNode::start().await;
    let (connection, ephemeral) = (node.connect(Some(&user_key(1))).await, Kind(0b1101));
    let tags = &Tag::notify(&user_key(1).public_key());
    let write = async |seed, kind| {
        let draft = RecordDraft { kind, tags, ..draft(&user_key(seed), now().0, b"x") };
        MosaicMessage::Record(
            QUERY_ID,
            publish(&connection, &draft, &user_key(seed)).await.bytes().clone(),
        )
    };
    let existing = write(1, Kind::MICROBLOG_ROOT).await;
    write(2, ephemeral).await;
    let kinds = [Kind::MICROBLOG_ROOT, ephemeral, DIRECT_MESSAGE, Kind::MICROBLOG_ROOT];
    let filter = Filter::new(&[FilterElement::Kinds(kinds.into())]).unwrap();
    let mut stream =
        connection.request(&MosaicMessage::Subscribe(QUERY_ID, 0, filter)).await.unwrap();
    assert_eq!(with_timeout(stream.recv()).await.unwrap(), existing);
    assert_eq!(
        with_timeout(stream.recv()).await.unwrap(),
        MosaicMessage::LocallyComplete(QUERY_ID)
    );
    for (seed, kind) in (1..).zip(kinds) {
        write(seed, Kind::REPLY_COMMENT).await;
        let new = write(seed, kind).await;
        assert_eq!(with_timeout(stream.recv()).await.unwrap(), new, "{kind:?}");
    }
}
