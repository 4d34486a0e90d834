//! What becomes of invitations.

use std::time::Duration;

use heliograph_contracts::{
    entities::{Domain, EntityKind, Failure, Message, Rows, Stop},
    model::DeviceId,
};

use super::rows::{Guest, INVITATION, Invitation, LIST, Over, Told, list};
use crate::lists::listed;

/// Invitations that are listed at most, the first by id.
pub(super) const LISTED_MAX: usize = 1_000;
/// Behind all rows of guests: '0' follows '/'.
const GUESTS: [&str; 2] = ["guest/", "guest0"];

/// Why a device is not let in. Strangers are told the same in each case.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refusal {
    /// There is no such invitation (any more), or it has let in all that it may.
    #[error("the invitation is not valid")]
    Invalid,
    /// See [`Stop`].
    #[error(transparent)]
    Stop(#[from] Stop),
}

/// Begins to invite.
pub(super) fn create(
    rows: &mut Rows<'_>,
    devices_max: u32,
    time: Duration,
    note: &str,
) -> Result<Invitation, Stop> {
    let time_ms = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    let expires_ms = rows.latest_date()?.saturating_add(time_ms);
    let invitation = Invitation { devices_max, devices: 0, expires_ms, note: note.to_owned() };
    rows.later("over", time, &Over);
    keep(rows, &invitation);
    Ok(invitation)
}

/// Lets a device in; one that is in already may come again.
pub(crate) fn redeem(
    rows: &mut Rows<'_>,
    device: &DeviceId,
    public_key: &[u8; 32],
) -> Result<(), Refusal> {
    let mut invitation: Invitation = rows.get("")?.ok_or(Refusal::Invalid)?;
    let place = place(device);
    if let Some(guest) = rows.get::<Guest>(&place)? {
        // With another key too: the relay refuses it, an operator let it in, or the first one has not registered yet.
        if !guest.came_again {
            rows.put(place, &Guest { came_again: true, ..guest });
        }
        return Ok(());
    }
    if invitation.devices >= invitation.devices_max || rows.now()? >= invitation.expires_ms {
        return Err(Refusal::Invalid);
    }
    invitation.devices += 1;
    rows.put(place, &Guest { key: *public_key, came_again: false });
    keep(rows, &invitation);
    Ok(())
}

/// Takes back the place of a device that was let in and not registered, because another one has its id: it may
/// come by another. One that came more than once keeps its place: it may have been registered meanwhile.
pub(crate) fn give_back(
    rows: &mut Rows<'_>,
    device: &DeviceId,
    public_key: &[u8; 32],
) -> Result<(), Stop> {
    let (invitation, guest) = (rows.get::<Invitation>("")?, rows.get::<Guest>(place(device))?);
    if let (Some(mut invitation), Some(Guest { key, came_again: false })) = (invitation, guest)
        && key == *public_key
    {
        invitation.devices -= 1;
        rows.delete(place(device));
        keep(rows, &invitation);
    }
    Ok(())
}

fn place(device: &DeviceId) -> String {
    format!("{}{}", GUESTS[0], device.as_str())
}

/// Invites no more. Answers whether it did before.
pub(super) fn withdraw(rows: &mut Rows<'_>) -> Result<bool, Stop> {
    let was_there = rows.get::<Invitation>("")?.is_some();
    rows.never("over");
    forget(rows)?;
    Ok(was_there)
}

/// All that there are, by id.
pub(super) fn all(rows: &mut Rows<'_>) -> Result<Vec<(String, Invitation)>, Stop> {
    listed(rows, ["", "g"], LISTED_MAX)
}

fn keep(rows: &mut Rows<'_>, invitation: &Invitation) {
    rows.put("", invitation);
    rows.post(&list(), &Told(Some(invitation.clone())));
}

fn forget(rows: &mut Rows<'_>) -> Result<(), Stop> {
    rows.delete("");
    for (place, _) in rows.scan::<Guest>(GUESTS[0], GUESTS[1], usize::MAX)? {
        rows.delete(place);
    }
    rows.post(&list(), &Told(None));
    Ok(())
}

/// Invitations, whose time ends.
pub(crate) struct Invitations;

impl Domain for Invitations {
    fn kind(&self) -> EntityKind {
        INVITATION
    }

    fn receive(&self, rows: &mut Rows<'_>, message: &Message) -> Result<(), Failure> {
        let Over = message.read()?;
        Ok(forget(rows)?)
    }
}

/// The list, which hears of them.
pub(crate) struct List;

impl Domain for List {
    fn kind(&self) -> EntityKind {
        LIST
    }

    fn receive(&self, rows: &mut Rows<'_>, message: &Message) -> Result<(), Failure> {
        let id = message.from.key.as_str();
        match message.read()? {
            Told(Some(invitation)) => rows.put(id, &invitation),
            Told(None) => rows.delete(id),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use heliograph_contracts::entities::{EntityId, OnMap, Post};

    use super::*;

    const DAY: Duration = Duration::from_secs(24 * 60 * 60);

    fn invitation(devices_max: u32) -> OnMap {
        let mut entity = OnMap::new(EntityId::new(INVITATION, "ab12").unwrap());
        entity.change(|rows| create(rows, devices_max, DAY, "the village")).unwrap();
        entity
    }

    fn come(entity: &mut OnMap, device: &str, key: u8) -> Result<(), Refusal> {
        let device = DeviceId::new(device).unwrap();
        entity.change(|rows| redeem(rows, &device, &[key; 32])).map(|((), _)| ())
    }

    #[test]
    fn as_many_come_in_as_are_invited_and_may_come_again() {
        let mut entity = invitation(2);
        assert_eq!(come(&mut entity, "alice", 1), Ok(()));
        assert_eq!(come(&mut entity, "alice", 1), Ok(()));
        assert_eq!(come(&mut entity, "alice", 2), Ok(()), "it takes no second place");
        assert_eq!(come(&mut entity, "bob", 2), Ok(()));
        assert_eq!(come(&mut entity, "carol", 3), Err(Refusal::Invalid));
        assert_eq!(come(&mut entity, "bob", 2), Ok(()));
    }

    #[test]
    fn two_keys_that_come_for_one_id_at_once_leave_no_place_for_a_third() {
        let mut entity = invitation(1);
        assert_eq!(come(&mut entity, "alice", 1), Ok(()));
        assert_eq!(come(&mut entity, "alice", 2), Ok(()));
        // The second was registered first.
        let alice = DeviceId::new("alice").unwrap();
        entity.change(|rows| give_back(rows, &alice, &[1; 32])).unwrap();
        assert_eq!(come(&mut entity, "bob", 3), Err(Refusal::Invalid));
    }

    #[test]
    fn who_was_not_registered_gives_the_place_back_and_who_may_be_keeps_it() {
        let mut entity = invitation(1);
        let give_back = |entity: &mut OnMap, name: &str, key: u8| {
            let device = DeviceId::new(name).unwrap();
            entity.change(|rows| give_back(rows, &device, &[key; 32])).unwrap();
        };
        assert_eq!(come(&mut entity, "alice", 1), Ok(()));
        give_back(&mut entity, "alice", 2);
        assert_eq!(come(&mut entity, "bob", 1), Err(Refusal::Invalid), "it was another's");
        give_back(&mut entity, "alice", 1);
        give_back(&mut entity, "alice", 1);
        assert_eq!(come(&mut entity, "bob", 1), Ok(()));
        assert_eq!(come(&mut entity, "bob", 1), Ok(()));
        give_back(&mut entity, "bob", 1);
        assert_eq!(come(&mut entity, "carol", 1), Err(Refusal::Invalid));
    }

    #[test]
    fn nobody_comes_in_when_it_is_over_or_withdrawn() {
        let mut entity = invitation(2);
        entity.now_ms += 24 * 60 * 60 * 1000;
        assert_eq!(come(&mut entity, "alice", 1), Err(Refusal::Invalid));
        let mut entity = invitation(2);
        assert_eq!(come(&mut entity, "alice", 1), Ok(()));
        assert!(entity.change(withdraw).unwrap().0);
        assert!(!entity.change(withdraw).unwrap().0);
        assert_eq!(come(&mut entity, "alice", 1), Err(Refusal::Invalid));
        let guests = entity.change(|rows| rows.scan::<Guest>(GUESTS[0], GUESTS[1], 9)).unwrap().0;
        assert_eq!(guests, []);
    }

    #[test]
    fn the_largest_goes_in_one_change() {
        let most = super::super::routes::DEVICES_MAX;
        let mut entity = invitation(most);
        for number in 0..most {
            assert_eq!(come(&mut entity, &format!("{number:0128}"), 1), Ok(()));
        }
        assert!(entity.change(withdraw).unwrap().0);
    }

    #[test]
    fn the_list_hears_of_each() {
        let mut entity = invitation(5);
        let mut all_of_them = OnMap::new(list());
        let mut told = |change: heliograph_contracts::entities::Change| {
            for post in change.posts {
                let Post::Entity(to, body) = post else { panic!("{post:?}") };
                assert_eq!(to, list());
                let from = EntityId::new(INVITATION, "ab12").unwrap();
                let message = Message::new(from, body);
                all_of_them.change(|rows| List.receive(rows, &message)).unwrap();
            }
            all_of_them.change(all).unwrap().0
        };
        let device = DeviceId::new("alice").unwrap();
        let ((), change) = entity.change(|rows| redeem(rows, &device, &[1; 32])).unwrap();
        let listed = told(change);
        assert_eq!((listed.len(), listed[0].0.as_str(), listed[0].1.devices), (1, "ab12", 1));
        let (_, change) = entity.change(withdraw).unwrap();
        assert_eq!(told(change), []);
    }
}
