//! Decides when the next message is due, and for which mailbox.

use std::{
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use rustix::event::{Timespec, poll};
use tokio::{
    sync::{Mutex, Semaphore},
    time::{Instant, Interval, MissedTickBehavior, interval_at},
};

use super::population::Population;
use crate::history::MailboxNumber;

/// A series of messages that any number of senders can share.
#[derive(Debug)]
pub(crate) struct Schedule {
    mailboxes: Mailboxes,
    next_index: AtomicU64,
    end_index: u64,
    pace: Pace,
}

#[derive(Debug)]
enum Mailboxes {
    /// The messages go to these mailboxes in turn.
    InTurn(Range<u32>),
    /// The messages go to random devices of a population.
    Random(Arc<Population>),
}

#[derive(Debug)]
enum Pace {
    /// A message is due whenever a sender is free.
    Unlimited,
    /// A message is due at each tick. Ticks are skipped while all senders are busy.
    Interval(Mutex<Interval>),
    /// Messages become due at a fixed rate, and wait for a sender. Each has a permit in `due`.
    Rate { started: Instant, per_second: u32, due: Arc<Semaphore> },
}

/// Returns the time at which a message is due at a fixed rate.
fn due_time(started: Instant, per_second: u32, index: u64) -> Instant {
    let rate = u64::from(per_second);
    started + Duration::from_secs(index / rate) + Duration::from_secs(index % rate) / per_second
}

impl Pace {
    /// Returns a fixed rate that starts now.
    fn at_rate(per_second: u32) -> Self {
        let (started, due) = (Instant::now(), Arc::new(Semaphore::new(0)));
        let pacer = Arc::downgrade(&due);
        // Use a thread, because the 1 ms resolution of Tokio's timer would dominate the latency.
        // The thread ends when the schedule is dropped.
        std::thread::spawn(move || {
            for index in 0.. {
                let wait = due_time(started, per_second, index) - Instant::now();
                if let Some(wait) = Timespec::try_from(wait).ok().filter(|_| !wait.is_zero()) {
                    // If a signal interrupts the wait, one message is sent slightly early.
                    let _ = poll(&mut [], Some(&wait));
                }
                let Some(due) = pacer.upgrade() else { return };
                due.add_permits(1);
            }
        });
        Self::Rate { started, per_second, due }
    }
}

impl Schedule {
    fn new(mailboxes: Mailboxes, indexes: Range<u64>, pace: Pace) -> Arc<Self> {
        Arc::new(Self { mailboxes, next_index: indexes.start.into(), end_index: indexes.end, pace })
    }

    /// Returns a closed loop, in which each sender always has one message in flight. The schedule
    /// ends after the messages with the given `indexes`.
    pub(crate) fn closed_loop(mailboxes: Range<u32>, indexes: Range<u64>) -> Arc<Self> {
        Self::new(Mailboxes::InTurn(mailboxes), indexes, Pace::Unlimited)
    }

    /// Returns a schedule with at most one message per `period`, which starts after `delay`.
    pub(crate) fn every(period: Duration, delay: Duration, mailbox: u32) -> Arc<Self> {
        let mut ticks = interval_at(Instant::now() + delay, period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let mailboxes = Mailboxes::InTurn(mailbox..mailbox + 1);
        Self::new(mailboxes, 0..u64::MAX, Pace::Interval(Mutex::new(ticks)))
    }

    /// Returns an open loop. Its latencies count from the time at which each message was due, so a
    /// stall raises the latency of all messages that it delays. This avoids the measurement error
    /// known as coordinated omission.
    pub(crate) fn open_loop(mailboxes: Range<u32>, per_second: u32) -> Arc<Self> {
        Self::new(Mailboxes::InTurn(mailboxes), 0..u64::MAX, Pace::at_rate(per_second))
    }

    /// Returns a schedule of `count` messages between random devices. It is an open loop if a rate
    /// is given, and otherwise a closed loop.
    pub(crate) fn random(
        population: Arc<Population>,
        per_second: Option<u32>,
        count: u64,
    ) -> Arc<Self> {
        let pace = per_second.map_or(Pace::Unlimited, Pace::at_rate);
        Self::new(Mailboxes::Random(population), 0..count, pace)
    }

    /// Returns the population, if the schedule was created by [`Self::random`].
    pub(super) fn population(&self) -> Option<&Population> {
        match &self.mailboxes {
            Mailboxes::InTurn(_) => None,
            Mailboxes::Random(population) => Some(population),
        }
    }

    /// Returns `true` if the schedule was created by [`Self::every`].
    pub(super) fn is_periodic(&self) -> bool {
        matches!(self.pace, Pace::Interval(_))
    }

    /// Waits until a message is due. Returns its mailbox and, in an open loop, its due time.
    /// Returns `None` at the end of the schedule.
    pub(super) async fn next(&self) -> Option<(MailboxNumber, Option<Instant>)> {
        match &self.pace {
            Pace::Unlimited => {}
            Pace::Interval(ticks) => _ = ticks.lock().await.tick().await,
            Pace::Rate { due, .. } => due.acquire().await.ok()?.forget(),
        }
        let index = self.next_index.fetch_add(1, Ordering::Relaxed);
        if let Pace::Rate { due, .. } = &self.pace
            && index + 1 >= self.end_index
        {
            // The other senders need not wait for a further message.
            due.close();
        }
        let mailbox = match &self.mailboxes {
            Mailboxes::InTurn(range) => {
                MailboxNumber(range.start + (index % range.len() as u64) as u32)
            }
            Mailboxes::Random(population) => population.pick().mailbox(),
        };
        let due = match self.pace {
            Pace::Rate { started, per_second, .. } => Some(due_time(started, per_second, index)),
            Pace::Unlimited | Pace::Interval(_) => None,
        };
        (index < self.end_index).then_some((mailbox, due))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn closed_loop_visits_mailboxes_in_turn_until_its_end() {
        let schedule = Schedule::closed_loop(10..13, 1..5);
        for mailbox in [11, 12, 10, 11] {
            assert_eq!(schedule.next().await, Some((MailboxNumber(mailbox), None)));
        }
        assert_eq!(schedule.next().await, None);
    }

    #[tokio::test]
    async fn open_loop_keeps_due_times_while_senders_are_late() {
        let schedule = Schedule::open_loop(0..1, 1_000);
        let first = schedule.next().await.unwrap().1.unwrap();
        tokio::time::sleep(Duration::from_millis(20)).await;
        for millis in 1..40 {
            let due = schedule.next().await.unwrap().1.unwrap();
            assert_eq!(due - first, Duration::from_millis(millis));
            assert!(due <= Instant::now(), "a message should not be sent before it is due");
        }
    }
}
