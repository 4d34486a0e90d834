//! A simulated bank, which checks that no money is lost or created in transfers between accounts on
//! different shards.
//!
//! A transfer subtracts money from one account and sends a message that adds the money to another
//! account. The sending account keeps a record of the transfer until a timer deletes the record.
//! The receiving account also sends a notification to the mailbox of an auditor, which counts the
//! transfers.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    rc::Rc,
    time::Duration,
};

use heliograph_cluster_api::{
    FetchOptions, Relay,
    entities::{
        ChangeError, Entities, EntityHandler, EntityId, EntityKind, EntityMessage, HandlerError,
        MailboxMessage, NoticeRules, OnDeletion, Row, RowPolicy, Transaction, TxnError,
    },
    model::DeviceId,
};
use heliograph_testkit::eventually;
use rand::{RngExt, rngs::SmallRng};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout};

const ACCOUNT: EntityKind = EntityKind(1);
pub(crate) const ACCOUNTS: usize = 6;
/// The initial balance of each account.
const OPENING_BALANCE: u64 = 100;
/// Maximum time that a simulated client waits for the response to a single request.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
/// Time for which the sending account keeps its record of a money transfer. A timer then deletes
/// the record.
const RECORD_TTL: Duration = Duration::from_millis(700);

/// For each node, a number that identifies its current start, and the client for running
/// transactions on it. The entry is `None` while the node is down.
pub(crate) type EntityClients = Rc<RefCell<Vec<Option<(u64, Entities)>>>>;
/// For each bank account, the last balance that was read by the task that watches the account for
/// changes.
pub(crate) type ObservedBalances = Rc<RefCell<BTreeMap<usize, Balance>>>;

/// The outcomes of the simulated money transfers, as reported to clients.
#[derive(Clone, Debug, Default, Hash)]
pub(crate) struct TransferStats {
    /// The number of committed transfers per source account.
    committed: BTreeMap<usize, u64>,
    rejected: u64,
    /// The number of money transfers whose outcome is not known yet.
    in_flight: usize,
}

impl TransferStats {
    /// Records whether a money transfer from the account `from` was committed or rejected.
    fn record_outcome(&mut self, from: usize, is_committed: bool) {
        self.in_flight -= 1;
        match is_committed {
            true => *self.committed.entry(from).or_default() += 1,
            false => self.rejected += 1,
        }
    }
}

pub(crate) type SharedTransferStats = Rc<RefCell<TransferStats>>;

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Balance {
    amount: u64,
    /// The number of money transfers that this account has sent.
    sent: u64,
    received: u64,
}
impl Row for Balance {
    const POLICY: RowPolicy = RowPolicy::Operator;
}

const INITIAL_BALANCE: Balance = Balance { amount: OPENING_BALANCE, sent: 0, received: 0 };

/// A message that tells a simulated bank account to add money or to delete its record of a
/// transfer.
#[derive(Debug, Serialize, Deserialize)]
enum AccountMessage {
    Credit(u64),
    /// Tells the account to delete its record of the money transfer with this id.
    ExpireRecord([u8; 16]),
}
impl Row for AccountMessage {
    const POLICY: RowPolicy = RowPolicy::Message;
}

#[derive(Clone, Copy, Debug, thiserror::Error)]
enum TransferError {
    #[error("insufficient funds")]
    InsufficientFunds,
    #[error(transparent)]
    Txn(#[from] TxnError),
}

pub(crate) fn account(index: usize) -> EntityId {
    EntityId::new(ACCOUNT, &format!("purse-{index}")).unwrap()
}

fn auditor() -> DeviceId {
    DeviceId::new("witness").unwrap()
}

fn transfer(
    txn: &mut Transaction<'_>,
    to: &EntityId,
    amount: u64,
) -> Result<[u8; 16], TransferError> {
    let mut balance: Balance = txn.get("")?.unwrap_or(INITIAL_BALANCE);
    balance.amount = balance.amount.checked_sub(amount).ok_or(TransferError::InsufficientFunds)?;
    balance.sent += 1;
    txn.put("", &balance);
    let transfer_id = txn.generate_id();
    txn.put(transfer_id, &i64::try_from(amount).unwrap());
    txn.set_timer(transfer_id, RECORD_TTL, &AccountMessage::ExpireRecord(transfer_id));
    txn.send_to_entity(to, &AccountMessage::Credit(amount));
    Ok(transfer_id)
}

/// The message handler for account entities.
pub(crate) const ACCOUNT_HANDLER: EntityHandler = EntityHandler {
    kind: ACCOUNT,
    name: "test rows",
    is_large: false,
    on_deletion: OnDeletion::DeleteRows,
    on_message,
};

fn on_message(txn: &mut Transaction<'_>, message: &EntityMessage) -> Result<(), HandlerError> {
    match message.decode()? {
        AccountMessage::ExpireRecord(transfer_id) => txn.delete(transfer_id),
        AccountMessage::Credit(amount) => {
            let mut balance: Balance = txn.get("")?.unwrap_or(INITIAL_BALANCE);
            balance.amount += amount;
            balance.received += 1;
            txn.put("", &balance);
            let subject = format!("{:?}", txn.generate_id());
            txn.send_to_mailbox(MailboxMessage {
                recipient: auditor(),
                recipient_key: None,
                sender: DeviceId::new(message.from.key.as_str())?,
                rules: NoticeRules::Subscribed,
                priority: Default::default(),
                subject,
                nonce: 0,
                content: amount.to_string().into(),
            });
        }
    }
    Ok(())
}

fn random_client(clients: &EntityClients, rng: &mut SmallRng) -> Option<(u64, Entities)> {
    let clients = clients.borrow();
    let available: Vec<_> = clients.iter().flatten().collect();
    (!available.is_empty()).then(|| available[rng.random_range(0..available.len())].clone())
}

/// Transfers money between random accounts until `stop` is set. Retries each transfer until its
/// outcome is known.
pub(crate) async fn run_transfers(
    clients: EntityClients,
    transfers: SharedTransferStats,
    mut rng: SmallRng,
    stop: Rc<Cell<bool>>,
) {
    while !stop.get() {
        let from = rng.random_range(0..ACCOUNTS);
        let to = account((from + rng.random_range(1..ACCOUNTS)) % ACCOUNTS);
        let amount = rng.random_range(1..60);
        transfers.borrow_mut().in_flight += 1;
        let idempotency_key = heliograph_cluster_api::entities::IdempotencyKey(rng.random());
        let is_committed = loop {
            let Some((_, entities)) = random_client(&clients, &mut rng) else {
                tokio::time::sleep(Duration::from_millis(200)).await;
                continue;
            };
            let body = |txn: &mut Transaction<'_>| transfer(txn, &to, amount);
            let deadline = Instant::now() + ATTEMPT_TIMEOUT;
            match heliograph_testkit::with_lost_responses(&entities)
                .transact(&account(from), idempotency_key, deadline, body)
                .await
            {
                Ok(_) => break true,
                Err(ChangeError::Rejected(TransferError::InsufficientFunds)) => break false,
                Err(ChangeError::Failed(error)) if error.is_retryable() => {
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
                Err(error) => panic!("{error:?}"),
            }
        };
        transfers.borrow_mut().record_outcome(from, is_committed);
        tokio::time::sleep(Duration::from_millis(rng.random_range(1..150))).await;
    }
}

/// Watches a bank account for changes, and stores its balance in `observed` after every change
/// notification. Uses the same node until that node stops, and then picks another.
pub(crate) async fn run_watcher(
    clients: EntityClients,
    observed: ObservedBalances,
    index: usize,
    mut rng: SmallRng,
) {
    /// Interval between checks that the node is still running.
    const LIVENESS_CHECK_INTERVAL: Duration = Duration::from_millis(500);
    let is_running =
        |boot_id: u64| clients.borrow().iter().flatten().any(|(current, _)| *current == boot_id);
    loop {
        tokio::time::sleep(Duration::from_millis(rng.random_range(1..300))).await;
        let Some((boot_id, entities)) = random_client(&clients, &mut rng) else { continue };
        // Watching the account fails if the node has not joined the cluster yet. In that case, try
        // again with a random node.
        let Ok(mut watch) = entities.watch(&account(index)) else { continue };
        let mut is_changed = false;
        while is_running(boot_id) {
            is_changed |= timeout(LIVENESS_CHECK_INTERVAL, watch.changed()).await.is_ok();
            if is_changed {
                let read = |txn: &mut Transaction<'_>| {
                    Ok::<_, TxnError>(txn.get("")?.unwrap_or(INITIAL_BALANCE))
                };
                let read =
                    entities.read(&account(index), Instant::now() + ATTEMPT_TIMEOUT, read).await;
                if let Ok(balance) = read {
                    observed.borrow_mut().insert(index, balance);
                    is_changed = false;
                }
            }
        }
    }
}

/// Waits until the tasks that watch the bank accounts have seen the final balance of every account.
pub(crate) async fn wait_for_watchers(
    clients: &EntityClients,
    observed: &ObservedBalances,
    max_wait: Duration,
) {
    eventually("the watchers observe the final balances", max_wait, async || {
        let client = clients.borrow().iter().flatten().next().cloned();
        let (_, entities) = client.expect("at least one node should be running");
        let accounts = read_accounts(&entities).await.into_iter().map(|(balance, _)| balance);
        let accounts = accounts.enumerate().collect::<BTreeMap<_, _>>();
        let observed = observed.borrow().clone();
        if observed == accounts { Ok(()) } else { Err((observed, accounts)) }
    })
    .await;
}

/// Returns `true` if the outcome of any money transfer is still unknown.
pub(crate) fn has_pending_transfers(transfers: &SharedTransferStats) -> bool {
    transfers.borrow().in_flight > 0
}

/// Returns an account's balance, and the number of records of money transfers that the account
/// still stores.
async fn read_account(entities: &Entities, index: usize) -> (Balance, usize) {
    let read = |txn: &mut Transaction<'_>| {
        let balance = txn.get("")?.unwrap_or(INITIAL_BALANCE);
        Ok::<_, TxnError>((balance, txn.scan::<i64>("\0", [0xff; 17], usize::MAX)?.len()))
    };
    let deadline = Instant::now() + Duration::from_secs(30);
    entities.read(&account(index), deadline, read).await.unwrap()
}

async fn read_accounts(entities: &Entities) -> Vec<(Balance, usize)> {
    let mut accounts = Vec::new();
    for index in 0..ACCOUNTS {
        accounts.push(read_account(entities, index).await);
    }
    accounts
}

/// Waits until every money transfer has reached its destination account. Then checks that the sum
/// of all account balances is unchanged.
pub(crate) async fn check_balances(entities: &Entities, max_wait: Duration) {
    let deadline = Instant::now() + max_wait;
    loop {
        let accounts = read_accounts(entities).await;
        let sum =
            |field: fn(&Balance) -> u64| accounts.iter().map(|(balance, _)| field(balance)).sum();
        let (total, sent, received): (u64, u64, u64) = (
            sum(|balance| balance.amount),
            sum(|balance| balance.sent),
            sum(|balance| balance.received),
        );
        let records: usize = accounts.iter().map(|(_, records)| records).sum();
        assert!(received <= sent, "{received} transfers were credited, but only {sent} were sent");
        if (received, records) == (sent, 0) {
            assert!(sent > 0, "at least one transfer should have been committed");
            assert_eq!(
                total,
                OPENING_BALANCE * ACCOUNTS as u64,
                "the total balance of all accounts should be unchanged"
            );
            return;
        }
        assert!(
            Instant::now() < deadline,
            "timed out with {received} of {sent} transfers credited and {records} records left"
        );
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

/// Waits until every money transfer has reached its destination account. Checks that no transfer
/// was lost or duplicated, and that clients were told correctly whether each transfer was
/// committed.
pub(crate) async fn check(
    entities: &Entities,
    relay: &dyn Relay,
    transfers: &TransferStats,
    max_wait: Duration,
) {
    assert_eq!(transfers.in_flight, 0, "every transfer should have a known outcome");
    let sent: u64 = transfers.committed.values().sum();
    assert!(sent > 0, "at least one transfer should have been committed");
    let deadline = Instant::now() + max_wait;
    loop {
        // Count the auditor's transfer notifications first, and read the account balances
        // afterward. In this order, the balances include every transfer that was counted.
        let fetch = FetchOptions { limit: 1000, wait: Duration::ZERO, after: None };
        let notifications =
            relay.receive(&auditor(), fetch, Instant::now() + max_wait).await.unwrap().len();
        let accounts = read_accounts(entities).await;
        for (index, (balance, _)) in accounts.iter().enumerate() {
            let expected = transfers.committed.get(&index).copied().unwrap_or_default();
            assert_eq!(
                balance.sent, expected,
                "account {index} should have sent exactly the transfers that were reported as \
                 committed"
            );
        }
        let sum =
            |field: fn(&Balance) -> u64| accounts.iter().map(|(balance, _)| field(balance)).sum();
        let (total, received): (u64, u64) =
            (sum(|balance| balance.amount), sum(|balance| balance.received));
        assert!(received <= sent, "{received} transfers were credited, but only {sent} were sent");
        let records: usize = accounts.iter().map(|(_, records)| records).sum();
        assert!(
            notifications as u64 <= received,
            "the auditor got {notifications} notifications for only {received} credits"
        );
        if (received, records, notifications as u64) == (sent, 0, sent.min(1000)) {
            assert_eq!(
                total,
                OPENING_BALANCE * ACCOUNTS as u64,
                "the total balance of all accounts should be unchanged"
            );
            return;
        }
        let summary = format!(
            "timed out with {received} credits and {notifications} notifications for {sent} \
             transfers, and {records} records left"
        );
        assert!(Instant::now() < deadline, "{summary}");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}
