//! Ids that look alike: whoever comes first under `alice` is no longer passed for by `Alice`, `a1ice` or letters of
//! other scripts. Each look is an entity that knows whose it is.

use std::iter::once;

use heliograph_contracts::{
    Feature,
    entities::{EntityId, EntityKind, Row, Rows, Stop, time_until},
    model::DeviceId,
};
use heliograph_server::Problem;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use unicode_normalization::UnicodeNormalization as _;
use unicode_security::skeleton;

use crate::{fields::field, gateway::Gateway};

/// A look; its key is how an id looks.
pub(crate) const LOOK: EntityKind = EntityKind(15);
/// For so long a look stays with a device that has not registered: many times what a registration may take.
const HELD_MS: u64 = 60_000;
/// Small capitals and the letters that readers take them for. UTS 39 treats most of them as
/// distinct from ASCII, and uses them as the prototypes of many Cyrillic, Greek and Cherokee
/// letters.
const SMALL_CAPITALS: (&str, &str) = ("ᴀʙᴄᴅᴇꜰɢʜɪᴊᴋĸʟᴍɴᴏᴘꞯʀꜱᴛᴜᴠᴡʏᴢ", "abcdefghIjkklmnopqrstuvwyz");
/// The letter A of each enclosed alphabet that has no compatibility decomposition: negative
/// circled, negative squared and regional indicator. B to Z follow in order.
const ENCLOSED_ALPHABETS: [char; 3] = ['\u{1f150}', '\u{1f170}', '\u{1f1e6}'];

/// The device that has a look.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Has(DeviceId);
impl Row for Has {}

/// When it got it, in milliseconds since the Unix epoch; the row `since`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Since(u64);
impl Row for Since {}

/// Gives a look to a device, unless another one has it that is not `gone`, or that may be registering right now. Answers
/// whether it is the device's.
fn keep(
    rows: &mut Rows<'_>,
    device: &DeviceId,
    gone: &[DeviceId],
    now_ms: u64,
) -> Result<bool, Stop> {
    let hold = std::time::Duration::from_millis(HELD_MS);
    let since = rows.get::<Since>("since")?;
    let is_held = since.is_some_and(|since| time_until(since.0 + HELD_MS, now_ms, hold) > 0);
    match rows.get::<Has>("")? {
        Some(Has(other)) if other != *device && (is_held || !gone.contains(&other)) => Ok(false),
        _ => {
            rows.put("", &Has(device.clone()));
            rows.put("since", &Since(now_ms));
            Ok(true)
        }
    }
}

/// What a new id is told that passes for another.
pub(crate) fn taken() -> Problem {
    let detail = "looks like the id of another device: choose another one";
    vec![field("device_id", "invalid", detail)].into()
}

/// A new device, and those that had its looks and are gone.
#[derive(Debug, Default)]
pub(crate) struct Newcomer {
    gone: Vec<DeviceId>,
    /// Whether it is refused unless it gets all; one that has its id already takes those that it can.
    needs_all: bool,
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
    let latin: String = device.as_str().chars().map(latin).collect();
    // These have their dot anyway.
    latin.replace("i\u{307}", "i").replace("j\u{307}", "j")
}

/// Returns the id with every character replaced by the ASCII text that it resembles, if any.
///
/// This catches more than [`in_latin`]: compatibility forms (superscripts, ligatures, circled
/// letters), small capitals, and look-alikes that carry an accent. Accents themselves are kept.
fn fold_to_ascii(device: &DeviceId) -> String {
    let mut folded = String::new();
    for character in device.as_str().nfkd() {
        // Ids are compared without case, so the other case of a letter counts as well.
        let ascii = || {
            let cases = character.to_uppercase().chain(character.to_lowercase());
            once(character).chain(cases).find_map(ascii_look_alike)
        };
        match (!character.is_ascii()).then(ascii).flatten() {
            Some(ascii) => folded.push_str(&ascii),
            None => folded.push(character),
        }
    }
    folded.replace("i\u{307}", "i").replace("j\u{307}", "j").nfc().collect()
}

/// Returns the ASCII text that a character resembles.
fn ascii_look_alike(character: char) -> Option<String> {
    if let Some(letter) = plain_letter(character) {
        return Some(letter.into());
    }
    let prototype: String = skeleton(character.encode_utf8(&mut [0; 4]))
        .map(|part| plain_letter(part).unwrap_or(part))
        .collect();
    match prototype.as_str() {
        // UTS 39 uses "rn" as the prototype of m, and "l" as the prototype of I.
        "rn" => Some("m".to_owned()),
        "l" if character.is_uppercase() => Some("I".to_owned()),
        _ => (!prototype.is_empty() && prototype.is_ascii()).then_some(prototype),
    }
}

/// Returns the ASCII letter for a small capital or an enclosed letter.
fn plain_letter(character: char) -> Option<char> {
    let capitals = SMALL_CAPITALS.0.chars().zip(SMALL_CAPITALS.1.chars());
    let enclosed = ENCLOSED_ALPHABETS.into_iter().flat_map(|first| (first..).zip('a'..='z'));
    capitals.chain(enclosed).find_map(|(variant, letter)| (variant == character).then_some(letter))
}

/// Returns the spellings under which an id is compared with other ids.
///
/// Release 0.2 stored only the looks of [`in_latin`]. They are still used, so that the ids that it
/// registered stay protected.
fn spellings(device: &DeviceId) -> [String; 2] {
    [in_latin(device), fold_to_ascii(device)]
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
    let readings = |latin: String| [look(&latin), look(&latin.replace('I', "l"))];
    let mut looks: Vec<_> = spellings(device).into_iter().flat_map(readings).collect();
    // All take them in one order: else two could get one each.
    looks.sort();
    looks.dedup();
    looks.iter().filter_map(|look| EntityId::new(LOOK, look).ok()).collect()
}

impl Gateway {
    /// Refuses a new id that passes for that of another device. Answers what [`Self::keep_looks`] is to be told once the
    /// device is let in: others are to leave nothing.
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
        // Who came before looks were kept.
        for spelling in spellings(device) {
            if let Some(plain) = DeviceId::new(&spelling).ok().filter(|plain| plain != device)
                && self.relay.device(&plain, deadline).await?.is_some()
            {
                return Err(taken());
            }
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
        Ok(Some(Newcomer { gone, needs_all: true }))
    }

    /// From now on nobody passes for this device. Answers whether it may register: of those who come at the same time
    /// one may.
    pub(crate) async fn keep_looks(
        &self,
        device: &DeviceId,
        Newcomer { gone, needs_all }: Newcomer,
        deadline: Instant,
    ) -> Result<bool, Problem> {
        for entity in entities(device) {
            let code = |rows: &mut Rows<'_>| {
                let now_ms = rows.now()?;
                keep(rows, device, &gone, now_ms)
            };
            let is_its =
                self.entities.change(&entity, self.entities.once(), deadline, code).await?;
            if !is_its && needs_all {
                return Ok(false);
            }
        }
        Ok(true)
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
            "ali\u{307}ce",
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
    fn look_alikes_that_the_skeleton_misses_are_detected() {
        for (imitation, original) in [
            ("ᴀlice", "alice"),
            ("ᴀʙᴄᴅᴇꜰɢʜɪᴊᴋʟᴍɴᴏᴘꞯʀꜱᴛᴜᴠᴡxʏᴢ", "abcdefghijklmnopqrstuvwxyz"),
            ("aɪice", "alice"),
            ("ᵃlice", "alice"),
            ("ⓐlice", "alice"),
            ("\u{1f150}lice", "alice"),
            ("\u{1f170}lice", "alice"),
            ("\u{1f1ff}oe", "zoe"),
            ("\u{ab7a}lice", "alice"),
            ("\u{ff4d}allory", "mallory"),
            ("\u{1d426}allory", "mallory"),
            ("so\u{fb01}a", "sofia"),
            ("\u{43c}ar\u{43a}", "mark"),
            ("\u{432}o\u{432}", "bob"),
            ("zo\u{451}", "zoë"),
            ("гриша", "Гриша"),
        ] {
            assert!(are_alike(imitation, original), "{imitation} {original}");
        }
        for (one, other) in [("zoë", "zoe"), ("Вера", "Лера"), ("민수", "민서"), ("ガス", "カス")]
        {
            assert!(!are_alike(one, other), "{one} {other}");
        }
    }

    #[test]
    fn looks_stored_by_release_0_2_are_still_checked() {
        for (device, stored) in [("Alice", "alice"), ("ᴀlice", "ᴀlice"), ("Иван", "ивaн")]
        {
            let stored = EntityId::new(LOOK, stored).unwrap();
            assert!(entities(&id(device)).contains(&stored), "{device}");
        }
    }

    #[test]
    fn a_look_belongs_to_one_until_that_is_gone() {
        let (alice, other) = (id("alice"), id("a1ice"));
        let mut entity = OnMap::new(entities(&alice).remove(0));
        let mut keep = |device: &DeviceId, gone: Option<&DeviceId>, now_ms| {
            let code = |rows: &mut Rows<'_>| keep(rows, device, gone.cloned().as_slice(), now_ms);
            let is_its = entity.change(code).unwrap().0;
            assert_eq!(entity.get::<Has>("").unwrap().unwrap().0 == *device, is_its);
            is_its
        };
        assert!(keep(&alice, None, 0) && keep(&alice, None, 0));
        assert!(!keep(&other, Some(&alice), HELD_MS - 1), "she may be registering");
        assert!(!keep(&other, None, HELD_MS));
        assert!(!keep(&other, Some(&id("Alice")), HELD_MS));
        assert!(keep(&other, Some(&alice), HELD_MS));
    }
}
