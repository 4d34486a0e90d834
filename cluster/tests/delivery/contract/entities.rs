//! The contract of [`heliograph_cluster_api::entities::EntityBackend`], as frontends see it through
//! [`heliograph_cluster_api::entities::Entities`].

use futures_util::future::join_all;
use heliograph_cluster_api::entities::{
    ChangeError, EntityError, EntityId, MAX_ROW_KEY_BYTES, MailboxMessage, NoticeRules,
    Transaction, TxnError, index,
};
use heliograph_testkit::{eventually, secs};
use tokio::time::{sleep, timeout};

use super::services::{Services, id, message_ref};
use crate::{
    entities::{LIST, increment, list, read_numbers},
    support::cluster::{TEST_TIMEOUT, deadline},
};

contract!(
    idempotency_key_applies_change_once,
    concurrent_changes_are_serialized,
    failed_transaction_changes_nothing,
    messages_reach_handler_of_other_entity,
    watch_reports_subscription_and_changes,
    changes_are_published_to_index_feeds,
    sender_cannot_cancel_subscribed_notice,
);

async fn change(
    services: &Services,
    entity: &EntityId,
    mut body: impl FnMut(&mut Transaction<'_>),
) -> Result<(), ChangeError<TxnError>> {
    let body = |txn: &mut Transaction<'_>| {
        body(txn);
        Ok(())
    };
    let entities = &services.entities;
    entities.transact(entity, entities.new_idempotency_key(), deadline(), body).await
}

async fn idempotency_key_applies_change_once(services: &Services) {
    let entities = &services.entities;
    for (owner, name, count) in
        [("alice", "a", 1), ("alice", "b", 2), ("alice", "a", 1), ("bob", "a", 3)]
    {
        let key = entities.derive_idempotency_key(owner, name).unwrap();
        assert_eq!(entities.transact(&list("a"), key, deadline(), increment).await, Ok(count));
    }
}

async fn concurrent_changes_are_serialized(services: &Services) {
    let (entities, entity) = (&services.entities, list("a"));
    let changes = (0..5)
        .map(|_| entities.transact(&entity, entities.new_idempotency_key(), deadline(), increment));
    let mut counts: Vec<_> = join_all(changes).await.into_iter().map(Result::unwrap).collect();
    counts.sort_unstable();
    assert_eq!(counts, [1, 2, 3, 4, 5]);
}

async fn failed_transaction_changes_nothing(services: &Services) {
    let entity = list("a");
    let out_of_bounds = change(services, &entity, |txn| {
        txn.put([0], &1_i64);
        txn.increment("balance", -1, 0..=10);
    });
    assert_eq!(out_of_bounds.await, Err(ChangeError::Failed(EntityError::OutOfBounds)));
    let too_large = change(services, &entity, |txn| {
        txn.put([0], &1_i64);
        txn.put([7; MAX_ROW_KEY_BYTES + 1], &1_i64);
    });
    assert_eq!(too_large.await, Err(ChangeError::Failed(EntityError::TooLarge)));
    assert!(read_numbers(&services.entities, &entity).await.is_empty());
}

async fn messages_reach_handler_of_other_entity(services: &Services) {
    let send = |txn: &mut Transaction<'_>| {
        for number in [1_i64, 2] {
            txn.send_to_entity(&list("b"), &number);
        }
    };
    change(services, &list("a"), send).await.unwrap();
    eventually("the handler stores both numbers", TEST_TIMEOUT, async || {
        read_numbers(&services.entities, &list("b")).await == [1, 2]
    })
    .await;
}

async fn watch_reports_subscription_and_changes(services: &Services) {
    let entity = list("a");
    let mut watch = services.entities.watch(&entity).unwrap();
    timeout(TEST_TIMEOUT, watch.changed()).await.expect("the subscription should be reported");
    assert!(timeout(secs(5), watch.changed()).await.is_err(), "nothing has changed");
    change(services, &entity, |txn| txn.put("row", &1_i64)).await.unwrap();
    timeout(TEST_TIMEOUT, watch.changed()).await.expect("the change should be reported");
}

async fn changes_are_published_to_index_feeds(services: &Services) {
    let published = async || {
        let mut total = 0;
        for entity in services.entities.indexes(LIST).unwrap() {
            total += services.entities.read(&entity, deadline(), index::next_seq).await.unwrap();
        }
        total
    };
    let before = published().await;
    for name in ["a", "b", "c", "a"] {
        change(services, &list(name), |txn| txn.publish("event")).await.unwrap();
    }
    assert_eq!(published().await - before, 4);
}

async fn sender_cannot_cancel_subscribed_notice(services: &Services) {
    services.sign_up("bob").await;
    let notify = async |nonce| {
        let notice = || MailboxMessage {
            recipient: id("bob"),
            recipient_key: None,
            sender: id("mallory"),
            rules: NoticeRules::Subscribed,
            priority: Default::default(),
            subject: "group".into(),
            nonce,
            content: "changed".into(),
        };
        change(services, &list("a"), |txn| txn.send_to_mailbox(notice())).await.unwrap();
        // Reading the mailbox would mark the notice as delivered, which also prevents canceling.
        sleep(secs(10)).await;
    };
    notify(1).await;
    let subject = services.receive("bob", secs(1)).await[0].message_id.without_suffix().unwrap();
    // This notice replaces the first one, so it also announces the changes of other senders.
    notify(2).await;
    let notice = message_ref("mallory", "bob", subject.as_str());
    services.relay.cancel(notice, deadline()).await.unwrap();
    assert_eq!(services.pending("bob").await.len(), 1);
}
