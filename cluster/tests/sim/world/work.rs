//! Clients at work in the simulated cluster, while faults come and go and until all has arrived.

use std::{cell::Cell, rc::Rc, time::Duration};

use rand::{Rng, SeedableRng, rngs::SmallRng};
use tokio::time::Instant;

use super::{GIVERS, MAILBOXES, PATIENCE, SENDERS, World};
use crate::{
    clients,
    faults::{self, Fault},
    purses,
};

impl World {
    /// Lets clients work for `span` while faults come and go.
    pub(crate) async fn run_with_faults(&mut self, span: Duration) {
        let end = Instant::now() + span;
        self.start_clients(end);
        let clients = std::mem::take(&mut self.clients);
        clients
            .run_until(async {
                while Instant::now() < end {
                    let pause = Duration::from_millis(self.rng.random_range(200..2500));
                    tokio::time::sleep(pause).await;
                    let fault = Fault::random(self.nodes(), &mut self.rng);
                    faults::install(self, fault).await;
                    self.check_single_leaders();
                }
            })
            .await;
        self.clients = clients;
    }

    /// Lets clients work for `span`, and nothing goes wrong.
    pub(crate) async fn run(&mut self, span: Duration) {
        let end = Instant::now() + span;
        self.start_clients(end);
        self.clients.run_until(tokio::time::sleep_until(end)).await;
    }

    pub(super) fn start_clients(&mut self, end: Instant) {
        let end_of_listening = end + PATIENCE;
        for name in 0..SENDERS {
            let rng = SmallRng::seed_from_u64(self.rng.random());
            let (relays, ledger) = (Rc::clone(&self.relays), Rc::clone(&self.ledger));
            let sender = clients::sender(name, MAILBOXES, relays, ledger, rng, end);
            let senders = Rc::clone(&self.senders);
            senders.set(senders.get() + 1);
            self.clients.spawn_local(async move {
                sender.await;
                senders.set(senders.get() - 1);
            });
        }
        let ends = self.start_givers(if self.knows_entities() { GIVERS } else { 0 });
        self.clients.spawn_local(async move {
            tokio::time::sleep_until(end).await;
            ends.set(true);
        });
        for purse in 0..if self.knows_entities() { purses::PURSES } else { 0 } {
            let rng = SmallRng::seed_from_u64(self.rng.random());
            let (doors, seen) = (Rc::clone(&self.doors), Rc::clone(&self.seen));
            self.clients.spawn_local(purses::watcher(doors, seen, purse, rng));
        }
        for mailbox in 0..MAILBOXES {
            let rng = SmallRng::seed_from_u64(self.rng.random());
            let (relays, ledger) = (Rc::clone(&self.relays), Rc::clone(&self.ledger));
            if mailbox % 2 == 0 {
                let principal = self.principals[mailbox].clone();
                let client =
                    clients::listener(mailbox, principal, relays, ledger, rng, end_of_listening);
                self.clients.spawn_local(client);
            } else {
                let client = clients::poller(mailbox, relays, ledger, rng, end_of_listening);
                self.clients.spawn_local(client);
            }
        }
    }

    /// Has entities give each other something until told that it ends.
    pub(super) fn start_givers(&mut self, givers: usize) -> Rc<Cell<bool>> {
        let ends = Rc::new(Cell::new(false));
        for _ in 0..givers {
            let rng = SmallRng::seed_from_u64(self.rng.random());
            let (doors, gifts) = (Rc::clone(&self.doors), Rc::clone(&self.gifts));
            self.clients.spawn_local(purses::giver(doors, gifts, rng, Rc::clone(&ends)));
        }
        ends
    }

    /// Mends everything, starts every node, and waits until every accepted message has arrived.
    pub(crate) async fn heal_and_settle(&mut self) {
        self.fabric.heal();
        tracing::debug!("all is mended");
        for index in 0..self.nodes() {
            if !self.is_up(index) && !self.is_lost(index) {
                self.boot(index).await;
            }
        }
        let clients = std::mem::take(&mut self.clients);
        clients
            .run_until(async {
                self.all_ready().await;
                let deadline = Instant::now() + PATIENCE / 2;
                // What a sender is still trying may be accepted at its last attempt.
                let is_busy = || {
                    let is_unread = self.ledger.borrow().outstanding() > 0;
                    self.senders.get() > 0 || is_unread || purses::is_busy(&self.gifts)
                };
                while is_busy() && Instant::now() < deadline {
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
                // Clients that are in the middle of something end it.
                tokio::time::sleep(Duration::from_secs(4)).await;
                if self.knows_entities() && !self.seen.borrow().is_empty() {
                    purses::all_seen(&self.doors, &self.seen, PATIENCE).await;
                }
            })
            .await;
        drop(clients);
    }
}
