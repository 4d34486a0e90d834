//! What a leader answers about the entities of its shards.

use std::{pin::pin, time::Duration};

use heliograph_contracts::entities::{Cause, View, Want};
use heliograph_storage::{self as storage, RowsRead};
use heliograph_transport::NodeId;
use tokio::time::Instant;

use crate::{
    ShardHandle,
    delivery::{
        service::{Service, unreadable},
        wire::{Failure, RelayAnswer, WatchStep},
    },
    machine::{Command, EntityCommand, EntityPlace, Outcome, entities::queries},
    model::ShardId,
};

/// What a shard has room for.
#[derive(Clone, Copy)]
struct Room {
    /// Things done once that it remembers; more changes are refused until a day has passed over the oldest.
    remembered: u64,
    /// Messages that may wait for its entities before it takes in no more from others.
    waiting: u64,
    /// Messages that may wait to be sent to another shard before changes that would send it more are refused;
    /// also what waits here then refuses them. What a domain does about a message is never refused: two shards
    /// would wait for each other.
    unsent: u64,
}

/// 5 million things: 58 changes a second all day, and a GB of rows. 100,000 messages: some minutes of work for their
/// domains.
const ROOM: Room = Room { remembered: 5_000_000, waiting: 100_000, unsent: 20_000 };
/// How long a node that watches entities waits for a change before it is answered that there was none.
pub(super) const WATCH_WAIT: Duration = Duration::from_secs(7);

impl Service {
    /// Reads rows of an entity, once it is the turn of whoever asks for one.
    pub(in crate::delivery) async fn read_entity(
        &self,
        entity: &EntityPlace,
        wants: &[Want],
        turn: Option<Cause>,
        deadline: Instant,
    ) -> Result<RelayAnswer, Failure> {
        self.acting_for(entity.slot)?;
        if let Some(cause) = turn {
            self.take_turn(entity, cause, deadline).await?;
        }
        // It may have waited for long.
        let (shard, _) = self.acting_for(entity.slot)?;
        let (now_ms, offsets) = (shard.now_ms(), shard.calendar().offsets());
        let view = shard.read(|rows| queries::view(rows, entity, wants, now_ms));
        view.map(|view| RelayAnswer::View(View { offsets, ..view })).map_err(unreadable)
    }

    async fn take_turn(
        &self,
        entity: &EntityPlace,
        cause: Cause,
        deadline: Instant,
    ) -> Result<(), Failure> {
        match tokio::time::timeout_at(deadline, self.entities.turns.take(entity, cause)).await {
            Ok(true) => Ok(()),
            Ok(false) => Err(Failure::Overloaded),
            Err(_) => Err(Failure::NotActing),
        }
    }

    /// Has something done to the entities of a shard.
    pub(in crate::delivery) async fn change_entities(
        &self,
        shard: ShardId,
        command: Box<EntityCommand>,
        deadline: Instant,
    ) -> Result<RelayAnswer, Failure> {
        let (handle, _) = self.acting_in(shard)?;
        if !handle.read(|rows| has_room(rows, &command, ROOM)).map_err(unreadable)? {
            return Err(Failure::Overloaded);
        }
        let turn = match &*command {
            EntityCommand::Change(change) => Some((change.entity.clone(), change.cause)),
            _ => None,
        };
        // It may have read without one. Else a stream of such would keep whoever reads twice from ever being done.
        if let Some((entity, cause @ Cause::Ensured(_))) = &turn {
            self.take_turn(entity, *cause, deadline).await?;
        }
        let outcome = self.propose_in(&handle, Command::Entities(command), deadline).await?;
        if let Some((entity, cause)) = turn {
            self.entities.turns.leave(&entity, cause);
        }
        Ok(RelayAnswer::Done(outcome))
    }

    /// Tells a node of changes of the entities that it watches, once there are some.
    pub(in crate::delivery) async fn watch_entities(
        &self,
        from: NodeId,
        shard: ShardId,
        step: &WatchStep,
    ) -> Result<RelayAnswer, Failure> {
        let (_, fence) = self.acting_in(shard)?;
        let lookouts = &self.entities.lookouts;
        let Some(news) = lookouts.step(from, fence, step, Instant::now()) else {
            return Ok(RelayAnswer::UnknownLease);
        };
        let mut waits = step.waits;
        let mut over = pin!(tokio::time::sleep(WATCH_WAIT));
        loop {
            // Counts from here on, so that no change slips between the look and the wait.
            let mut woken = pin!(news.notified());
            woken.as_mut().enable();
            match lookouts.untold(from, shard, step.lease) {
                None => return Ok(RelayAnswer::UnknownLease),
                Some(changes) if !waits || !changes.entities.is_empty() => {
                    return Ok(RelayAnswer::Changed(changes));
                }
                Some(_) => {}
            }
            tokio::select! {
                biased; // a change first
                () = woken => {}
                () = &mut over => waits = false,
            }
        }
    }

    /// The same for the courier of this node, which leads the shard.
    pub(super) async fn settle_entities(
        &self,
        shard: &ShardHandle,
        command: EntityCommand,
        deadline: Instant,
    ) -> Result<Outcome, Failure> {
        self.propose_in(shard, Command::Entities(Box::new(command)), deadline).await
    }
}

/// Whether the shard's rows have room for what comes of a command. What was done before needs none: whoever lost the
/// answer gets it again.
fn has_room(
    rows: &dyn RowsRead,
    command: &EntityCommand,
    room: Room,
) -> Result<bool, storage::Error> {
    match command {
        EntityCommand::Change(change) => {
            let once = match change.cause {
                Cause::Once(once) => Some(once),
                Cause::Ensured(_) => None,
                Cause::Message(_) => return Ok(true),
            };
            let counts = queries::counts(rows)?;
            let is_remembered = once.is_some() && change.answer.is_some();
            let mut has_room = !is_remembered || counts.remembered < room.remembered;
            if !change.parcels.is_empty() {
                has_room &= counts.waiting < room.unsent;
            }
            for to in change.parcels.iter().filter_map(|(to, _)| *to) {
                has_room = has_room && queries::unsent(rows, to)? < room.unsent;
            }
            match once {
                Some(once) if !has_room => queries::is_known(rows, &change.entity, once),
                _ => Ok(has_room),
            }
        }
        EntityCommand::Arrive { .. } => Ok(queries::counts(rows)?.waiting < room.waiting),
        _ => Ok(true),
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use heliograph_contracts::entities::{EntityId, EntityKind, Once};

    use super::*;
    use crate::{
        machine::{EntityChange, Limits, test_support::Bench},
        model::Slot,
    };

    #[test]
    fn who_lost_an_answer_gets_it_where_there_is_room_for_nothing_more() {
        let id = EntityId::new(EntityKind(1), "x").unwrap();
        let change = |number| EntityChange {
            entity: EntityPlace { slot: Slot(5), id: id.clone() },
            cause: Cause::Once(Once([number; 16])),
            answer: Some(Bytes::new()),
            read: None,
            rows: Vec::new(),
            sums: Vec::new(),
            timers: Vec::new(),
            parcels: Vec::new(),
            blobs: Vec::new(),
            index: None,
        };
        let mut bench = Bench::new(Limits::default());
        bench.one(Command::Entities(Box::new(EntityCommand::Change(change(1)))));
        let has_room = |number, remembered| {
            let command = EntityCommand::Change(change(number));
            has_room(&bench.current(), &command, Room { remembered, ..ROOM }).unwrap()
        };
        assert!(has_room(2, 2) && !has_room(2, 1));
        assert!(has_room(1, 1), "it was done before");
    }
}
