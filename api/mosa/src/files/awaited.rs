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
/// How often a file is judged anew because another one was counted meanwhile.
const ATTEMPTS: usize = 8;

/// Bytes by the ids of files.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Counted(BTreeMap<String, u64>);
impl Row for Counted {}

/// The time of this file is over.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Over(String);
impl Row for Over {}

/// What all other files take; `None` where this one is counted with so many bytes already.
fn of_others(rows: &mut Rows<'_>, file: &str, bytes: u64) -> Result<Option<u64>, Stop> {
    let Counted(mut files) = rows.get("")?.unwrap_or_default();
    let is_counted = files.remove(file).is_some_and(|counted| counted >= bytes);
    Ok((!is_counted).then(|| files.values().sum()))
}

/// Counts a file for so long, if the others take no more than when it was judged. Answers whether it is counted.
fn count(
    rows: &mut Rows<'_>,
    (file, bytes): (&str, u64),
    judged: u64,
    time: Duration,
) -> Result<bool, Stop> {
    let Some(others) = of_others(rows, file, bytes)? else { return Ok(true) };
    let Counted(mut files) = rows.get("")?.unwrap_or_default();
    files.insert(file.to_owned(), bytes);
    let fits = others <= judged && files.len() <= FILES_MAX;
    if fits {
        rows.put("", &Counted(files));
        rows.later(file, time, &Over(file.to_owned()));
    }
    Ok(fits)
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
    /// How long a file may be kept for its recipient, or why not at all.
    pub(super) async fn may_keep(
        &self,
        file: &EntityId,
        deposit: Deposit,
    ) -> Result<Duration, Problem> {
        let time = self.relay.may_keep(deposit.clone(), self.deadline()).await?;
        let Some(recipient) = &deposit.recipient else { return Ok(time) };
        if !self.entities.has(Feature::AwaitedFiles)
            || self.relay.device(recipient, self.deadline()).await?.is_some()
        {
            return Ok(time);
        }
        let name = self.entities.named(recipient.as_str(), "awaited")?;
        let entity = EntityId::new(AWAITED, &hex::encode(name.0)).expect("it is short");
        let (file, bytes) = (file.key.as_str(), deposit.bytes);
        for _ in 0..ATTEMPTS {
            let look = |rows: &mut Rows<'_>| of_others(rows, file, bytes);
            let others = self.entities.read(&entity, self.deadline(), look).await?;
            let Some(others) = others else { return Ok(time) };
            let all = Deposit { bytes: others + bytes, ..deposit.clone() };
            self.relay.may_keep(all, self.deadline()).await?;
            let code = |rows: &mut Rows<'_>| count(rows, (file, bytes), others, time);
            if self.entities.change(&entity, self.entities.once(), self.deadline(), code).await? {
                return Ok(time);
            }
        }
        Err(RelayError::MailboxFull.into())
    }
}

#[cfg(test)]
mod tests {
    use heliograph_contracts::entities::OnMap;

    use super::*;

    const DAY: Duration = Duration::from_secs(24 * 60 * 60);

    #[test]
    fn files_count_once_by_their_largest_size_until_their_time_is_over() {
        let mut entity = OnMap::new(EntityId::new(AWAITED, "x").unwrap());
        let mut counts =
            |file, judged| entity.change(|rows| count(rows, file, judged, DAY)).unwrap().0;
        assert!(counts(("a", 10), 0));
        assert!(!counts(("b", 5), 0), "it was judged before the other one came");
        assert!(counts(("b", 5), 10) && counts(("a", 3), 0));
        assert!(!counts(("a", 20), 0) && counts(("a", 20), 5), "a larger chunk is judged anew");
        assert_eq!(entity.change(|rows| of_others(rows, "c", 1)).unwrap().0, Some(25));
        for file in ["a", "b"] {
            entity.change(|rows| forget(rows, file)).unwrap();
        }
        assert_eq!(entity.get::<Counted>("").unwrap(), None);
    }
}
