use super::*;
use crate::{
    machine::{
        Command, Enqueue, Limits, Outcome, queries,
        test_support::{Bench, large, mailbox, message},
    },
    model::CONTENT_BYTES_MAX,
};

const NORMAL: Priority = Priority::Normal;

fn bench(voters: &[&[u64]]) -> Bench {
    let mut bench = Bench::new(Limits::default());
    let voters = voters.iter().map(|set| set.iter().copied().collect());
    bench.machine.set_voters(voters.collect());
    bench
}

fn send(bench: &mut Bench, message: Enqueue) -> Outcome {
    bench.one(Command::Enqueue(message))
}

fn acknowledge(bench: &mut Bench, seq: u64) {
    let (mailbox, items) = (mailbox(1), vec![(NORMAL, seq)]);
    let outcome = bench.one(Command::Acknowledge { mailbox, items });
    assert_eq!(outcome, Outcome::Acknowledged { count: 1 });
}

fn ids(bench: &Bench) -> Vec<BlobId> {
    let held = held(&bench.current(), blob_id(0, 0), 99).unwrap();
    held.into_iter().map(|(id, _)| id).collect()
}

#[test]
fn a_blob_is_held_as_long_as_its_message_waits() {
    for reloads in [false, true] {
        let mut bench = bench(&[&[1, 2, 3]]);
        let one = large(message(1, "a", "1", "x"), 50, 500_000);
        let id = BlobId(one.blob.as_ref().unwrap().blob.id);
        assert!(matches!(send(&mut bench, one.clone()), Outcome::Enqueued { seq: 1, .. }));
        assert!(matches!(send(&mut bench, one), Outcome::Enqueued { duplicate: true, .. }));
        if reloads {
            bench.reload();
        }
        let held = held(&bench.current(), blob_id(0, 0), 99).unwrap();
        let holders = vec![Holder::Message(mailbox(1), NORMAL, 1)];
        assert_eq!(
            held,
            [(id, BlobRow { bytes: 500_000, root: [8; 32], holders, of_newcomer: false })]
        );
        let counts = queries::mailbox_counts(&bench.current(), &mailbox(1)).unwrap();
        assert!((500_000..500_300).contains(&counts.bytes));
        let pending = queries::mailbox_pending(&bench.current(), &mailbox(1), None, 9, 1, 0);
        let message = &pending.unwrap()[0];
        assert_eq!((message.content.len(), message.content_bytes()), (0, 500_000));
        assert_eq!(bench.machine.take_released(), []);
        acknowledge(&mut bench, 1);
        assert_eq!((ids(&bench), bench.machine.take_released()), (vec![], vec![(id, 1)]));
        assert_eq!(queries::mailbox_counts(&bench.current(), &mailbox(1)).unwrap().bytes, 0);
    }
}

#[test]
fn an_expired_message_lets_its_blob_go() {
    let mut bench = bench(&[&[1, 2, 3]]);
    let one = Enqueue { ttl_ms: 10, ..large(message(1, "a", "1", "x"), 50, 1) };
    send(&mut bench, one);
    bench.apply(20, vec![Command::Expire { limit: 9 }]);
    assert_eq!((ids(&bench).len(), bench.machine.take_released().len()), (0, 1));
}

#[test]
fn a_blob_is_taken_only_where_a_majority_of_all_voters_has_it() {
    let one = large(message(1, "a", "1", "x"), 50, 1);
    for (voters, is_taken) in [
        (&[&[1, 2, 3][..]][..], true),
        (&[&[1, 2, 3, 4, 5]], false),
        (&[&[1, 3, 4]], false),
        (&[&[1, 2, 3], &[1, 2, 4]], true),
        (&[&[1, 2, 3], &[2, 3, 4]], false),
        (&[&[2]], true),
    ] {
        let mut bench = bench(voters);
        let outcome = send(&mut bench, one.clone());
        assert_eq!(matches!(outcome, Outcome::Enqueued { .. }), is_taken, "{voters:?}");
        assert_eq!(outcome == Outcome::NotUploaded, !is_taken);
        assert_eq!(ids(&bench).len(), usize::from(is_taken));
    }
}

#[test]
fn a_blob_is_taken_within_its_time_and_once() {
    let mut bench = bench(&[&[1, 2, 3]]);
    bench.at(51);
    let one = large(message(1, "a", "1", "x"), 50, 1);
    assert_eq!(send(&mut bench, one), Outcome::NotUploaded);
    let one = large(message(1, "a", "1", "x"), 60, 1);
    let copy = Enqueue { blob: one.blob.clone(), ..message(1, "a", "2", "") };
    send(&mut bench, one);
    assert_eq!(send(&mut bench, copy.clone()), Outcome::NotUploaded, "it is another's");
    acknowledge(&mut bench, 1);
    assert_eq!(send(&mut bench, copy.clone()), Outcome::NotUploaded, "it is gone");
    let names = |bench: &Bench| {
        let (from, to) = (layout::released_blob(blob_id(0, 0)), [0xff; 3]);
        bench.current().scan(&from, &to, 99).unwrap().len()
    };
    assert_eq!(names(&bench), 1);
    // Its name is forgotten when it can do no harm any more.
    bench.at(61);
    assert_eq!(send(&mut bench, copy), Outcome::NotUploaded, "its time is over");
    send(&mut bench, large(message(1, "a", "3", "x"), 70, 1));
    acknowledge(&mut bench, 2);
    assert_eq!(names(&bench), 1, "that of the last one alone");
}

#[test]
fn what_is_larger_than_a_message_may_be_is_refused() {
    let mut bench = bench(&[&[1, 2, 3]]);
    let largest = CONTENT_BYTES_MAX as u64;
    let outcome = send(&mut bench, large(message(1, "a", "1", "x"), 50, largest + 1));
    assert_eq!(outcome, Outcome::TooLarge);
    assert!(matches!(
        send(&mut bench, large(message(1, "a", "2", "x"), 50, largest)),
        Outcome::Enqueued { .. }
    ));
}

#[test]
fn written_off_blob_keeps_its_row_until_its_message_is_acknowledged() {
    let mut bench = bench(&[&[1, 2, 3]]);
    let message = large(message(1, "a", "1", "x"), 50, 500_000);
    let id = BlobId(message.blob.as_ref().unwrap().blob.id);
    send(&mut bench, message);
    let write_off = || Command::WriteOffBlobs(vec![id, blob_id(1_000, 8)]);
    assert_eq!(bench.one(write_off()), Outcome::BlobsWrittenOff(1));
    assert_eq!(bench.one(write_off()), Outcome::BlobsWrittenOff(0));
    assert!(read(&bench.current(), id).unwrap().unwrap().is_written_off());
    acknowledge(&mut bench, 1);
    assert_eq!(ids(&bench), []);
}
