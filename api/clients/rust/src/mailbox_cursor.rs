//! Polling that skips the entries which the client has seen but has not acknowledged.

use std::time::Duration;

use heliograph_cluster_api::model::DeviceId;

use crate::{Client, ClientError, ReceivedMessage, rest::escape};

/// The entries of a mailbox that a client has seen, in all priorities. The default is the start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MailboxCursor(String);

impl Default for MailboxCursor {
    fn default() -> Self {
        Self("0.0.0.0.0".to_owned())
    }
}

impl MailboxCursor {
    /// Moves the cursor past the entries that [`Client::receive_after`] has returned.
    ///
    /// # Errors
    /// Returns [`ClientError::InvalidResponse`] if the last entry has no new cursor, because the
    /// caller would then receive the same entries forever.
    pub fn advance(&mut self, entries: &[ReceivedMessage]) -> Result<(), ClientError> {
        if let Some(last) = entries.last() {
            let next = last.mailbox_cursor.clone().filter(|next| *next != self.0);
            self.0 = next.ok_or(ClientError::InvalidResponse)?;
        }
        Ok(())
    }
}

impl Client {
    /// Returns up to 100 entries after `cursor`. If there are none, waits up to `wait` for an entry.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected.
    pub async fn receive_after(
        &self,
        device: &DeviceId,
        cursor: &MailboxCursor,
        wait: Duration,
    ) -> Result<Vec<ReceivedMessage>, ClientError> {
        let query = format!("limit=100&wait={}&after={}", wait.as_secs(), escape(&cursor.0));
        self.fetch_mailbox(device, &query, wait).await
    }
}
