//! What nobody asks for and somebody has to look after: orders whose webhook never came, and how long messages wait. One
//! node does it for all.

use std::{sync::Arc, time::Duration};

use heliograph_contracts::entities::Rows;
use heliograph_server::Problem;
use metrics::{counter, gauge};

use crate::{
    billing::Rounds,
    desk::Desk,
    gateways::{gateway, rows::list, rules},
    metrics::{ORDERS_ODD, REFUNDS, WAITING, WAITING_SECONDS},
    plans::refunds,
    turn,
};

/// Between two looks.
const PAUSE: Duration = Duration::from_secs(60);

/// What waits at gateways.
#[derive(Default)]
struct Waiting {
    messages: usize,
    seconds: u64,
}

impl Desk {
    /// Looks after it, for ever.
    pub(crate) async fn oversee(self: Arc<Self>) {
        let mut rounds = Rounds::default();
        loop {
            tokio::time::sleep(PAUSE).await;
            if let Err(problem) = self.look(&mut rounds).await {
                // The cluster is away: the next turn does it.
                tracing::debug!(code = problem.code().as_str(), "nobody looked after the mesh");
            }
        }
    }

    async fn look(&self, rounds: &mut Rounds) -> Result<(), Problem> {
        let all = self.entities.read(&list(), self.deadline(), rules::all).await?;
        let has_it = !(all.is_empty() && self.btcpay.is_none()) && self.take_turn().await?;
        let mut waiting = Waiting::default();
        let now_ms = self.now_ms();
        // A node that does not have the turn knows of nothing.
        for (number, _) in all.into_iter().filter(|_| has_it) {
            let load = self.entities.read(&gateway(number), self.deadline(), rules::load).await?;
            let since_ms = load.since_ms.unwrap_or(now_ms);
            waiting.messages += load.waiting;
            waiting.seconds = waiting.seconds.max(now_ms.saturating_sub(since_ms) / 1000);
        }
        gauge!(WAITING).set(waiting.messages as f64);
        gauge!(WAITING_SECONDS).set(waiting.seconds as f64);
        if has_it {
            let refunds = refunds::all();
            let count = self.entities.read(&refunds, self.deadline(), refunds::count).await?;
            counter!(REFUNDS).absolute(count);
        }
        // Last: who waits for a gateway is seen also while the billing server is away.
        let orders = has_it && self.btcpay.is_some();
        let odd = if orders { self.look_after_orders(rounds).await? } else { 0 };
        gauge!(ORDERS_ODD).set(odd as f64);
        Ok(())
    }

    async fn take_turn(&self) -> Result<bool, Problem> {
        let take = |rows: &mut Rows<'_>| turn::take(rows, self.id, PAUSE);
        let (once, deadline) = (self.entities.once(), self.deadline());
        Ok(self.entities.change(&list(), once, deadline, take).await?)
    }
}
