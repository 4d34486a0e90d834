use super::*;
use crate::{
    machine::{
        Command, Enqueue, Outcome, ShardConfig, queries,
        test_support::{TestShard, mailbox, message, with_blob},
    },
    model::MAX_CONTENT_BYTES,
};

const NORMAL: Priority = Priority::Normal;

fn shard(voters: &[&[u64]]) -> TestShard {
    let mut shard = TestShard::new(ShardConfig::default());
    let voters = voters.iter().map(|set| set.iter().copied().collect());
    shard.machine.set_voters(voters.collect());
    shard
}

fn send(shard: &mut TestShard, message: Enqueue) -> Outcome {
    shard.apply_one(Command::Enqueue(message))
}

fn acknowledge(shard: &mut TestShard, seq: u64) {
    let (mailbox, items) = (mailbox(1), vec![(NORMAL, seq)]);
    let outcome = shard.apply_one(Command::Acknowledge { mailbox, items });
    assert_eq!(outcome, Outcome::Acknowledged { count: 1 });
}

fn blob_ids(shard: &TestShard) -> Vec<BlobId> {
    let blobs = list_blobs(&shard.merged_rows(), blob_id(0, 0), 99).unwrap();
    blobs.into_iter().map(|(id, _)| id).collect()
}

#[test]
fn blob_is_referenced_until_message_is_acknowledged() {
    for reload in [false, true] {
        let mut shard = shard(&[&[1, 2, 3]]);
        let enqueue = with_blob(message(1, "a", "1", "x"), 50, 500_000);
        let id = BlobId(enqueue.blob.as_ref().unwrap().blob.id);
        assert!(matches!(send(&mut shard, enqueue.clone()), Outcome::Enqueued { seq: 1, .. }));
        assert!(matches!(send(&mut shard, enqueue), Outcome::Enqueued { duplicate: true, .. }));
        if reload {
            shard.reload();
        }
        let blobs = list_blobs(&shard.merged_rows(), blob_id(0, 0), 99).unwrap();
        let owners = vec![BlobOwner::Message(mailbox(1), NORMAL, 1)];
        assert_eq!(
            blobs,
            [(id, BlobRow { bytes: 500_000, root: [8; 32], owners, from_new_device: false })]
        );
        let counts = queries::mailbox_counts(&shard.merged_rows(), &mailbox(1)).unwrap();
        assert!((500_000..500_300).contains(&counts.bytes));
        let pending = queries::pending_messages(&shard.merged_rows(), &mailbox(1), None, 9, 1, 0);
        let message = &pending.unwrap()[0];
        assert_eq!((message.content.len(), message.content_bytes()), (0, 500_000));
        assert_eq!(shard.machine.take_released_blobs(), []);
        acknowledge(&mut shard, 1);
        assert_eq!(
            (blob_ids(&shard), shard.machine.take_released_blobs()),
            (vec![], vec![(id, 1)])
        );
        assert_eq!(queries::mailbox_counts(&shard.merged_rows(), &mailbox(1)).unwrap().bytes, 0);
    }
}

#[test]
fn expired_message_releases_blob() {
    let mut shard = shard(&[&[1, 2, 3]]);
    let enqueue = Enqueue { ttl_ms: 10, ..with_blob(message(1, "a", "1", "x"), 50, 1) };
    send(&mut shard, enqueue);
    shard.apply(20, vec![Command::Expire { limit: 9 }]);
    assert_eq!((blob_ids(&shard).len(), shard.machine.take_released_blobs().len()), (0, 1));
}

#[test]
fn blob_requires_majority_of_every_voter_set() {
    let enqueue = with_blob(message(1, "a", "1", "x"), 50, 1);
    for (voters, is_accepted) in [
        (&[&[1, 2, 3][..]][..], true),
        (&[&[1, 2, 3, 4, 5]], false),
        (&[&[1, 3, 4]], false),
        (&[&[1, 2, 3], &[1, 2, 4]], true),
        (&[&[1, 2, 3], &[2, 3, 4]], false),
        (&[&[2]], true),
    ] {
        let mut shard = shard(voters);
        let outcome = send(&mut shard, enqueue.clone());
        assert_eq!(matches!(outcome, Outcome::Enqueued { .. }), is_accepted, "{voters:?}");
        assert_eq!(outcome == Outcome::NotUploaded, !is_accepted);
        assert_eq!(blob_ids(&shard).len(), usize::from(is_accepted));
    }
}

#[test]
fn blob_is_accepted_once_and_only_before_deadline() {
    let mut shard = shard(&[&[1, 2, 3]]);
    shard.advance_to(51);
    let enqueue = with_blob(message(1, "a", "1", "x"), 50, 1);
    assert_eq!(send(&mut shard, enqueue), Outcome::NotUploaded);
    let enqueue = with_blob(message(1, "a", "1", "x"), 60, 1);
    let copy = Enqueue { blob: enqueue.blob.clone(), ..message(1, "a", "2", "") };
    send(&mut shard, enqueue);
    assert_eq!(send(&mut shard, copy.clone()), Outcome::NotUploaded, "it is another's");
    acknowledge(&mut shard, 1);
    assert_eq!(send(&mut shard, copy.clone()), Outcome::NotUploaded, "it is gone");
    let tombstone_count = |shard: &TestShard| {
        let (from, to) = (layout::blob_tombstone(blob_id(0, 0)), [0xff; 3]);
        shard.merged_rows().scan(&from, &to, 99).unwrap().len()
    };
    assert_eq!(tombstone_count(&shard), 1);
    // Its name is forgotten when it can do no harm any more.
    shard.advance_to(61);
    assert_eq!(send(&mut shard, copy), Outcome::NotUploaded, "its time is over");
    send(&mut shard, with_blob(message(1, "a", "3", "x"), 70, 1));
    acknowledge(&mut shard, 2);
    assert_eq!(tombstone_count(&shard), 1, "that of the last one alone");
}

#[test]
fn blob_over_content_limit_is_rejected() {
    let mut shard = shard(&[&[1, 2, 3]]);
    let max_bytes = MAX_CONTENT_BYTES as u64;
    let outcome = send(&mut shard, with_blob(message(1, "a", "1", "x"), 50, max_bytes + 1));
    assert_eq!(outcome, Outcome::TooLarge);
    assert!(matches!(
        send(&mut shard, with_blob(message(1, "a", "2", "x"), 50, max_bytes)),
        Outcome::Enqueued { .. }
    ));
}

#[test]
fn written_off_blob_keeps_row_until_message_is_acknowledged() {
    let mut shard = shard(&[&[1, 2, 3]]);
    let message = with_blob(message(1, "a", "1", "x"), 50, 500_000);
    let id = BlobId(message.blob.as_ref().unwrap().blob.id);
    send(&mut shard, message);
    let write_off = || Command::WriteOffBlobs(vec![id, blob_id(1_000, 8)]);
    assert_eq!(shard.apply_one(write_off()), Outcome::BlobsWrittenOff(1));
    assert_eq!(shard.apply_one(write_off()), Outcome::BlobsWrittenOff(0));
    assert!(read(&shard.merged_rows(), id).unwrap().unwrap().is_written_off());
    acknowledge(&mut shard, 1);
    assert_eq!(blob_ids(&shard), []);
}
