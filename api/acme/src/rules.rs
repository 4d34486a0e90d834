//! What nodes know together: the certificate, the account with the authority, and who is about to ask for more.

use std::{fmt, time::Duration};

use heliograph_contracts::entities::{
    Domain, EntityId, EntityKind, Failure, Message, Row, Rows, Stop, time_until,
};
use serde::{Deserialize, Serialize};

/// What a node may take to get a certificate; then another one may ask for it.
pub(crate) const TURN: Duration = Duration::from_secs(2 * 60);
/// The longest pause between two attempts.
const PAUSE_MAX: Duration = Duration::from_secs(12 * 60 * 60);

const CERTIFICATES: EntityKind = EntityKind(8);
const ACCOUNT: &str = "account";
const TURNS: &str = "turn";
/// Before and behind what is to be shown: '0' follows '/'.
const PROOFS: [&str; 2] = ["proof/", "proof0"];

/// What a node is to see to.
#[derive(Clone, Debug)]
pub(crate) struct Wanted {
    /// For these names.
    pub(crate) names: Vec<String>,
    /// From this authority.
    pub(crate) directory: String,
    /// When the node was told so, in milliseconds since the Unix epoch.
    pub(crate) since_ms: u64,
}

/// A certificate with its key, under "".
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Issued {
    /// For whom.
    pub(crate) names: Vec<String>,
    /// By whom.
    pub(crate) directory: String,
    /// When somebody asked for it, in milliseconds since the Unix epoch.
    pub(crate) asked_ms: u64,
    /// PEM, the server's own first.
    pub(crate) chain: String,
    /// PEM.
    pub(crate) key: String,
    /// From when until when it is good, in milliseconds since the Unix epoch.
    pub(crate) time_ms: (u64, u64),
}
impl Row for Issued {}

impl fmt::Debug for Issued {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Issued").field("names", &self.names).finish_non_exhaustive()
    }
}

impl Issued {
    /// When it is to be renewed: once two thirds of its time are over, as authorities advise.
    fn renewal_ms(&self) -> u64 {
        let (from, until) = self.time_ms;
        until - until.saturating_sub(from) / 3
    }

    fn fits(&self, wanted: &Wanted) -> bool {
        self.directory == wanted.directory
            && wanted.names.iter().all(|name| self.names.contains(name))
    }
}

/// The account with an authority.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Account {
    /// The authority.
    pub(crate) directory: String,
    /// JSON, with the account's key.
    pub(crate) credentials: String,
}
impl Row for Account {}

/// What a node shows to the authority: only the account's owner can know it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Proof {
    /// In TLS, under a name: a digest.
    Tls(#[serde(with = "serde_bytes")] [u8; 32]),
    /// By plain HTTP, to who asks for a token.
    Http(String),
}
impl Row for Proof {}

/// Until when nobody else asks, and how often in a row somebody has.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct Turn {
    until_ms: u64,
    attempts: u32,
}
impl Row for Turn {}

/// Where all that is.
pub(crate) fn certificates() -> EntityId {
    EntityId::new(CERTIFICATES, "clients").expect("a word is a key")
}

/// In how many milliseconds somebody is to ask for a certificate, and for which names. Who was told last what is wanted
/// decides: nodes that were told different things would replace each other's certificates for ever.
pub(crate) fn next(rows: &mut Rows<'_>, wanted: &Wanted) -> Result<(u64, Vec<String>), Stop> {
    // Certificates expire by the wall clock, whether or not a jump has been confirmed.
    let now_ms = rows.wall_clock()?;
    // A request that is dated in the future was made while the clock was wrong.
    let recent = wanted.since_ms..=now_ms.saturating_add(PAUSE_MAX.as_millis() as u64);
    let (due_ms, names) = match rows.get::<Issued>("")? {
        Some(issued) if recent.contains(&issued.asked_ms) => (issued.renewal_ms(), issued.names),
        Some(issued) if issued.fits(wanted) => (issued.renewal_ms(), wanted.names.clone()),
        _ => (0, wanted.names.clone()),
    };
    let free_ms = rows.get::<Turn>(TURNS)?.unwrap_or_default().until_ms;
    Ok((due_ms.saturating_sub(now_ms).max(time_until(free_ms, rows.now()?, PAUSE_MAX)), names))
}

/// Takes the turn to ask, if it is time. Answers as [`next`] did before.
pub(crate) fn take_turn(rows: &mut Rows<'_>, wanted: &Wanted) -> Result<(u64, Vec<String>), Stop> {
    let (wait_ms, names) = next(rows, wanted)?;
    if wait_ms == 0 {
        let Turn { attempts, .. } = rows.get(TURNS)?.unwrap_or_default();
        // Authorities bar whoever fails too often within an hour.
        let pause = TURN.saturating_mul(1 << attempts.min(16)).min(PAUSE_MAX);
        let until_ms = rows.now()?.saturating_add(pause.as_millis() as u64);
        rows.put(TURNS, &Turn { until_ms, attempts: attempts + 1 });
    }
    Ok((wait_ms, names))
}

/// The account with this authority.
pub(crate) fn account(rows: &mut Rows<'_>, directory: &str) -> Result<Option<Account>, Stop> {
    Ok(rows.get::<Account>(ACCOUNT)?.filter(|account| account.directory == directory))
}

/// The authority does not know the account any more.
pub(crate) fn forget_account(rows: &mut Rows<'_>) -> Result<(), Stop> {
    rows.delete(ACCOUNT);
    Ok(())
}

/// Remembers an account.
pub(crate) fn keep_account(rows: &mut Rows<'_>, account: &Account) -> Result<(), Stop> {
    rows.put(ACCOUNT, account);
    Ok(())
}

/// Has all nodes show these, and no others.
pub(crate) fn prove(rows: &mut Rows<'_>, proofs: &[(String, Proof)]) -> Result<(), Stop> {
    for (name, _) in self::proofs(rows)? {
        rows.delete(format!("{}{name}", PROOFS[0]));
    }
    for (name, proof) in proofs {
        rows.put(format!("{}{name}", PROOFS[0]), proof);
    }
    Ok(())
}

/// What nodes show, by name or token.
pub(crate) fn proofs(rows: &mut Rows<'_>) -> Result<Vec<(String, Proof)>, Stop> {
    let found = rows.scan::<Proof>(PROOFS[0], PROOFS[1], usize::MAX)?;
    let name = |place: &[u8]| String::from_utf8_lossy(&place[PROOFS[0].len()..]).into_owned();
    Ok(found.into_iter().map(|(place, proof)| (name(&place), proof)).collect())
}

/// Has all nodes serve with a certificate.
pub(crate) fn issue(rows: &mut Rows<'_>, issued: &Issued) -> Result<(), Stop> {
    prove(rows, &[])?;
    rows.delete(TURNS);
    let asked_ms = rows.wall_clock()?;
    rows.put("", &Issued { asked_ms, ..issued.clone() });
    Ok(())
}

/// The certificate that all nodes serve with.
pub(crate) fn issued(rows: &mut Rows<'_>) -> Result<Option<Issued>, Stop> {
    rows.get("")
}

/// Nobody tells it anything.
pub(crate) struct Certificates;

impl Domain for Certificates {
    fn kind(&self) -> EntityKind {
        CERTIFICATES
    }

    fn receive(&self, _: &mut Rows<'_>, _: &Message) -> Result<(), Failure> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use heliograph_contracts::entities::OnMap;

    use super::*;

    const DAY_MS: u64 = 24 * 60 * 60 * 1000;

    fn wanted(names: &[&str], since_ms: u64) -> Wanted {
        let names = names.iter().map(|name| (*name).to_owned()).collect();
        Wanted { names, directory: "https://a".into(), since_ms }
    }

    fn issued(names: &[&str]) -> Issued {
        let Wanted { names, directory, .. } = wanted(names, 0);
        let (chain, key) = ("chain".into(), "secret".into());
        Issued { names, directory, asked_ms: 0, chain, key, time_ms: (0, 90 * DAY_MS) }
    }

    #[test]
    fn one_node_asks_at_a_time_and_less_often_each_time() {
        let mut entity = OnMap::new(certificates());
        let wanted = wanted(&["relay.example.org"], 0);
        let turn = |entity: &mut OnMap| entity.change(|rows| take_turn(rows, &wanted)).unwrap().0.0;
        let mut waits = Vec::new();
        for _ in 0..12 {
            assert_eq!(turn(&mut entity), 0);
            waits.push(turn(&mut entity) / 60_000);
            entity.now_ms += waits.last().unwrap() * 60_000;
        }
        assert_eq!(waits, [2, 4, 8, 16, 32, 64, 128, 256, 512, 720, 720, 720]);
    }

    #[test]
    fn it_is_renewed_when_a_third_of_its_time_is_left_or_something_else_is_wanted() {
        let mut entity = OnMap::new(certificates());
        entity.now_ms = 10;
        entity.change(|rows| take_turn(rows, &wanted(&["a.org"], 1))).unwrap();
        entity.change(|rows| prove(rows, &[("a.org".into(), Proof::Tls([1; 32]))])).unwrap();
        assert_eq!(entity.change(proofs).unwrap().0, [("a.org".to_owned(), Proof::Tls([1; 32]))]);
        entity.change(|rows| issue(rows, &issued(&["a.org", "b.org"]))).unwrap();
        assert_eq!(entity.change(proofs).unwrap().0, []);
        let next = |entity: &mut OnMap, wanted: &Wanted| {
            let (wait_ms, names) = entity.change(|rows| next(rows, wanted)).unwrap().0;
            (wait_ms, names.join(" "))
        };
        let later = 60 * DAY_MS - 10;
        assert_eq!(next(&mut entity, &wanted(&["a.org"], 11)), (later, "a.org".into()));
        assert_eq!(next(&mut entity, &wanted(&["c.org"], 11)), (0, "c.org".into()));
        let other = Wanted { directory: "https://b".into(), ..wanted(&["a.org"], 11) };
        assert_eq!(next(&mut entity, &other), (0, "a.org".into()), "that was for trying");
        // A node that was not told yet what is wanted by now.
        assert_eq!(next(&mut entity, &wanted(&["c.org"], 9)), (later, "a.org b.org".into()));
        entity.now_ms = 60 * DAY_MS;
        assert_eq!(next(&mut entity, &wanted(&["c.org"], 9)), (0, "a.org b.org".into()));
    }

    #[test]
    fn keys_are_not_told_to_logs() {
        assert_eq!(format!("{:?}", issued(&["a.org"])), "Issued { names: [\"a.org\"], .. }");
    }

    #[test]
    fn renewal_follows_the_wall_clock_and_survives_a_reset() {
        let mut entity = OnMap::new(certificates());
        let wanted = wanted(&["a.org"], 0);
        let wait_ms = |entity: &mut OnMap| entity.change(|rows| next(rows, &wanted)).unwrap().0.0;
        entity.now_ms = DAY_MS;
        entity.change(|rows| issue(rows, &issued(&["a.org"]))).unwrap();
        entity.offsets.jump_ms = 80 * DAY_MS.cast_signed();
        assert_eq!(wait_ms(&mut entity), 0, "the cluster was stopped for 80 days");
        entity.offsets.confirmed_ms = 365 * DAY_MS.cast_signed();
        entity.change(|rows| take_turn(rows, &wanted)).unwrap();
        assert!(wait_ms(&mut entity) > 0);
        entity.offsets.confirmed_ms = 0;
        assert_eq!(wait_ms(&mut entity), 0, "the backoff from the future date is over");
    }
}
