//! Users take back what they published. Mosaic has no message for it, so they say it in a record, which every transport
//! carries and nobody keeps: see [`Kind::WITHDRAWAL`](heliograph_mosaic_wire::Kind::WITHDRAWAL).

use heliograph_cluster_api::entities::Transaction;
use heliograph_mosaic_wire::{Record, Reference, ResultCode};

use crate::{
    net::connection::Client,
    records::{
        rows::{RecordPosition, author_entity},
        rules,
        store::MosaicError,
    },
    state::MosaicState,
};

/// Records, addresses and blobs that are named at once.
const MAX_REFERENCES: usize = 100;

impl MosaicState {
    /// Removes the records and blobs that this one names, or all that its author made until then. It was verified.
    pub(crate) async fn handle_withdrawal(
        &self,
        client: &Client,
        request: &Record,
    ) -> Result<ResultCode, MosaicError> {
        let user = request.author();
        let Some((server, references)) = request.payload().split_first_chunk() else {
            return Ok(ResultCode::INVALID);
        };
        // Else another server that was told so could tell this one.
        if request.signer() != user || *server != self.server_key().await?.0 {
            return Ok(ResultCode::UNAUTHORIZED);
        }
        let (references, rest) = references.as_chunks();
        if request.is_compressed() || !rest.is_empty() {
            return Ok(ResultCode::INVALID);
        }
        if references.len() > MAX_REFERENCES {
            return Ok(ResultCode::TOO_LARGE);
        }
        let (entity, mut outcome) = (author_entity(&user), ResultCode::NOT_FOUND);
        if references.is_empty() {
            let newest = RecordPosition::first_until(request.timestamp());
            let was_published = self.unpublish_user_servers(user).await?;
            let has_records =
                self.entities.read(&entity, self.deadline(), rules::has_published).await?;
            if has_records {
                let write_tombstone = |txn: &mut Transaction<'_>| rules::withdraw_all(txn, newest);
                let idempotency_key = self.entities.new_idempotency_key();
                self.entities
                    .transact(&entity, idempotency_key, self.deadline(), write_tombstone)
                    .await?;
                self.erase_user_records(&user, newest).await?;
            }
            if self.remove_user_blobs(&user).await? || was_published || has_records {
                outcome = ResultCode::ACCEPTED;
            }
        }
        for reference in references {
            self.charge_reads(&client.addr, 1)?;
            // What is somebody else's is not theirs to take back.
            let reference = Reference(*reference);
            let removed = match reference.as_blob_hash().filter(|hash| *hash != user.0) {
                Some(hash) => self.withdraw_blob(&hash, &user).await?,
                None => self.remove_referenced(&reference, Some(&entity), rules::withdraw).await?,
            };
            if removed {
                outcome = ResultCode::ACCEPTED;
            }
        }
        Ok(outcome)
    }
}
