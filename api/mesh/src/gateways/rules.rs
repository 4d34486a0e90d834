//! What becomes of a gateway's jobs.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use heliograph_contracts::entities::{Domain, EntityKind, Failure, Message, Row, Rows, Stop};
use serde::{Deserialize, Serialize};

use super::rows::{
    Access, Aired, Announced, GATEWAY, GATEWAYS, Job, LastTurn, Listed, Neighbour, Paused, Place,
    Seen, list,
};
use crate::{
    nodes::{self, rows::Way},
    numbers::number,
};

/// What may wait at one gateway, sealed and as much in clear, as it may take the one alone: some hours of airtime. What does
/// not fit is asked of another one.
const JOBS_MAX: usize = 300;
/// How many jobs of each kind are looked at ahead.
const AHEAD: usize = 16;
/// Radios that are listed of one gateway: they remember 80 to 250 themselves.
const NEIGHBOURS_MAX: usize = 500;
/// How long a radio is listed after it was heard last.
const LISTED: Duration = Duration::from_secs(30 * 24 * 60 * 60);
/// How long radios remember who a web user is, as far as we rely on it.
pub(crate) const ANNOUNCED: Duration = Duration::from_secs(24 * 60 * 60);
/// Web users who write through one gateway at a time: radios remember 80 to 250 nodes, and most of them are to be their
/// own.
pub(crate) const WRITERS_MAX: usize = 20;
/// How long somebody counts as one of them after their last message there.
const WRITES: Duration = Duration::from_secs(60 * 60);
/// Gateways that are listed.
const GATEWAYS_MAX: usize = 1_000;

/// What a gateway is told.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Told {
    /// It is to transmit this.
    Transmit(Job),
    /// It is not to transmit it any more.
    Withdraw(Way),
    /// The time of a row is over.
    Forget(String),
}
impl Row for Told {}

/// What is next, and who was announced.
#[derive(Clone, Debug, Default)]
pub(crate) struct Plan {
    /// Jobs and where they lie, the first first.
    pub(crate) jobs: Vec<(Bytes, Job)>,
    /// Numbers of web users who need no announcement.
    pub(crate) known: Vec<u32>,
    /// How many of them have written within the last hour.
    pub(crate) writers: usize,
    /// By which password it gets in.
    pub(crate) access: Option<Access>,
    /// What it has transmitted.
    pub(crate) aired: Aired,
    /// Whether an operator has it transmit nothing.
    pub(crate) is_paused: bool,
}

impl Plan {
    /// Whether it can transmit this now: radios know its writer, have room for them, or need not know them.
    pub(crate) fn has_room(&self, job: &Job) -> bool {
        let is_known = self.known.contains(&job.sender.number);
        self.writers < WRITERS_MAX || is_known || !job.content.is_sealed
    }
}

/// Lets a radio in with this password, or with none any more. Answers whether it had one.
pub(crate) fn allow(rows: &mut Rows<'_>, access: Option<Access>) -> Result<bool, Stop> {
    let had_one = rows.get::<Access>("")?.is_some();
    match access {
        Some(access) => rows.put("", &access),
        None => rows.delete(""),
    }
    Ok(had_one)
}

/// What there is of a gateway.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Load {
    /// Messages that it is to transmit.
    pub(crate) waiting: usize,
    /// Since when the first of them waits, in milliseconds since the Unix epoch.
    pub(crate) since_ms: Option<u64>,
    /// Radios that it hears.
    pub(crate) neighbours: usize,
    /// How long it was in the air within the last hour.
    pub(crate) airtime: Duration,
    /// Whether an operator has it transmit nothing.
    pub(crate) is_paused: bool,
}

/// See [`Load`].
pub(crate) fn load(rows: &mut Rows<'_>) -> Result<Load, Stop> {
    let jobs = jobs(rows)?;
    let since_ms = jobs.first().and_then(|(place, _)| since_ms(place));
    let neighbours = rows.scan::<Neighbour>("h/", "h0", NEIGHBOURS_MAX)?.len();
    let is_paused = rows.get::<Paused>(Paused::PLACE)?.is_some();
    let aired: Aired = rows.get(Aired::PLACE)?.unwrap_or_default();
    let airtime = aired.in_the_last_hour(rows.wall_clock()?);
    Ok(Load { waiting: jobs.len(), since_ms, neighbours, airtime, is_paused })
}

/// All that waits, by when it came.
fn jobs(rows: &mut Rows<'_>) -> Result<Vec<(Bytes, Job)>, Stop> {
    rows.scan("j/", "j0", 2 * JOBS_MAX)
}

/// Since when the job at this place waits.
pub(crate) fn since_ms(place: &[u8]) -> Option<u64> {
    u64::from_str_radix(str::from_utf8(place.get(2..18)?).ok()?, 16).ok()
}

/// Has the gateway transmit nothing, or go on.
pub(crate) fn pause(rows: &mut Rows<'_>, is_paused: bool) -> Result<(), Stop> {
    match is_paused {
        true => rows.put(Paused::PLACE, &Paused),
        false => rows.delete(Paused::PLACE),
    }
    Ok(())
}

/// What the gateway is to do next.
pub(crate) fn plan(rows: &mut Rows<'_>) -> Result<Plan, Stop> {
    let now = rows.now()?;
    let is_fresh = |at: u64| now.saturating_sub(at) < ANNOUNCED.as_millis() as u64;
    let announced = rows.scan::<Announced>("a/", "a0", usize::MAX)?;
    let writes = |at: u64| now.saturating_sub(at) < WRITES.as_millis() as u64;
    let writers = announced.iter().filter(|(_, Announced(_, wrote_ms))| writes(*wrote_ms)).count();
    let fresh = announced.iter().filter(|(_, Announced(at, _))| is_fresh(*at));
    let known = fresh.filter_map(|(place, _)| number(&place[2..])).collect();
    let mut plan = Plan {
        jobs: Vec::new(),
        known,
        writers,
        access: rows.get("")?,
        aired: rows.get(Aired::PLACE)?.unwrap_or_default(),
        is_paused: rows.get::<Paused>(Paused::PLACE)?.is_some(),
    };
    if !plan.is_paused {
        let LastTurn(last) = rows.get(LastTurn::PLACE)?.unwrap_or_default();
        // Whoever has to wait for room holds up nobody behind.
        let jobs = jobs(rows)?.into_iter().filter(|(_, job)| plan.has_room(job));
        plan.jobs = in_turns(jobs, last);
    }
    Ok(plan)
}

/// The next jobs of each kind. Writers take turns, by their numbers and from the one on who had the last: else whoever writes
/// to a hundred radios at once has the air for hours.
fn in_turns(jobs: impl Iterator<Item = (Bytes, Job)>, last: u32) -> Vec<(Bytes, Job)> {
    let mut rounds = BTreeMap::<(bool, u32), usize>::new();
    let mut jobs: Vec<_> = jobs
        .map(|(place, job)| {
            let number = job.sender.number;
            let round = rounds.entry((job.content.is_sealed, number)).or_default();
            *round += 1;
            ((*round, number.wrapping_sub(last).wrapping_sub(1)), (place, job))
        })
        .collect();
    jobs.sort_by_key(|(turn, _)| *turn);
    let mut ahead = [0; 2];
    jobs.retain(|(_, (_, job))| {
        let ahead = &mut ahead[usize::from(job.content.is_sealed)];
        *ahead += 1;
        *ahead <= AHEAD
    });
    jobs.into_iter().map(|(_, job)| job).collect()
}

/// The gateway has taken something that is in the air for so long.
pub(crate) fn aired(rows: &mut Rows<'_>, time: Duration) -> Result<(), Stop> {
    let mut aired: Aired = rows.get(Aired::PLACE)?.unwrap_or_default();
    aired.add(rows.wall_clock()?, time);
    rows.put(Aired::PLACE, &aired);
    Ok(())
}

/// The gateway has taken the job at `place`.
pub(crate) fn done(rows: &mut Rows<'_>, place: &[u8], gateway: u32) -> Result<(), Stop> {
    let Some(job) = rows.get::<Job>(place)? else { return Ok(()) };
    let told = nodes::Told::Transmitted(job.way, gateway, job.content.packet);
    rows.post(&nodes::node(job.to), &told);
    rows.delete(place);
    rows.delete(format!("w/{}", job.way));
    rows.put(LastTurn::PLACE, &LastTurn(job.sender.number));
    let announced = format!("a/{:08x}", job.sender.number);
    if let Some(Announced(at, _)) = rows.get(&announced)? {
        let now = rows.now()?;
        rows.put(announced, &Announced(at, now));
    }
    Ok(())
}

/// The gateway has announced a web user.
pub(crate) fn announced(rows: &mut Rows<'_>, number: u32) -> Result<(), Stop> {
    let place = format!("a/{number:08x}");
    let now = rows.now()?;
    rows.put(&place, &Announced(now, now));
    rows.later(&place, ANNOUNCED, &Told::Forget(place.clone()));
    Ok(())
}

/// Whether this radio is listed, or can be.
pub(crate) fn has_room(rows: &mut Rows<'_>, number: u32) -> Result<bool, Stop> {
    let is_known = rows.get::<Neighbour>(format!("h/{number:08x}"))?.is_some();
    Ok(is_known || rows.scan::<Neighbour>("h/", "h0", NEIGHBOURS_MAX)?.len() < NEIGHBOURS_MAX)
}

/// The gateway hears a radio that has said who it is.
pub(crate) fn hear(rows: &mut Rows<'_>, number: u32, neighbour: &Neighbour) -> Result<(), Stop> {
    if has_room(rows, number)? {
        let key = format!("h/{number:08x}");
        let place = rows.get::<Neighbour>(&key)?.and_then(|known| known.place);
        rows.put(&key, &Neighbour { place, ..neighbour.clone() });
        rows.later(&key, LISTED, &Told::Forget(key.clone()));
    }
    Ok(())
}

/// A radio that the gateway hears has told where it is.
pub(crate) fn place(
    rows: &mut Rows<'_>,
    number: u32,
    place: nodes::rows::Place,
) -> Result<(), Stop> {
    let key = format!("h/{number:08x}");
    if let Some(known) = rows.get::<Neighbour>(&key)? {
        let at_ms = rows.wall_clock()?;
        rows.put(&key, &Neighbour { place: Some(place), at_ms, ..known });
    }
    Ok(())
}

/// The radios that the gateway hears, and that want to be known, by number.
pub(crate) fn neighbours(rows: &mut Rows<'_>) -> Result<Vec<(u32, Neighbour)>, Stop> {
    let found = rows.scan::<Neighbour>("h/", "h0", usize::MAX)?;
    let radio = |(place, neighbour): (Bytes, _)| Some((number(&place[2..])?, neighbour));
    let found = found.into_iter().filter(|(_, neighbour)| neighbour.user.is_public());
    Ok(found.filter_map(radio).collect())
}

/// The gateway signs in.
pub(crate) fn sign_in(rows: &mut Rows<'_>) -> Result<(), Stop> {
    let now = rows.wall_clock()?;
    rows.post(&list(), &Seen(now));
    Ok(())
}

/// All gateways, by number, and when they signed in last.
pub(crate) fn all(rows: &mut Rows<'_>) -> Result<Vec<(u32, u64)>, Stop> {
    let found = rows.scan::<Seen>("", "g", GATEWAYS_MAX)?;
    Ok(found.iter().filter_map(|(place, Seen(at))| Some((number(place)?, *at))).collect())
}

fn transmit(rows: &mut Rows<'_>, job: &Job) -> Result<(), Stop> {
    if let Some(Place(place)) = rows.get(format!("w/{}", job.way))?
        && rows.get::<Job>(&place)?.is_some_and(|known| known.content.packet == job.content.packet)
    {
        // It keeps its turn.
        return Ok(());
    }
    withdraw(rows, job.way)?;
    if job.is_stranger {
        // Then the announcement comes before it, once.
        rows.delete(format!("a/{:08x}", job.sender.number));
    }
    let mut others = jobs(rows)?;
    others.retain(|(_, it)| it.content.is_sealed == job.content.is_sealed);
    if others.len() >= JOBS_MAX {
        // Whoever has the most there makes room for who has less: the last one goes, as if it had not fitted.
        let count = |it: &Job| {
            let is_theirs = |(_, other): &&(_, Job)| other.sender.number == it.sender.number;
            others.iter().filter(is_theirs).count()
        };
        match others.iter().map(|(_, it)| it).max_by_key(|it| count(it)) {
            Some(last) if count(last) > count(job) + 1 => withdraw(rows, last.way)?,
            _ => return Ok(()),
        }
    }
    let place = format!("j/{:016x}{}", rows.wall_clock()?, job.way);
    rows.put(format!("w/{}", job.way), &Place(place.clone()));
    rows.put(place, job);
    Ok(())
}

fn withdraw(rows: &mut Rows<'_>, way: Way) -> Result<(), Stop> {
    let where_it_is = format!("w/{way}");
    if let Some(Place(place)) = rows.get(&where_it_is)? {
        rows.delete(place);
        rows.delete(where_it_is);
    }
    Ok(())
}

/// Gateways, which are told what to do.
pub(crate) struct Gateways;

impl Domain for Gateways {
    fn kind(&self) -> EntityKind {
        GATEWAY
    }

    fn receive(&self, rows: &mut Rows<'_>, message: &Message) -> Result<(), Failure> {
        match message.read()? {
            Told::Transmit(job) => transmit(rows, &job)?,
            Told::Withdraw(way) => withdraw(rows, way)?,
            Told::Forget(place) => rows.delete(place),
        }
        Ok(())
    }
}

/// The list of gateways, which each tells that it is there.
pub(crate) struct List;

impl Domain for List {
    fn kind(&self) -> EntityKind {
        GATEWAYS
    }

    fn receive(&self, rows: &mut Rows<'_>, message: &Message) -> Result<(), Failure> {
        let seen: Seen = message.read()?;
        let place = message.from.key.as_str();
        if rows.get::<Seen>(place)?.is_none() {
            let Listed(count) = rows.get(Listed::PLACE)?.unwrap_or_default();
            if count >= GATEWAYS_MAX {
                return Ok(());
            }
            rows.put(Listed::PLACE, &Listed(count + 1));
        }
        rows.put(place, &seen);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{gateways::gateway, messages::rows::Content, nodes::Sender, world_test::World};

    /// Has a gateway transmit what this web user wrote.
    fn write(world: &mut World, number: u32, content: Content) {
        let way = Way(number, content.packet, 8);
        let sender = Sender { number, key: [1; 32], name: "Alice".into(), packet: 1 };
        let job = Job { way, to: 8, sender, content, hops: 3, is_stranger: false };
        let told = Told::Transmit(job);
        let post = |rows: &mut Rows<'_>| {
            rows.post(&gateway(9), &told);
            Ok::<_, Stop>(())
        };
        world.change(&gateway(1), post).unwrap();
    }

    #[test]
    fn who_fills_a_gateway_holds_up_neither_texts_in_clear_nor_others() {
        let mut world = World::default();
        for packet in 0..=JOBS_MAX as u32 {
            write(&mut world, 7, Content::sealed(packet, vec![7; 40]));
        }
        write(&mut world, 7, Content::text("m", "hi".into()));
        let jobs = world.change(&gateway(9), plan).unwrap().jobs;
        let clear = jobs.iter().filter(|(_, job)| !job.content.is_sealed).count();
        assert_eq!((jobs.len(), clear), (AHEAD + 1, 1));
        write(&mut world, 8, Content::sealed(1, vec![7; 40]));
        let jobs = world.change(&gateway(9), plan).unwrap().jobs;
        assert!(jobs.iter().any(|(_, job)| job.sender.number == 8));
        assert_eq!(world.change(&gateway(9), load).unwrap().waiting, JOBS_MAX + 1);
    }

    #[test]
    fn writers_take_turns() {
        let mut world = World::default();
        for (number, packets) in [(8, 0..100), (7, 100..102), (9, 102..103)] {
            for packet in packets {
                write(&mut world, number, Content::sealed(packet, vec![7; 40]));
            }
        }
        let order = [(); 6].map(|()| {
            let (place, job) = world.change(&gateway(9), plan).unwrap().jobs.remove(0);
            world.change(&gateway(9), |rows| done(rows, &place, 9)).unwrap();
            job.sender.number
        });
        assert_eq!(order, [7, 8, 9, 7, 8, 8]);
    }

    #[test]
    fn the_list_has_room_for_a_thousand_gateways() {
        let mut world = World::default();
        let mut comes = |number| {
            world.pass(Duration::from_secs(1));
            world.change(&gateway(number), sign_in).unwrap();
        };
        (0..=1_000).for_each(&mut comes);
        // Who comes again takes no room, and was there later.
        comes(0);
        let all = world.change(&list(), all).unwrap();
        assert_eq!((all.len(), all[0].0, all[999].0), (1_000, 0, 999));
        assert!(all[0].1 > all[999].1);
    }
}
