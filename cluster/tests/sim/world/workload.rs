//! Client traffic in the simulated cluster, with and without faults.

use std::{cell::Cell, rc::Rc, time::Duration};

use rand::{RngExt, SeedableRng, rngs::SmallRng};
use tokio::time::Instant;

use super::{MAILBOXES, SENDERS, SETTLE_TIMEOUT, TRANSFER_CLIENTS, World};
use crate::{
    bank, clients,
    faults::{self, Fault},
};

impl World {
    /// Runs client traffic for `duration` while injecting random faults.
    pub(crate) async fn run_with_faults(&mut self, duration: Duration) {
        let end = Instant::now() + duration;
        self.start_clients(end);
        let clients = std::mem::take(&mut self.clients);
        clients
            .run_until(async {
                while Instant::now() < end {
                    let delay = Duration::from_millis(self.rng.random_range(200..2500));
                    tokio::time::sleep(delay).await;
                    let fault = Fault::random(self.node_count(), &mut self.rng);
                    faults::inject(self, fault).await;
                    self.check_one_leader_per_term();
                }
            })
            .await;
        self.clients = clients;
    }

    /// Runs client traffic for `duration` without faults.
    pub(crate) async fn run(&mut self, duration: Duration) {
        let end = Instant::now() + duration;
        self.start_clients(end);
        self.clients.run_until(tokio::time::sleep_until(end)).await;
    }

    pub(super) fn start_clients(&mut self, end: Instant) {
        let receive_deadline = end + SETTLE_TIMEOUT;
        for sender_index in 0..SENDERS {
            let rng = SmallRng::seed_from_u64(self.rng.random());
            let (relays, checker) = (Rc::clone(&self.relays), Rc::clone(&self.checker));
            let sender = clients::run_sender(sender_index, MAILBOXES, relays, checker, rng, end);
            let senders = Rc::clone(&self.active_senders);
            senders.set(senders.get() + 1);
            self.clients.spawn_local(async move {
                sender.await;
                senders.set(senders.get() - 1);
            });
        }
        let stop = self.start_transfer_clients(TRANSFER_CLIENTS);
        self.clients.spawn_local(async move {
            tokio::time::sleep_until(end).await;
            stop.set(true);
        });
        for account in 0..bank::ACCOUNTS {
            let rng = SmallRng::seed_from_u64(self.rng.random());
            let (entity_clients, observed) =
                (Rc::clone(&self.entity_clients), Rc::clone(&self.observed_balances));
            self.clients.spawn_local(bank::run_watcher(entity_clients, observed, account, rng));
        }
        for mailbox in 0..MAILBOXES {
            let rng = SmallRng::seed_from_u64(self.rng.random());
            let (relays, checker) = (Rc::clone(&self.relays), Rc::clone(&self.checker));
            if mailbox % 2 == 0 {
                let principal = self.principals[mailbox].clone();
                let client = clients::run_subscriber(
                    mailbox,
                    principal,
                    relays,
                    checker,
                    rng,
                    receive_deadline,
                );
                self.clients.spawn_local(client);
            } else {
                let client = clients::run_poller(mailbox, relays, checker, rng, receive_deadline);
                self.clients.spawn_local(client);
            }
        }
    }

    /// Starts `count` simulated clients that transfer money between bank accounts. The clients stop
    /// when the caller sets the returned flag to `true`.
    pub(super) fn start_transfer_clients(&mut self, count: usize) -> Rc<Cell<bool>> {
        let stop = Rc::new(Cell::new(false));
        for _ in 0..count {
            let rng = SmallRng::seed_from_u64(self.rng.random());
            let (entity_clients, transfers) =
                (Rc::clone(&self.entity_clients), Rc::clone(&self.transfers));
            self.clients.spawn_local(bank::run_transfers(
                entity_clients,
                transfers,
                rng,
                Rc::clone(&stop),
            ));
        }
        stop
    }

    /// Removes all network partitions and restarts the stopped nodes. Then waits until every
    /// accepted message has been delivered.
    pub(crate) async fn heal_and_settle(&mut self) {
        self.fabric.heal();
        tracing::debug!("healed all partitions");
        for index in 0..self.node_count() {
            if !self.is_up(index) && !self.is_lost(index) {
                self.start_node(index).await;
            }
        }
        let clients = std::mem::take(&mut self.clients);
        clients
            .run_until(async {
                self.wait_until_ready().await;
                let deadline = Instant::now() + SETTLE_TIMEOUT / 2;
                // Wait until all messages are delivered and all sender clients have finished. The
                // relay may still accept a sender's last request, which adds another message to
                // deliver.
                let is_busy = || {
                    let has_undelivered = self.checker.borrow().outstanding() > 0;
                    self.active_senders.get() > 0
                        || has_undelivered
                        || bank::has_pending_transfers(&self.transfers)
                };
                while is_busy() && Instant::now() < deadline {
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
                // Give clients time to finish their requests in flight.
                tokio::time::sleep(Duration::from_secs(4)).await;
                if !self.observed_balances.borrow().is_empty() {
                    bank::wait_for_watchers(
                        &self.entity_clients,
                        &self.observed_balances,
                        SETTLE_TIMEOUT,
                    )
                    .await;
                }
            })
            .await;
        drop(clients);
    }
}
