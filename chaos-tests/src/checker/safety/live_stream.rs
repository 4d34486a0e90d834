//! Checks that live stream frames reach their recipient unmodified or not at all.

use std::collections::HashMap;

use crate::{
    checker::verdict::{Anomaly, CheckResult},
    history::{History, Integrity, MailboxNumber, MessageNumber, Operation},
};

/// Checks that each received frame was sent to that device and is unmodified. Frames are not
/// stored, so losing them is allowed. Counts received frames.
pub fn check(history: &History) -> CheckResult {
    let mut result = CheckResult::new("live");
    let mut sent: HashMap<MessageNumber, MailboxNumber> = HashMap::new();
    for event in &history.events {
        match &event.operation {
            Operation::SendLive { mailbox, frame } => drop(sent.insert(*frame, *mailbox)),
            Operation::ReceiveLive { mailbox, frame, integrity } => {
                result.checked_count += 1;
                let recipient = frame.as_ref().and_then(|frame| sent.get(frame));
                if recipient != Some(mailbox) || *integrity == Integrity::Corrupt {
                    result.add_anomaly(Anomaly::InvalidLiveFrame {
                        mailbox: *mailbox,
                        frame: *frame,
                    });
                }
            }
            _ => {}
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        checker::test_histories::{A, B, append_op},
        history::Phase,
    };

    #[test]
    fn unexpected_misdelivered_and_corrupt_frames_are_reported() {
        let frame = MessageNumber(5);
        let sent = Operation::SendLive { mailbox: A, frame };
        let sent = append_op(History::default(), Phase::Ok, sent);
        assert!(!check(&sent).passed(), "the check should not pass without a received frame");
        let check_received = |mailbox, frame, integrity| {
            let received = Operation::ReceiveLive { mailbox, frame, integrity };
            check(&append_op(sent.clone(), Phase::Ok, received))
        };
        assert!(check_received(A, Some(frame), Integrity::Intact).passed());
        for (mailbox, frame, integrity) in [
            (B, Some(frame), Integrity::Intact),
            (A, Some(frame), Integrity::Corrupt),
            (A, Some(MessageNumber(6)), Integrity::Intact),
            (A, None, Integrity::Intact),
        ] {
            assert_eq!(
                check_received(mailbox, frame, integrity).anomaly_count,
                1,
                "{mailbox:?} {frame:?} {integrity:?}"
            );
        }
    }
}
