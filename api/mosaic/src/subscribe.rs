//! Telling clients of records as they come: first what is there, then each that follows, once.

use std::{collections::BTreeMap, time::Duration};

use futures_util::future::{join_all, try_join_all};
use heliograph_contracts::entities::{EntityId, Rows, Watch, index::INDEX};
use heliograph_mosaic_wire::{Filter, Message, Outcome, QueryId};
use heliograph_server::{Claim, metrics::Held};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::{
    connection::Client,
    desk::{Desk, READ_WORK, SHARDS_A_LOOK},
    metrics::SUBSCRIPTIONS,
    query::{Search, Wanted},
    records::{part, store::Failed},
    stream::Out,
};

/// After something that the cluster did not answer.
const AGAIN: Duration = Duration::from_secs(1);
/// How long it may take until changes are told.
const WATCHED: Duration = Duration::from_secs(10);
/// Between two looks at indexes, which may change all the time: each has its turn after all others.
const INDEX_PAUSE: Duration = Duration::from_millis(25);

/// What is followed: a user, a tag, or a shard's index.
struct Followed {
    holder: EntityId,
    watch: Watch,
    /// The number of what comes next.
    next: u64,
}

impl Followed {
    async fn changed(&mut self, among: usize) {
        if self.holder.kind == INDEX {
            sleep(INDEX_PAUSE * u32::try_from(among).expect("shards and keys are few")).await;
        }
        self.watch.changed().await;
    }
}

/// Who follows.
#[derive(Clone, Copy)]
pub(crate) struct Listener<'a> {
    pub(crate) client: &'a Client,
    pub(crate) out: &'a Out,
    pub(crate) query: QueryId,
    /// Falls when they have enough.
    pub(crate) ended: &'a CancellationToken,
}

impl Desk {
    /// Tells a client of records until it has enough, which answers nothing, or is gone. Else answers why it cannot.
    pub(crate) async fn subscribe(
        &self,
        listener: &Listener<'_>,
        limit: u16,
        filter: &Filter,
    ) -> Result<Option<Outcome>, Failed> {
        let Listener { client, out, query, ended } = *listener;
        let reader = client.reader();
        let wanted = Wanted::by(self, &reader, filter).await?;
        let Some(_watched) = self.watching.take(client.source, wanted.holders.len()) else {
            return Ok(Some(Outcome::TOO_FAST));
        };
        let _counted = Held::new(SUBSCRIPTIONS);
        let mut held = client.budget.claim();
        held.hold(filter.bytes().len() + wanted.matcher.heap_bytes())?;
        let followed = wanted.holders.iter().map(|holder| self.follow(holder.clone()));
        let Ok(followed) = timeout(WATCHED, try_join_all(followed)).await else {
            return Ok(Some(Outcome::TEMPORARY_ERROR));
        };
        let followed = followed?;
        // What comes from now on is told below.
        let ends: BTreeMap<_, _> = followed.iter().map(|one| (&one.holder, one.next)).collect();
        let mut search = Search::new(self, &wanted, client.budget.claim(), |holder| ends[holder]);
        let (mut left, mut record_held) = (limit, client.budget.claim());
        while (limit == 0 || left > 0)
            && !ended.is_cancelled()
            && let Some(record) = search.next(&reader).await?
        {
            out.tell(query, &record, &mut record_held, ended).await?;
            left = left.saturating_sub(1);
        }
        drop((search, ends, reader));
        out.say_unless(ended, &Message::LocallyComplete(query)).await?;
        // Where one cannot go on the others stop, each behind what it is saying.
        let listener = Listener { ended: &ended.child_token(), ..*listener };
        let told =
            join_all(followed.into_iter().map(|one| self.tell(&listener, &wanted, one))).await;
        told.into_iter().collect::<Result<(), _>>()?;
        Ok(None)
    }

    async fn follow(&self, holder: EntityId) -> Result<Followed, Failed> {
        let mut watch = self.entities.watch(&holder)?;
        // From here on nothing is missed.
        watch.changed().await;
        let next = self.entities.read(&holder, self.deadline(), part::next).await?;
        Ok(Followed { holder, watch, next })
    }

    /// Tells of each record that comes. Whoever leads the shard, the next one has the next number.
    async fn tell(
        &self,
        listener: &Listener<'_>,
        wanted: &Wanted<'_>,
        mut from: Followed,
    ) -> Result<(), Failed> {
        let mut held = listener.client.budget.claim();
        let _ends_all = listener.ended.clone().drop_guard();
        while !listener.ended.is_cancelled() {
            match self.news(listener, wanted, &mut from, &mut held).await {
                Err(end @ (Failed::Gone(_) | Failed::TooOpen)) => return Err(end),
                // Also where there is no memory for a moment: nothing is left out.
                Err(_) => sleep(AGAIN).await,
                Ok(true) => {}
                Ok(false) => tokio::select! {
                    biased; // whoever has enough waits for nothing
                    () = listener.ended.cancelled() => {}
                    () = from.changed(wanted.holders.len()) => {}
                },
            }
        }
        Ok(())
    }

    /// Tells of what came since. Answers whether there may be more.
    async fn news(
        &self,
        listener: &Listener<'_>,
        wanted: &Wanted<'_>,
        from: &mut Followed,
        held: &mut Claim,
    ) -> Result<bool, Failed> {
        let (Listener { client, out, query, ended }, first) = (*listener, from.next);
        let came = |rows: &mut Rows<'_>| wanted.part.arrivals(rows, first);
        let reader = client.reader();
        let is_index = from.holder.kind == INDEX;
        // Checking for new records is a small read. A subscriber over its limit falls behind and
        // catches up later, so it misses nothing.
        self.charge_work(reader.source, READ_WORK as usize / SHARDS_A_LOOK)?;
        // Who cannot keep up with all that the filter asks for is told so: nothing is left out in silence.
        let came = self.entities.read(&from.holder, self.deadline(), came).await?;
        let (came, next) = came.ok_or(Failed::TooOpen)?;
        self.charge_bytes(reader.source, came.iter().map(|(_, kept)| kept.inline_bytes()).sum());
        for (place, kept) in came {
            let (number, found) = (kept.number, (&from.holder, place, kept));
            if let Some(record) = self.matching(&reader, wanted, found).await? {
                out.tell(query, &record, held, ended).await?;
            }
            from.next = number + 1;
        }
        from.next = next;
        Ok(if is_index { next - first == part::NEWS as u64 } else { next > first })
    }
}
