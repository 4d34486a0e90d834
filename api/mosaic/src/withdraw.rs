//! Users take back what they published. Mosaic has no message for it, so they say it in a record, which every transport
//! carries and nobody keeps: see [`Kind::WITHDRAWAL`](heliograph_mosaic_wire::Kind::WITHDRAWAL).

use heliograph_contracts::entities::Rows;
use heliograph_mosaic_wire::{Outcome, Record, Reference};

use crate::{
    connection::Client,
    desk::Desk,
    records::{
        rows::{Place, author},
        rules,
        store::Failed,
    },
};

/// Records, addresses and blobs that are named at once.
const NAMED_MAX: usize = 100;

impl Desk {
    /// Removes the records and blobs that this one names, or all that its author made until then. It was verified.
    pub(crate) async fn withdraw(
        &self,
        client: &Client,
        request: &Record,
    ) -> Result<Outcome, Failed> {
        let user = request.author();
        let Some((server, named)) = request.payload().split_first_chunk() else {
            return Ok(Outcome::INVALID);
        };
        // Else another server that was told so could tell this one.
        if request.signer() != user || *server != self.key().await?.0 {
            return Ok(Outcome::UNAUTHORIZED);
        }
        let (named, rest) = named.as_chunks();
        if request.is_compressed() || !rest.is_empty() {
            return Ok(Outcome::INVALID);
        }
        if named.len() > NAMED_MAX {
            return Ok(Outcome::TOO_LARGE);
        }
        let (holder, mut outcome) = (author(&user), Outcome::NOT_FOUND);
        if named.is_empty() {
            let newest = Place::until(request.timestamp());
            let was_told = self.forget_servers(user).await?;
            let has_some = self.entities.read(&holder, self.deadline(), rules::has_some).await?;
            if has_some {
                let note = |rows: &mut Rows<'_>| rules::withdraw_all(rows, newest);
                let once = self.entities.once();
                self.entities.change(&holder, once, self.deadline(), note).await?;
                self.erase(&user, newest).await?;
            }
            if self.erase_blobs(&user).await? || was_told || has_some {
                outcome = Outcome::ACCEPTED;
            }
        }
        for name in named {
            self.charge(&client.source, 1)?;
            // What is somebody else's is not theirs to take back.
            let name = Reference(*name);
            let was_theirs = match name.blob().filter(|hash| *hash != user.0) {
                Some(hash) => self.take_blob_away(&hash, &user).await?,
                None => self.take_away(&name, Some(&holder), rules::withdraw).await?,
            };
            if was_theirs {
                outcome = Outcome::ACCEPTED;
            }
        }
        Ok(outcome)
    }
}
