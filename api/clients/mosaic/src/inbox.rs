//! Deletes private messages, and blocks, unblocks and lists their senders.

use heliograph_mosaic_wire::{
    InboxRequest, MalformedMessage, MosaicMessage, PublicKey, RecordDraft, ResultCode, SecretKey,
    Timestamp,
};

use crate::{MosaicClientError, MosaicConnection};

impl MosaicConnection {
    /// Returns the senders that `user` has blocked. The connection must be authenticated as that
    /// user. The call is safe to retry.
    ///
    /// # Errors
    /// Returns [`MosaicClientError::Rejected`] with the server's result code. The code is
    /// `PERSISTENT_ERROR` if the server does not support the request.
    pub async fn blocked_senders(
        &self,
        user: PublicKey,
    ) -> Result<Vec<PublicKey>, MosaicClientError> {
        match self.request(&MosaicMessage::BlockedSendersGet(user)).await?.recv().await? {
            MosaicMessage::BlockedSenders(ResultCode::SUCCESS, senders) => Ok(senders),
            MosaicMessage::BlockedSenders(code, _) | MosaicMessage::Closing(code) => {
                Err(MosaicClientError::Rejected(code))
            }
            MosaicMessage::Unrecognized => {
                Err(MosaicClientError::Rejected(ResultCode::PERSISTENT_ERROR))
            }
            _ => Err(MalformedMessage.into()),
        }
    }

    /// Changes the inbox of the user who owns `key`. The connection must be authenticated as that
    /// user, and `now` must be the current time. The call is safe to retry.
    ///
    /// # Errors
    /// Returns [`MosaicClientError::Rejected`] with the server's result code. The code is
    /// `NOT_FOUND` if none of the messages to delete is in the inbox, and `PERSISTENT_ERROR` if the
    /// server does not support the request.
    pub async fn update_inbox(
        &self,
        key: &SecretKey,
        now: Timestamp,
        request: &InboxRequest,
    ) -> Result<(), MosaicClientError> {
        let draft = RecordDraft {
            kind: request.kind(),
            nonce: now.to_bytes(),
            author: key.public_key(),
            timestamp: now,
            is_from_author: true,
            tags: &[],
            payload: &request.payload(),
        };
        let record = draft.sign(key).map_err(|_| MalformedMessage)?;
        let submission = MosaicMessage::Submission(record.bytes().clone());
        match self.request(&submission).await?.recv().await? {
            MosaicMessage::SubmissionResult(ResultCode::SUCCESS, _) => Ok(()),
            // A server without the extension treats the request as an ordinary ephemeral record.
            MosaicMessage::SubmissionResult(
                ResultCode::ACCEPTED | ResultCode::DUPLICATE | ResultCode::NO_CONSUMERS,
                _,
            ) => Err(MosaicClientError::Rejected(ResultCode::PERSISTENT_ERROR)),
            MosaicMessage::SubmissionResult(code, _) | MosaicMessage::Closing(code) => {
                Err(MosaicClientError::Rejected(code))
            }
            _ => Err(MalformedMessage.into()),
        }
    }
}
