//! Submissions of a client who does not wait for answers.

use heliograph_mosaic_client::Stream;
use heliograph_mosaic_wire::{Draft, Element, Filter, Kind, Message, Outcome, Record, Tag};

use crate::{Node, QUERY, all, draft, now, query, user, within};

fn submission(record: &Record) -> Message {
    Message::Submission(record.bytes().clone())
}

/// Says all before it hears anything, and checks that each is answered in its turn.
async fn submit_all(stream: &mut Stream, submitted: &[(Message, Outcome)]) {
    for (message, _) in submitted {
        stream.say(message).await.unwrap();
    }
    for (at, (message, outcome)) in submitted.iter().enumerate() {
        let Message::Submission(bytes) = message else { unreachable!() };
        let expected = Message::SubmissionResult(*outcome, *bytes.first_chunk().unwrap());
        assert_eq!(within(stream.next()).await.unwrap(), expected, "submission {at}");
    }
}

#[tokio::test]
async fn each_is_answered_as_if_they_had_been_taken_in_turn() {
    let (node, author, other, phone) = (Node::start().await, user(1), user(2), user(3));
    let connection = node.connect(None).await;
    let post = |at| draft(&author, at, b"a post").sign(&author).unwrap();
    let (first, taken_back) = (post(1), post(2));
    let profile = |at| Draft { kind: Kind(0xe), nonce: [9; 8], ..draft(&author, at, b"profile") };
    let [older, newer] = [3, 4].map(|at| profile(at).sign(&author).unwrap());
    let (kind, tags) = (Kind::KEY_SCHEDULE, &Tag::subkey(&phone.public()));
    let schedule = Draft { kind, tags, ..draft(&author, 5, b"") }.sign(&author).unwrap();
    let by_phone = draft(&author, 6, b"by the phone").sign(&phone).unwrap();
    let large = draft(&author, 7, &[7; 50_000]).sign(&author).unwrap();
    let named = [&node.key.0[..], &taken_back.id().0].concat();
    let withdrawal =
        Draft { timestamp: now(), kind: Kind::WITHDRAWAL, ..draft(&author, 0, &named) };
    let mut forged = post(8).bytes().to_vec();
    *forged.last_mut().unwrap() ^= 1;
    let submitted = [
        (submission(&first), Outcome::ACCEPTED),
        (submission(&draft(&other, 1, b"between").sign(&other).unwrap()), Outcome::ACCEPTED),
        (submission(&first), Outcome::DUPLICATE),
        (Message::Submission(forged.into()), Outcome::INVALID),
        (submission(&newer), Outcome::ACCEPTED),
        (submission(&older), Outcome::DUPLICATE),
        (submission(&by_phone), Outcome::UNAUTHORIZED),
        (submission(&schedule), Outcome::ACCEPTED),
        (submission(&by_phone), Outcome::ACCEPTED),
        (submission(&taken_back), Outcome::ACCEPTED),
        (submission(&withdrawal.sign(&author).unwrap()), Outcome::ACCEPTED),
        (submission(&taken_back), Outcome::UNAUTHORIZED),
        (submission(&large), Outcome::ACCEPTED),
    ];
    let mut stream = connection.ask(&Message::Hello(0, Vec::new())).await.unwrap();
    within(stream.next()).await.unwrap();
    submit_all(&mut stream, &submitted).await;
    let (found, _) = query(&connection, 0, &[Element::Authors(vec![author.public()])]).await;
    assert_eq!(found, [large, by_phone, schedule, newer, first]);
}

#[tokio::test]
async fn those_who_listen_hear_of_each_and_a_query_behind_them_finds_all() {
    let (node, authors) = (Node::start().await, [1, 2].map(user));
    let connection = node.connect(None).await;
    let filter = Filter::new(&[Element::Kinds(vec![Kind::MICROBLOG_ROOT])]).unwrap();
    let subscribe = Message::Subscribe(QUERY, 0, filter.clone());
    let mut listening = connection.ask(&subscribe).await.unwrap();
    assert_eq!(within(listening.next()).await.unwrap(), Message::LocallyComplete(QUERY));
    // Far more than are taken, or looked at, at once.
    let sign = |at: u64| {
        let author = &authors[usize::from(at.is_multiple_of(7))];
        draft(author, at, b"one of many").sign(author).unwrap()
    };
    let records: Vec<_> = (0..200).rev().map(sign).collect();
    let mut stream = connection.ask(&submission(&records[0])).await.unwrap();
    for record in &records[1..] {
        stream.say(&submission(record)).await.unwrap();
    }
    stream.say(&Message::Query(QUERY, 0, filter)).await.unwrap();
    let mut heard = Vec::new();
    for _ in &records {
        let answer = within(stream.next()).await.unwrap();
        assert!(matches!(answer, Message::SubmissionResult(Outcome::ACCEPTED, _)), "{answer:?}");
        let Message::Record(_, bytes) = within(listening.next()).await.unwrap() else { panic!() };
        heard.push(Record::read(bytes).unwrap());
    }
    assert_eq!(all(stream).await.0, records);
    heard.sort_by_key(|record| std::cmp::Reverse(record.timestamp()));
    assert_eq!(heard, records);
}
