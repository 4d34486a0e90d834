//! Giving out records that were asked for by name.

use std::collections::BTreeSet;

use heliograph_mosaic_wire::{Outcome, QueryId, Readers, Reference};
use heliograph_server::Claim;

use crate::{connection::Client, desk::Desk, records::store::Failed, stream::Out};

/// How often an address is looked at whose record is replaced meanwhile.
const ATTEMPTS: usize = 3;

impl Desk {
    /// Gives out what these name, in their order, and at an address the newest first. What the client may not read is not
    /// there for it.
    pub(crate) async fn get(
        &self,
        client: &Client,
        out: &Out,
        query: QueryId,
        references: &[Reference],
    ) -> Result<Outcome, Failed> {
        let (mut outcome, mut held) = (Outcome::NOT_FOUND, client.budget.claim());
        let mut named = BTreeSet::new();
        for reference in references.iter().filter(|reference| named.insert(**reference)) {
            // Whether there is something at such an address is nobody's business.
            let is_public = reference
                .address()
                .is_none_or(|address| address.kind.readers() == Some(Readers::Everybody));
            if client.key.get().is_none() && !is_public {
                if outcome == Outcome::NOT_FOUND {
                    outcome = Outcome::REQUIRES_AUTHENTICATION;
                }
                continue;
            }
            if self.give(client, out, query, reference, &mut held).await? {
                outcome = Outcome::SUCCESS;
            }
        }
        Ok(outcome)
    }

    /// Whether there was something for the client.
    async fn give(
        &self,
        client: &Client,
        out: &Out,
        query: QueryId,
        reference: &Reference,
        held: &mut Claim,
    ) -> Result<bool, Failed> {
        let reader = client.reader();
        for _ in 0..ATTEMPTS {
            self.charge_search(&client.source)?;
            let (mut is_there, mut has_given) = (false, false);
            let found = self.find(reference).await?;
            for (holder, place) in &found {
                self.charge(&client.source, 1)?;
                let Some(found) = self.look_up(holder, place).await? else { continue };
                self.charge_bytes(&client.source, found.record.bytes().len());
                is_there = true;
                if self.gives(&reader, &found).await? {
                    out.give(query, &found.record, held).await?;
                    has_given = true;
                }
            }
            // Else another one took its place between the two looks.
            if is_there || found.is_empty() || reference.address().is_none() {
                return Ok(has_given);
            }
        }
        Ok(false)
    }
}
