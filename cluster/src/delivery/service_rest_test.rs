//! Those who read over REST.

use heliograph_contracts::AckItem;
use tokio::task::JoinSet;

use super::*;

/// Twice as many as are answered at once.
const POLLS: usize = 512;

async fn receive(
    service: &Arc<ShardService>,
    mailbox: MailboxKey,
    limit: u32,
    wait_ms: u32,
) -> Vec<String> {
    let request = RelayRequest::Receive { mailbox, limit, wait_ms, after: None };
    match service.handle(LOCAL, request, Instant::now() + Duration::from_secs(60)).await {
        RelayResponse::Messages(messages) => {
            messages.iter().map(|message| message.message_id.as_str().to_owned()).collect()
        }
        other => panic!("{other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn long_polls_beyond_waiter_limit_all_receive_message() {
    let (fixture, started) = (Fixture::new().await, Instant::now());
    let mut polls = JoinSet::new();
    for _ in 0..POLLS {
        let (service, mailbox) = (Arc::clone(&fixture.service), fixture.mailbox);
        polls.spawn(async move { receive(&service, mailbox, 9, 9_000).await });
    }
    tokio::time::sleep(Duration::from_secs(8)).await;
    assert!(polls.try_join_next().is_none(), "one that is answered in vain asks again at once");
    fixture.send().await;
    let mut immediate = 0;
    while let Some(received) = polls.join_next().await {
        assert_eq!(received.unwrap(), ["m0"]);
        immediate += usize::from(started.elapsed() < Duration::from_millis(8_100));
    }
    assert_eq!(immediate, POLLS / 2);
    assert!(started.elapsed() < Duration::from_millis(9_100), "{:?}", started.elapsed());
}

/// Whoever owns a mailbox may have a thousand others send to it under one id.
#[tokio::test(start_paused = true)]
async fn ack_with_many_aliases_of_one_id_needs_few_reads() {
    let fixture = Fixture::new().await;
    fixture.send().await;
    let names = (0..1_000).map(|name| format!("m0~{name:016x}"));
    let items = names.map(|name| AckItem::Id(MessageId::new(&name).unwrap())).collect();
    let reads = fixture.shard.reads.load(Ordering::Relaxed);
    let response =
        fixture.call(RelayRequest::Acknowledge { mailbox: fixture.mailbox, items }).await;
    assert_eq!(response, RelayResponse::Done(Outcome::Acknowledged { count: 0 }));
    let reads = fixture.shard.reads.load(Ordering::Relaxed) - reads;
    assert!(reads < 10, "{reads}");
}
