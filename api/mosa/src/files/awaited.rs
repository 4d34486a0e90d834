//! Files for an id that nobody registered. Its mailbox sees only the messages that tell of them: what they take is counted
//! here, so that all of them together are no more than may wait for such an id.

use std::{collections::BTreeMap, time::Duration};

use heliograph_contracts::{
    Deposit, Feature, RelayError,
    entities::{Domain, EntityId, EntityKind, Failure, Message, Row, Rows, Stop},
};
use heliograph_server::Problem;
use serde::{Deserialize, Serialize};

use super::store::Store;

/// What waits in files for such an id: an entity each, under a name that says nothing of it.
const AWAITED: EntityKind = EntityKind(19);
/// Files that are counted, however small: a sixth of a row.
const FILES_MAX: usize = 256;
/// How often a file is judged anew because another one was counted meanwhile: as many as may wait, unless operators say more.
const ATTEMPTS: usize = 32;

/// Bytes by the ids of files.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Counted(BTreeMap<String, u64>);
impl Row for Counted {}

/// The time of this file is over.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Over(String);
impl Row for Over {}

/// Counts a file for so long, if the others are still those beside which it was judged. Answers whether it is counted.
fn count(
    rows: &mut Rows<'_>,
    (file, bytes): (&str, u64),
    judged: &Counted,
    time: Duration,
) -> Result<bool, Stop> {
    let Counted(mut files) = rows.get("")?.unwrap_or_default();
    if files.keys().any(|other| other != file && !judged.0.contains_key(other)) {
        return Ok(false);
    }
    files.insert(file.to_owned(), bytes);
    rows.put("", &Counted(files));
    rows.later(file, time, &Over(file.to_owned()));
    Ok(true)
}

fn forget(rows: &mut Rows<'_>, file: &str) -> Result<(), Stop> {
    let Counted(mut files) = rows.get("")?.unwrap_or_default();
    files.remove(file);
    match files.is_empty() {
        true => rows.delete(""),
        false => rows.put("", &Counted(files)),
    }
    Ok(())
}

/// See the module.
pub(crate) struct Awaited;

impl Domain for Awaited {
    fn kind(&self) -> EntityKind {
        AWAITED
    }

    fn receive(&self, rows: &mut Rows<'_>, message: &Message) -> Result<(), Failure> {
        let Over(file) = message.read()?;
        Ok(forget(rows, &file)?)
    }
}

impl Store {
    /// Counts a whole file that waits for `ttl` at most, if its recipient is such an id. One that is taken back counts on.
    ///
    /// # Errors
    /// As a message is refused for which there is no room.
    pub(super) async fn count_if_awaited(
        &self,
        file: &EntityId,
        deposit: Deposit,
        ttl: Duration,
    ) -> Result<(), Problem> {
        let Some(recipient) = &deposit.recipient else { return Ok(()) };
        if !self.entities.has(Feature::AwaitedFiles)
            || self.relay.device(recipient, self.deadline()).await?.is_some()
        {
            return Ok(());
        }
        let name = self.entities.named(recipient.as_str(), "awaited")?;
        let entity = EntityId::new(AWAITED, &hex::encode(name.0)).expect("it is short");
        let (file, bytes) = (file.key.as_str(), deposit.bytes);
        for _ in 0..ATTEMPTS {
            let look = |rows: &mut Rows<'_>| rows.get::<Counted>("");
            let others =
                self.entities.read(&entity, self.deadline(), look).await?.unwrap_or_default();
            if others.0.contains_key(file) {
                return Ok(());
            }
            if others.0.len() >= FILES_MAX {
                return Err(RelayError::MailboxFull.into());
            }
            let all = Deposit { bytes: bytes + others.0.values().sum::<u64>(), ..deposit.clone() };
            let time = ttl.min(self.relay.may_keep(all, self.deadline()).await?);
            let code = |rows: &mut Rows<'_>| count(rows, (file, bytes), &others, time);
            if self.entities.change(&entity, self.entities.once(), self.deadline(), code).await? {
                return Ok(());
            }
        }
        Err(RelayError::Overloaded.into())
    }
}

#[cfg(test)]
mod tests {
    use heliograph_contracts::entities::OnMap;

    use super::*;

    #[test]
    fn files_count_as_they_were_judged_until_their_time_is_over() {
        let mut entity = OnMap::new(EntityId::new(AWAITED, "x").unwrap());
        let (none, one) = (Counted::default(), Counted([("a".to_owned(), 10)].into()));
        let mut counts = |file, judged| {
            entity.change(|rows| count(rows, file, judged, Duration::from_secs(1))).unwrap().0
        };
        assert!(counts(("a", 10), &none) && counts(("a", 10), &none));
        assert!(!counts(("b", 5), &none), "it was judged before the other one came");
        assert!(counts(("b", 5), &one));
        for (file, left) in [("b", Some(one)), ("a", None)] {
            entity.change(|rows| forget(rows, file)).unwrap();
            assert_eq!(entity.get::<Counted>("").unwrap(), left);
        }
    }
}
