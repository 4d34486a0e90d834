//! Status notifications for systemd, using `sd_notify(3)`.

use sd_notify::NotifyState;

/// Notifies systemd that startup is complete, and sets the status text.
pub(super) fn notify_ready(status: &str) {
    notify(&[NotifyState::Ready, NotifyState::Status(status)]);
}

/// Sets the status text that systemd shows.
pub(super) fn notify_status(status: &str) {
    notify(&[NotifyState::Status(status)]);
}

/// Notifies systemd that the node is shutting down.
pub(super) fn notify_stopping() {
    notify(&[NotifyState::Stopping, NotifyState::Status("sending clients to other nodes")]);
}

fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::warn!(%error, "failed to notify systemd");
    }
}
