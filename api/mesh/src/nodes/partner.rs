//! Whom a radio means that writes to a gateway: it cannot name a web user there.

use std::time::Duration;

use heliograph_contracts::entities::{Rows, Stop, time_until};

use super::rows::{Node, Partner};
use crate::blocks::blocks;

/// How long a radio's words to a gateway are for who wrote to it there.
const TALK: Duration = Duration::from_secs(24 * 60 * 60);

/// Whom a radio means that writes to this gateway, and whether they are to read it: it may be long ago, or the radio's
/// owner wants nothing more of them.
pub(crate) fn partner(rows: &mut Rows<'_>, gateway: u32) -> Result<Option<(Partner, bool)>, Stop> {
    let partner = rows.get::<Node>("")?.and_then(|node| node.partner);
    let Some(partner) = partner.filter(|partner| partner.gateway == gateway) else {
        return Ok(None);
    };
    let is_fresh = time_until(partner.at_ms + TALK.as_millis() as u64, rows.now()?, TALK) > 0;
    let is_open = is_fresh && !blocks(rows, partner.number)?;
    Ok(Some((partner, is_open)))
}
