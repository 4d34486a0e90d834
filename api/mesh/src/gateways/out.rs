//! What a connected gateway is given next, as a function of its jobs, of what it has asked for, and of the time.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use heliograph_mesh_wire::{Channel, Envelope};
use metrics::histogram;
use tokio::time::Instant;

use super::{
    airtime::Air,
    rows::{Access, Job},
    rules::{self, Plan},
};
use crate::{
    air,
    metrics::AIRTIME,
    mqtt::{Downlink, Filters},
    nodes::Sender,
};

/// Envelopes that a gateway may have without having said that it took them: it has a queue of 16 and drops what is
/// above in silence, and each text brings an acknowledgement, and one of that.
const TAKEN_MAX: usize = 4;
/// Acknowledgements that wait for their turn; a radio repeats what got none.
const ANSWERS_MAX: usize = 16;
/// The shortest pause between two packets.
const PAUSE: Duration = Duration::from_secs(2);
/// What an acknowledgement carries.
const ANSWER_BYTES: usize = 13;
/// What stands beside a text that a radio seals itself.
const TEXT_OVERHEAD_BYTES: usize = 20;

/// What an envelope that was given out is for.
pub(super) enum Purpose {
    Job(Bytes),
    Announcement(u32),
    Answer,
}

/// What is to be done next.
pub(super) enum Next {
    Send(Downlink),
    At(Instant),
    Nothing,
}

/// See the module.
#[derive(Default)]
pub(super) struct Out {
    plan: Plan,
    asked: Filters,
    /// Places of jobs that the gateway has, and has not taken.
    given: BTreeSet<Bytes>,
    answers: VecDeque<Envelope>,
    /// The relay's own node, where radios there do not know it: they meet it before the first web user.
    service: Option<Box<Sender>>,
    /// What it is for, and how long it is in the air.
    taken: BTreeMap<u64, (Purpose, Duration)>,
    count: u64,
    /// When the next packet may go out.
    free_at: Option<Instant>,
}

impl Out {
    /// For a gateway that came in with this.
    pub(super) fn new(access: Option<Access>) -> Self {
        Self { plan: Plan { access, ..Plan::default() }, ..Self::default() }
    }

    /// By what a gateway gets in now.
    pub(super) fn access(&self) -> Option<Access> {
        self.plan.access
    }

    /// The gateway asks for this now.
    pub(super) fn asked(&mut self, asked: Filters) {
        self.asked = asked;
    }

    /// Adds an acknowledgement.
    pub(super) fn answer(&mut self, answer: Envelope) {
        if self.answers.len() < ANSWERS_MAX {
            self.answers.push_back(answer);
        }
    }

    /// Web users that were announced, and the gateway has not said yet that it took that.
    pub(super) fn announced(&self) -> Vec<u32> {
        let number = |(purpose, _): &(Purpose, Duration)| match purpose {
            Purpose::Announcement(number) => Some(*number),
            _ => None,
        };
        self.taken.values().filter_map(number).collect()
    }

    /// Whether it is about to announce the relay's own node.
    pub(super) fn has_service(&self) -> bool {
        self.service.is_some()
    }

    /// What there is to do has changed.
    pub(super) fn planned(&mut self, plan: Plan, service: Option<Sender>) {
        let places: BTreeSet<_> = plan.jobs.iter().map(|(place, _)| place.clone()).collect();
        self.given.retain(|place| places.contains(place));
        self.plan = plan;
        self.service = self.service.take().or(service.map(Box::new));
    }

    /// The gateway has taken what has this id. Answers what it was for, and how long it is in the air.
    pub(super) fn taken(&mut self, id: u64) -> Option<(Purpose, Duration)> {
        self.taken.remove(&id)
    }

    /// That a job was taken is noted, or nobody knows: then it goes out once more, and radios know it again by its id.
    pub(super) fn noted(&mut self, place: &Bytes, is_noted: bool) {
        self.given.remove(place);
        if is_noted {
            self.plan.jobs.retain(|(known, _)| known != place);
        }
    }

    /// What the gateway is given now; `now_ms` is the same in milliseconds since the Unix epoch. Messages wait where it has
    /// transmitted for its hour.
    pub(super) fn next(&mut self, channel: &Channel, (now, now_ms): (Instant, u64)) -> Next {
        if self.taken.len() >= TAKEN_MAX {
            return Next::Nothing;
        }
        let takes_sealed = self.asked.take_sealed(channel.name());
        let air = Air::new(self.asked.root(), channel.name());
        let aired = &self.plan.aired;
        let free_at_ms = aired.free_at_ms(now_ms, air.budget);
        // Nobody waits for an acknowledgement for long: they go out as long as the radio transmits at all.
        let is_mute = aired.free_at_ms(now_ms, 2 * air.budget).is_some();
        if !takes_sealed || is_mute || self.plan.is_paused {
            self.answers.clear();
        }
        let job = self.job(takes_sealed);
        if self.answers.is_empty() {
            match free_at_ms {
                _ if job.is_none() => return Next::Nothing,
                Some(at_ms) => return Next::At(now + Duration::from_millis(at_ms - now_ms)),
                None => {}
            }
        }
        if let Some(free_at) = self.free_at.filter(|free_at| *free_at > now) {
            return Next::At(free_at);
        }
        let (purpose, packet) = match (self.answers.pop_front(), job) {
            (Some(answer), _) => (Purpose::Answer, enclosed(&answer)),
            (None, Some((place, job))) => self.transmit(place, &job, channel),
            (None, None) => return Next::Nothing,
        };
        let mut airtime = air.time(packet.bytes);
        if let Purpose::Job(_) = purpose {
            // The radio passes on its acknowledgement as well.
            airtime += air.time(ANSWER_BYTES);
        }
        histogram!(AIRTIME).record(airtime);
        self.free_at = Some(now + airtime.max(PAUSE));
        self.count += 1;
        self.taken.insert(self.count, (purpose, airtime));
        let Packet { topic, payload, .. } = packet;
        Next::Send(Downlink { id: self.count, topic, payload, needs_ack: true })
    }

    /// The first job that the gateway can take. What it has not asked for it is not given: its channel may take nothing
    /// from the Internet, and texts in clear still go.
    fn job(&self, takes_sealed: bool) -> Option<(Bytes, Job)> {
        let takes_texts = self.asked.take_texts();
        let takes = |job: &Job| if job.content.is_sealed { takes_sealed } else { takes_texts };
        let mut jobs = self.plan.jobs.iter().filter(|(place, _)| !self.given.contains(place));
        jobs.find(|(_, job)| self.plan.has_room(job) && takes(job)).cloned()
    }

    /// Begins with a job: whom radios there do not know they meet first.
    fn transmit(&mut self, place: Bytes, job: &Job, channel: &Channel) -> (Purpose, Packet) {
        if job.content.is_sealed {
            let is_known = self.plan.known.contains(&job.sender.number);
            let service = self.service.take().map(|service| *service);
            let stranger = service.or_else(|| (!is_known).then(|| job.sender.clone()));
            if let Some(stranger) = stranger {
                self.plan.known.push(stranger.number);
                let announcement = air::announcement(&stranger, channel);
                return (Purpose::Announcement(stranger.number), enclosed(&announcement));
            }
        }
        self.given.insert(place.clone());
        let packet = match job.content.is_sealed {
            true => enclosed(&air::message(job)),
            false => {
                let (topic, payload) = air::text(job, rules::since_ms(&place).unwrap_or_default());
                let bytes = job.sender.name.len() + job.content.payload.len();
                Packet { topic, payload, bytes: TEXT_OVERHEAD_BYTES + bytes }
            }
        };
        (Purpose::Job(place), packet)
    }
}

/// Something for a gateway, and how many bytes of it its radio sends behind the header.
struct Packet {
    topic: String,
    payload: Bytes,
    bytes: usize,
}

fn enclosed(envelope: &Envelope) -> Packet {
    let Envelope { packet, channel_id, gateway_id } = envelope;
    let carried = packet.as_ref().and_then(|packet| packet.encrypted());
    Packet {
        topic: format!("/2/e/{channel_id}/{gateway_id}"),
        payload: envelope.write(),
        bytes: carried.map_or(0, Bytes::len),
    }
}

#[cfg(test)]
#[path = "out_test.rs"]
mod tests;
