//! The first pass over a backup, which writes nothing. It counts what cannot be converted, and
//! collects the facts that the conversion needs before it reaches their rows.

use std::{collections::BTreeMap, ops::Range};

use heliograph_storage::GroupId;
use serde::Serialize;

use super::{
    METADATA_GROUP, Result, Source,
    clock::Clock,
    entities,
    keys::{Entity, EntityKey, Key, kind, part, shard},
    mesh,
    metadata::Topology,
    values::{self, Shape as _},
};

/// The data of a backup that its conversion leaves out.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Losses {
    /// The number of MLS groups, which have no signed roster.
    pub groups: u64,
    /// The number of users' device lists, which have no signatures.
    pub device_lists: u64,
    /// The names of the settings that an operator has changed and that no longer exist.
    pub settings: Vec<&'static str>,
}

/// The result of the first pass.
#[derive(Debug, Default)]
pub(crate) struct Survey {
    pub(crate) losses: Losses,
    pub(crate) has_mosaic_data: bool,
    pub(super) clocks: BTreeMap<GroupId, Clock>,
    /// The owner of a plan, by the name of each account that a queued message adds to the plan.
    /// Format 2 refuses such a message unless the account has named the owner.
    pub(super) new_members: BTreeMap<Vec<u8>, String>,
}

/// The facts about one shard.
#[derive(Default)]
struct ShardSurvey {
    clock: Clock,
    /// The numbers of entities that are left out, by kind and slot.
    left_out: BTreeMap<(u16, u64), u64>,
    /// The slots of a shard that was split, which may still have rows of the other half.
    owned_slots: Option<Range<u64>>,
}

impl Survey {
    /// Reads the snapshot of one group.
    pub(crate) fn add(&mut self, source: &Source<'_>) -> Result<()> {
        if source.info.group == METADATA_GROUP {
            let mut topology = Topology::default();
            source.for_each_row(|key, row| {
                topology.add_row(key, row);
                Ok(())
            })?;
            self.losses.settings = topology.changed_removed_settings()?;
            return Ok(());
        }
        let mut found = ShardSurvey::default();
        source.for_each_row(|key, row| self.add_row(&mut found, key, row))?;
        for ((kind, slot), count) in found.left_out {
            match kind {
                _ if found.owned_slots.as_ref().is_some_and(|slots| !slots.contains(&slot)) => {}
                kind::GROUP => self.losses.groups += count,
                kind::DEVICE_LIST => self.losses.device_lists += count,
                _ => {}
            }
        }
        self.clocks.insert(source.info.group, found.clock);
        Ok(())
    }

    fn add_row(&mut self, found: &mut ShardSurvey, key: &[u8], row: &[u8]) -> Result<()> {
        match Key::parse(key)? {
            Key::Entity(EntityKey { entity, part: part::DATA, name: b"" })
                if kind::is_left_out(entity.kind) =>
            {
                *found.left_out.entry((entity.kind, entity.slot.into())).or_default() += 1;
            }
            Key::Entity(key) => self.has_mosaic_data |= kind::is_mosaic(key.entity.kind),
            Key::Shard { kind: shard::CLOCK, .. } => {
                found.clock.now_ms = values::decode(row)?[0].unsigned()?;
            }
            Key::Shard { kind: shard::CALENDAR, .. } => {
                found.clock.read_calendar(values::decode(row)?)?;
            }
            Key::Shard { kind: shard::OWNERSHIP, .. } => {
                let slots = &values::decode(row)?[1];
                found.owned_slots = Some(slots[0].unsigned()?..slots[1].unsigned()?);
            }
            Key::Shard { kind: shard::INBOX, rest } => {
                let (entity, _) = Entity::split(rest)?;
                self.add_message(entity.kind, entity.name, values::decode(row)?[1].binary()?)?;
            }
            Key::Shard { kind: shard::OUTBOX, .. } => {
                let (variant, data) = values::decode(row)?.into_variant()?;
                // to, from, body
                if let Some(data) = data.filter(|_| variant == "Entity") {
                    let (kind, name) = (entities::kind_of(&data[0])?, data[0][1][1].binary()?);
                    self.add_message(kind, name, data[2].binary()?)?;
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn add_message(&mut self, kind: u16, recipient: &[u8], body: &[u8]) -> Result<()> {
        if kind == kind::ACCOUNT
            && let Some(owner) = mesh::sharing_owner(entities::split_owner(body)?.1)
        {
            self.new_members.insert(recipient.to_vec(), owner);
        }
        Ok(())
    }
}
