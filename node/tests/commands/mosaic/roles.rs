//! Checks each requirement for outbox, inbox and encryption servers in the Mosaic specification
//! (Network Architecture).
//!
//! The test uses real processes and kills a node between submitting the records and reading them.

use std::{net::SocketAddr, time::Duration};

use heliograph_mosaic_client::MosaicConnection;
use heliograph_mosaic_wire::{
    Filter, FilterElement, Kind, MosaicMessage, PublicKey, Record, RecordDraft, Reference,
    ResultCode, SecretKey, Tag, Timestamp,
};

use crate::{
    mosaic::server_key_and_addresses,
    support::{self, DevCluster, heliograph, utf8},
};

const QUERY_ID: [u8; 2] = [1, 0];

/// A Mosaic client: the node's address, the server key, and an optional key to authenticate with.
struct Client<'a>(SocketAddr, PublicKey, Option<&'a SecretKey>);

impl Client<'_> {
    /// Sends a request and returns all responses up to and including the first that is not a
    /// record.
    async fn request(&self, message: &MosaicMessage) -> Vec<MosaicMessage> {
        let Self(address, server, identity) = *self;
        let responses = async {
            let connection = MosaicConnection::connect(address, server, identity).await.unwrap();
            let mut stream = connection.request(message).await.unwrap();
            let mut responses = Vec::new();
            loop {
                responses.push(stream.recv().await.unwrap());
                if !matches!(responses.last(), Some(MosaicMessage::Record(..))) {
                    return responses;
                }
            }
        };
        tokio::time::timeout(Duration::from_secs(30), responses)
            .await
            .expect("the node should respond within 30 s")
    }

    async fn submit(&self, record: &Record) -> ResultCode {
        match self.request(&MosaicMessage::Submission(record.bytes().clone())).await.pop() {
            Some(MosaicMessage::SubmissionResult(outcome, _)) => outcome,
            other => panic!("{other:?}"),
        }
    }

    /// Looks up `record` by id, address, author and tags. Returns the record ids that each request
    /// found.
    async fn lookup_all(&self, record: &Record) -> Vec<Vec<Reference>> {
        let filter = |element| Filter::new(&[element]).unwrap();
        let tags: Vec<u8> = record.tags().flat_map(|tag| tag.bytes().to_vec()).collect();
        let mut requests = vec![
            MosaicMessage::Get(QUERY_ID, vec![record.id()]),
            MosaicMessage::Get(QUERY_ID, vec![record.address()]),
            MosaicMessage::Query(
                QUERY_ID,
                0,
                filter(FilterElement::Authors(vec![record.author()])),
            ),
            MosaicMessage::Subscribe(
                QUERY_ID,
                0,
                filter(FilterElement::Authors(vec![record.author()])),
            ),
        ];
        if !tags.is_empty() {
            requests.push(MosaicMessage::Query(
                QUERY_ID,
                0,
                filter(FilterElement::IncludedTags(tags.clone().into())),
            ));
            requests.push(MosaicMessage::Subscribe(
                QUERY_ID,
                0,
                filter(FilterElement::IncludedTags(tags.into())),
            ));
        }
        let mut found = Vec::new();
        for request in requests {
            let records =
                self.request(&request).await.into_iter().filter_map(|response| match response {
                    MosaicMessage::Record(_, bytes) => Some(Record::verify(bytes).unwrap().id()),
                    _ => None,
                });
            found.push(records.collect());
        }
        found
    }

    /// Submits `record`, and then queries it by its tags on the same connection.
    async fn finds_at_once(&self, record: &Record) -> bool {
        let connection = MosaicConnection::connect(self.0, self.1, self.2).await.unwrap();
        let submission = MosaicMessage::Submission(record.bytes().clone());
        let result = connection.request(&submission).await.unwrap().recv().await.unwrap();
        assert!(matches!(result, MosaicMessage::SubmissionResult(ResultCode::ACCEPTED, _)));
        let tags: Vec<u8> = record.tags().flat_map(|tag| tag.bytes().to_vec()).collect();
        let filter = Filter::new(&[FilterElement::IncludedTags(tags.into())]).unwrap();
        let query = MosaicMessage::Query(QUERY_ID, 0, filter);
        let mut stream = connection.request(&query).await.unwrap();
        while let MosaicMessage::Record(_, bytes) = stream.recv().await.unwrap() {
            if bytes == record.bytes() {
                return true;
            }
        }
        false
    }

    async fn always_finds(&self, record: &Record) -> bool {
        self.lookup_all(record).await.iter().all(|records: &Vec<_>| records.contains(&record.id()))
    }

    async fn never_finds(&self, record: &Record) -> bool {
        !self.lookup_all(record).await.concat().contains(&record.id())
    }
}

#[test]
#[ignore = "slow"]
fn cluster_meets_outbox_inbox_and_encryption_role_requirements() {
    let dir = tempfile::tempdir().unwrap();
    let allowlist = &[("HELIOGRAPH_TEST_HOOKS__MOSAIC_USERS", "allowlist")];
    let mut dev = DevCluster::start_with_env(dir.path(), 3, allowlist);
    let nodes = dev.wait_until_ready();
    let (server, addresses) = server_key_and_addresses(dir.path());
    let [user, outsider, other] = [1, 2, 3].map(|seed| SecretKey::new(&[seed; 32]));
    let data_dir_args = ["--data-dir", dir.path().to_str().unwrap()];
    let added = heliograph(
        &[&["mosaic", "user", "add", &user.public_key().to_string()], &data_dir_args[..]].concat(),
    );
    assert!(added.status.success(), "{}", utf8(&added.stderr));

    let notify = Tag::notify(&user.public_key());
    let record = |key: &SecretKey, kind, tags| {
        let (nonce, timestamp) = ([1; 8], Timestamp(1));
        let (author, payload, is_from_author) = (key.public_key(), &b"x"[..], false);
        let draft = RecordDraft { kind, nonce, author, timestamp, is_from_author, tags, payload };
        draft.sign(key).unwrap()
    };
    let public = record(&user, Kind::MICROBLOG_ROOT, &[][..]);
    let reply = record(&outsider, Kind::REPLY_COMMENT, &notify);
    let private = record(&outsider, Kind(0b0100), &notify);
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let first = Client(addresses[0], server, None);
        for (record, requirement) in [
            (&public, "Outbox servers MUST accept messages from the users that they are serving"),
            (&reply, "Inbox servers MUST accept messages from strangers without authentication"),
            (
                &private,
                "Encryption servers MUST accept messages from strangers without authentication",
            ),
        ] {
            assert_eq!(first.submit(record).await, ResultCode::ACCEPTED, "{requirement}");
        }
        // A client must read its own writes, although tags are indexed on other shards.
        for seed in 10..30 {
            let kind = [Kind::REPLY_COMMENT, Kind(0b0100)][usize::from(seed % 2)];
            let record = record(&SecretKey::new(&[seed; 32]), kind, &notify);
            assert!(Client(addresses[0], server, Some(&user)).finds_at_once(&record).await);
        }
        support::kill(nodes[0].pid);
        for &address in &addresses[1..] {
            let (anonymous, recipient) =
                (Client(address, server, None), Client(address, server, Some(&user)));
            for (client, record, requirement) in [
                (
                    &anonymous,
                    &public,
                    "Outbox servers MUST deliver to anybody without authentication",
                ),
                (&recipient, &reply, "Inbox servers MUST serve the intended recipients"),
                (&anonymous, &reply, "Inbox servers SHOULD serve anybody without authentication"),
                (&recipient, &private, "Encryption servers MUST serve the intended recipients"),
            ] {
                assert!(client.always_finds(record).await, "{requirement}");
            }
            for identity in [None, Some(&outsider), Some(&other)] {
                let client = Client(address, server, identity);
                let requirement =
                    "Encryption servers MUST NOT deliver to anybody other than the recipient";
                assert!(client.never_finds(&private).await, "{requirement}");
            }
        }
    });
}
