//! What a service manager hears of the node, where one asked for it: `sd_notify(3)`.

use sd_notify::NotifyState;

/// Says that whoever waited for the start may go on, and how the node does.
pub(super) fn notify_ready(status: &str) {
    notify(&[NotifyState::Ready, NotifyState::Status(status)]);
}

/// Says how the node does.
pub(super) fn notify_status(status: &str) {
    notify(&[NotifyState::Status(status)]);
}

/// Says that the node ends.
pub(super) fn notify_stopping() {
    notify(&[NotifyState::Stopping, NotifyState::Status("sending clients to other nodes")]);
}

fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::warn!(%error, "the service manager does not hear how this node does");
    }
}
