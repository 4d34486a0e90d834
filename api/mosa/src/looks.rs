//! Ids that look alike: whoever comes first under `alice` is no longer passed for by `Alice`, `a1ice` or letters of
//! other scripts. Each look is an entity that knows whose it is.

use heliograph_contracts::{
    Feature,
    entities::{EntityId, EntityKind, Row, Rows, Stop},
    model::DeviceId,
};
use heliograph_server::Problem;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use unicode_security::skeleton;

use crate::{fields::field, gateway::Gateway};

/// A look; its key is how an id looks.
pub(crate) const LOOK: EntityKind = EntityKind(15);

/// The device that has a look.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Has(DeviceId);
impl Row for Has {}

/// Gives a look to a device, unless another one has it that is not `gone`.
fn keep(rows: &mut Rows<'_>, device: &DeviceId, gone: &[DeviceId]) -> Result<(), Stop> {
    match rows.get::<Has>("")? {
        Some(Has(other)) if !gone.contains(&other) => {}
        _ => rows.put("", &Has(device.clone())),
    }
    Ok(())
}

/// A new device, and those that had its looks and are gone.
#[derive(Debug, Default)]
pub(crate) struct Newcomer {
    gone: Vec<DeviceId>,
}

/// The id with Latin letters for all that look like some (Unicode technical standard 39).
fn in_latin(device: &DeviceId) -> String {
    let latin = |character: char| {
        let mut bytes = [0; 4];
        let mut looks = skeleton(character.encode_utf8(&mut bytes));
        match (character.is_ascii(), looks.next(), looks.next()) {
            // The standard has one letter for both.
            (false, Some('l'), None) if character.is_uppercase() => 'I',
            (false, Some(one), None) if one.is_ascii() => one,
            _ => character,
        }
    };
    device.as_str().chars().map(latin).collect()
}

/// How an id looks to somebody who reads it in a hurry: in small letters, digits as the letters that they are taken for.
/// Numbers, and what programs draw in hexadecimal, stay as different as they are.
fn look(latin: &str) -> String {
    let small = latin.to_lowercase();
    let letter = |character| match character {
        '0' => 'o',
        '1' | '|' => 'l',
        other => other,
    };
    small.chars().map(letter).collect()
}

/// Where the looks of an id are kept. With a capital I it has two: that is read as i and as l, which nobody takes for
/// each other. What is longer than a key can be is no name that somebody knows by heart.
fn entities(device: &DeviceId) -> Vec<EntityId> {
    let latin = in_latin(device);
    let mut looks = vec![look(&latin), look(&latin.replace('I', "l"))];
    looks.dedup();
    looks.iter().filter_map(|look| EntityId::new(LOOK, look).ok()).collect()
}

impl Gateway {
    /// Refuses a new id that passes for that of another device. Answers what [`Self::keep_look`] is to be told once the
    /// device has registered: others are to leave nothing.
    pub(crate) async fn check_look(
        &self,
        device: &DeviceId,
        deadline: Instant,
    ) -> Result<Option<Newcomer>, Problem> {
        if !self.entities.has(Feature::Senders)
            || self.relay.device(device, deadline).await?.is_some()
        {
            return Ok(None);
        }
        let taken = || {
            let detail = "looks like the id of another device: choose another one";
            Problem::from(vec![field("device_id", "invalid", detail)])
        };
        // Who came before looks were kept.
        let plain = DeviceId::new(&in_latin(device)).ok().filter(|plain| plain != device);
        if let Some(plain) = plain
            && self.relay.device(&plain, deadline).await?.is_some()
        {
            return Err(taken());
        }
        let mut gone = Vec::new();
        for entity in entities(device) {
            let read = |rows: &mut Rows<'_>| rows.get::<Has>("");
            let has = self.entities.read(&entity, deadline, read).await?.map(|Has(other)| other);
            let Some(other) = has.filter(|other| other != device) else { continue };
            if self.relay.device(&other, deadline).await?.is_some() {
                return Err(taken());
            }
            gone.push(other);
        }
        Ok(Some(Newcomer { gone }))
    }

    /// From now on nobody passes for this device.
    pub(crate) async fn keep_look(
        &self,
        device: &DeviceId,
        Newcomer { gone }: Newcomer,
        deadline: Instant,
    ) -> Result<(), Problem> {
        for entity in entities(device) {
            let code = |rows: &mut Rows<'_>| keep(rows, device, &gone);
            self.entities.change(&entity, self.entities.once(), deadline, code).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use heliograph_contracts::entities::OnMap;

    use super::*;

    fn id(text: &str) -> DeviceId {
        DeviceId::new(text).unwrap()
    }

    fn are_alike(one: &str, other: &str) -> bool {
        entities(&id(one)).iter().any(|look| entities(&id(other)).contains(look))
    }

    #[test]
    fn ids_look_alike_that_people_take_for_one_another_and_no_others() {
        for alike in [
            "Alice",
            "ALICE",
            "aIice",
            "AL\u{406}CE",
            "a\u{399}ice",
            "a1ice",
            "\u{430}lice",
            "\u{ff21}lice",
        ] {
            assert!(are_alike(alike, "alice"), "{alike}");
        }
        for (one, other) in [
            ("alice", "alicia"),
            ("mail", "mall"),
            ("modem", "modern"),
            ("unit-10", "unit-11"),
            ("3f0a1b", "3f1a0b"),
            ("Маша", "Миша"),
        ] {
            assert!(!are_alike(one, other), "{one} {other}");
        }
    }

    #[test]
    fn a_look_belongs_to_one_until_that_is_gone() {
        let (alice, other) = (id("alice"), id("a1ice"));
        let mut entity = OnMap::new(entities(&alice).remove(0));
        let mut keep = |device: &DeviceId, gone: Option<&DeviceId>| {
            entity.change(|rows| keep(rows, device, gone.cloned().as_slice())).unwrap();
            entity.get::<Has>("").unwrap().unwrap().0
        };
        assert_eq!(keep(&alice, None), alice);
        assert_eq!(keep(&other, None), alice);
        assert_eq!(keep(&other, Some(&id("Alice"))), alice);
        assert_eq!(keep(&other, Some(&alice)), other);
    }
}
