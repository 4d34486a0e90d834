//! Filters that name neither authors nor tags.

use heliograph_mosaic_wire::{Draft, Element, Filter, Kind, Message, Outcome, Tag, Timestamp};

use crate::{LETTER, Node, QUERY, draft, now, publish, query, user, within};

#[tokio::test]
async fn whatever_is_narrow_finds_just_what_the_filter_and_the_reader_allow() {
    let node = Node::start().await;
    let (users, phone) = ([1, 2, 3, 4, 5].map(user), user(9));
    let (anybody, reader) = (node.connect(None).await, node.connect(Some(&users[0])).await);
    let (kind, tags) = (Kind::KEY_SCHEDULE, &Tag::subkey(&phone.public()));
    let schedule = Draft { kind, tags, ..draft(&users[1], 1, b"") };
    let mut all = vec![publish(&anybody, &schedule, &users[1]).await];
    let kinds = [Kind::MICROBLOG_ROOT, Kind::REPLY_COMMENT, LETTER, Kind(0)];
    for number in 0..160 {
        let (author, tags) = (&users[number % 5], &Tag::notify(&users[number % 3].public()));
        let signer = if number % 15 == 6 { &phone } else { author };
        // Many are of one moment, and none comes in its order.
        let at = (number as u64 * 37 % 160).min(130);
        let draft = Draft { kind: kinds[number % 4], tags, ..draft(author, at, b"x") };
        all.push(publish(&anybody, &draft, signer).await);
    }
    all.sort_by_key(|record| (!record.timestamp().0, record.id()));
    let times = Element::Timestamps((10..250).step_by(2).map(Timestamp).collect());
    let signers = Element::Signers(vec![phone.public(), users[0].public(), users[2].public()]);
    let (since, until) = (Element::Since(Timestamp(20)), Element::Until(Timestamp(100)));
    for elements in [
        vec![Element::Kinds(kinds.into())],
        vec![Element::Kinds(vec![kinds[1]]), since, until],
        vec![signers.clone()],
        vec![signers.clone(), Element::Kinds(vec![kinds[1], LETTER])],
        vec![times.clone()],
        vec![times.clone(), signers],
        vec![times, Element::Authors(vec![users[0].public()])],
    ] {
        let filter = Filter::new(&elements).unwrap();
        for (connection, key) in [(&anybody, None), (&reader, Some(users[0].public()))] {
            let mut expected = all.clone();
            expected.retain(|one| one.is_for(key.as_ref()) && filter.matches(one, now()));
            assert!(expected.len() > 3, "{elements:?}");
            assert_eq!(query(connection, 3, &elements).await.0, expected[..3], "{elements:?}");
            let found = query(connection, 0, &elements).await;
            assert_eq!(found, (expected, Outcome::SUCCESS), "{elements:?}");
        }
    }
    let open = query(&anybody, 0, &[Element::Since(Timestamp(0))]).await;
    assert_eq!(open, (vec![], Outcome::TOO_OPEN));
}

#[tokio::test]
async fn who_follows_a_kind_gets_what_is_there_and_then_what_comes() {
    let node = Node::start().await;
    let (connection, passing) = (node.connect(Some(&user(1))).await, Kind(0b1101));
    let tags = &Tag::notify(&user(1).public());
    let write = async |seed, kind| {
        let draft = Draft { kind, tags, ..draft(&user(seed), now().0, b"x") };
        Message::Record(QUERY, publish(&connection, &draft, &user(seed)).await.bytes().clone())
    };
    let there = write(1, Kind::MICROBLOG_ROOT).await;
    write(2, passing).await;
    let kinds = [Kind::MICROBLOG_ROOT, passing, LETTER, Kind::MICROBLOG_ROOT];
    let filter = Filter::new(&[Element::Kinds(kinds.into())]).unwrap();
    let mut stream = connection.ask(&Message::Subscribe(QUERY, 0, filter)).await.unwrap();
    assert_eq!(within(stream.next()).await.unwrap(), there);
    assert_eq!(within(stream.next()).await.unwrap(), Message::LocallyComplete(QUERY));
    for (seed, kind) in (1..).zip(kinds) {
        write(seed, Kind::REPLY_COMMENT).await;
        let new = write(seed, kind).await;
        assert_eq!(within(stream.next()).await.unwrap(), new, "{kind:?}");
    }
}
