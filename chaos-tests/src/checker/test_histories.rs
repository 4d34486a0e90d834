//! Hand-written histories of test runs, for unit tests of the checkers. Also contains helpers that
//! change a valid history into an invalid one.

use std::time::Duration;

use crate::history::{
    Delivery, Event, Fault, History, Integrity, MailboxNumber, MessageNumber, Operation, Phase,
    ReadId,
};

/// The first mailbox.
pub(crate) const A: MailboxNumber = MailboxNumber(1);
/// The second mailbox.
pub(crate) const B: MailboxNumber = MailboxNumber(2);

/// Builds a history in which events are 10 ms apart.
#[derive(Default)]
pub(crate) struct HistoryBuilder {
    history: History,
    at: Duration,
}

impl HistoryBuilder {
    pub(crate) fn push(&mut self, phase: Phase, operation: Operation) -> &mut Self {
        self.at += Duration::from_millis(10);
        self.history.events.push(Event { at: self.at, process: 1, phase, operation });
        self
    }

    /// Advances the history's clock by `duration`.
    pub(crate) fn wait(&mut self, duration: Duration) -> &mut Self {
        self.at += duration;
        self
    }

    pub(crate) fn send(
        &mut self,
        phase: Phase,
        mailbox: MailboxNumber,
        priority: u8,
        message: u64,
    ) -> &mut Self {
        self.push(phase, send(mailbox, priority, message))
    }

    /// Appends the invocation of a send and its successful completion.
    pub(crate) fn send_ok(
        &mut self,
        mailbox: MailboxNumber,
        priority: u8,
        message: u64,
    ) -> &mut Self {
        self.send(Phase::Invoke, mailbox, priority, message);
        self.send(Phase::Ok, mailbox, priority, message)
    }

    pub(crate) fn read(&mut self, mailbox: MailboxNumber, read_id: u64) -> &mut Self {
        self.push(Phase::Invoke, Operation::Read { mailbox, read_id: ReadId(read_id) })
    }

    pub(crate) fn deliver(
        &mut self,
        mailbox: MailboxNumber,
        read_id: u64,
        priority: u8,
        seq: u64,
        message: u64,
    ) -> &mut Self {
        self.push(Phase::Ok, delivery(mailbox, read_id, priority, seq, message))
    }

    /// Appends the invocation of an acknowledgement and its successful completion.
    pub(crate) fn ack(&mut self, mailbox: MailboxNumber, messages: &[u64]) -> &mut Self {
        let messages: Vec<_> = messages.iter().copied().map(MessageNumber).collect();
        let operation = Operation::Acknowledge { mailbox, messages };
        self.push(Phase::Invoke, operation.clone());
        self.push(Phase::Ok, operation)
    }

    pub(crate) fn final_read(&mut self, mailbox: MailboxNumber, pending: u64) -> &mut Self {
        self.push(Phase::Ok, Operation::FinalRead { mailbox, pending })
    }

    pub(crate) fn fault(&mut self, fault: Fault) -> &mut Self {
        let operation = Operation::Fault { fault, targets: Vec::new(), reason: None };
        self.push(Phase::Invoke, operation.clone());
        self.push(Phase::Ok, operation)
    }

    pub(crate) fn build(&mut self) -> History {
        std::mem::take(&mut self.history)
    }
}

pub(crate) fn send(mailbox: MailboxNumber, priority: u8, message: u64) -> Operation {
    Operation::Send { mailbox, priority, message: MessageNumber(message) }
}

pub(crate) fn delivery(
    mailbox: MailboxNumber,
    read_id: u64,
    priority: u8,
    seq: u64,
    message: u64,
) -> Operation {
    Operation::Deliver(intact(mailbox, read_id, priority, seq, message))
}

pub(crate) fn intact(
    mailbox: MailboxNumber,
    read_id: u64,
    priority: u8,
    seq: u64,
    message: u64,
) -> Delivery {
    let (read_id, message) = (ReadId(read_id), Some(MessageNumber(message)));
    Delivery { mailbox, read_id, priority, seq, message, integrity: Integrity::Intact }
}

/// Returns a history that passes the checks, with 2 mailboxes and 2 priorities.
///
/// The history includes a redelivered message and a range of skipped sequence numbers. It also
/// includes 2 sent messages with an unknown outcome, and only one of these 2 is delivered.
pub(crate) fn valid_history() -> History {
    let mut builder = HistoryBuilder::default();
    builder.send_ok(A, 1, 10).send_ok(A, 1, 11).send_ok(A, 3, 12).send_ok(B, 1, 20);
    builder.send(Phase::Invoke, B, 1, 21).send(Phase::Unknown, B, 1, 21);
    builder.send(Phase::Invoke, B, 1, 22).send(Phase::Unknown, B, 1, 22);
    builder.send(Phase::Invoke, B, 1, 23).send(Phase::Fail, B, 1, 23);
    builder.read(A, 100).deliver(A, 100, 3, 1, 12).deliver(A, 100, 1, 1, 10);
    builder.read(A, 101).deliver(A, 101, 1, 1, 10).deliver(A, 101, 1, 2, 11);
    builder.ack(A, &[10, 11, 12]);
    builder.read(B, 200).deliver(B, 200, 1, 1, 20).deliver(B, 200, 1, 2, 21);
    let read_id = ReadId(200);
    builder
        .push(Phase::Ok, Operation::Skipped { mailbox: B, read_id, priority: 1, from: 3, to: 4 });
    builder.send_ok(B, 1, 24).deliver(B, 200, 1, 5, 24).ack(B, &[20, 21, 24]);
    builder.read(A, 102).final_read(A, 0).final_read(B, 0).build()
}

/// Returns `history` without the first event whose operation satisfies `matches`.
pub(crate) fn without_op(mut history: History, matches: impl Fn(&Operation) -> bool) -> History {
    let index = history.events.iter().position(|event| matches(&event.operation));
    history.events.remove(index.expect("the history contains the operation"));
    history
}

/// Returns `history` with the first occurrence of `from` replaced by `to`.
pub(crate) fn replace_op(mut history: History, from: &Operation, to: Operation) -> History {
    let event = history.events.iter_mut().find(|event| event.operation == *from);
    event.expect("the history contains the operation").operation = to;
    history
}

/// Returns `history` with `operation` appended.
pub(crate) fn append_op(mut history: History, phase: Phase, operation: Operation) -> History {
    let at = history.events.last().map_or(Duration::ZERO, |event| event.at);
    let at = at + Duration::from_millis(10);
    history.events.push(Event { at, process: 1, phase, operation });
    history
}
