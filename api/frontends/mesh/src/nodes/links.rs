//! Decides which accounts receive the plaintext messages with which a radio writes first.
//!
//! Such a message is addressed to a gateway, so it goes to the accounts that have *linked* the
//! radio by adding it to their allowlist. Any account can add any radio, so the radio's owner has
//! the last word:
//!
//! - An unconfirmed link works at once, because an emergency must not depend on a setup step. It
//!   gets no text that may be [meant for another account](super::reply_target). The radio gets a
//!   notice that names the account, and can end the link with STOP.
//! - After LINK, or after STOP for a link, further links work only once the radio has confirmed
//!   them. LINK also ends all unconfirmed links, which may be strangers'.
//! - A link that is refused or dropped may be the real one, so it leaves a marker until LINK.

use std::time::Duration;

use heliograph_cluster_api::entities::{ShardTime, Shifted, Transaction, TxnError, impl_row};
use serde::{Deserialize, Serialize};

use crate::{
    model::{
        blocklist::{ALL_WEB_USERS, BLOCKED_NODES},
        node::{RadioLink, read_owner},
        renumbering::Reservation,
    },
    txn_helpers::put_or_delete,
};

/// Maximum number of links of one radio. It is enough for a family, and limits the number of
/// transactions that one message causes. A further confirmation replaces the oldest link.
const MAX_LINKS: usize = 16;
/// Time after which the notice about an unconfirmed link is repeated. A notice can be lost, and one
/// per day costs little airtime.
const NOTICE_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);
const LINKS_KEY: &str = "links";

impl RadioLink {
    /// Returns `true` if the radio has blocked this account by its node id.
    fn is_stopped(&self, txn: &mut Transaction<'_>) -> Result<bool, TxnError> {
        self.known_as.map_or(Ok(false), |number| BLOCKED_NODES.contains(txn, number))
    }

    /// Returns `true` if the account, which has had these node `numbers`, may receive a message
    /// from a radio that has `blocked` these users.
    pub(super) fn is_allowed(&self, blocked: &[u32], numbers: &[u32]) -> bool {
        let is_own = |user: &u32| {
            *user == ALL_WEB_USERS || self.known_as == Some(*user) || numbers.contains(user)
        };
        !blocked.iter().any(is_own)
    }

    /// Returns `true` if the radio must be told that the web user `number` receives its messages.
    pub(super) fn needs_notice(&self, number: u32, now: ShardTime<Shifted>) -> bool {
        !self.is_confirmed
            && (self.known_as != Some(number) || now >= self.notified_ms + NOTICE_INTERVAL)
    }
}

/// The links of a radio, oldest first. The row outlives the radio's other data, because a radio for
/// emergencies may be silent for a long time.
#[derive(Default, Serialize, Deserialize)]
struct LinksRow(Vec<RadioLink>);
impl_row!(LinksRow, Client);

pub(super) fn load(txn: &mut Transaction<'_>) -> Result<Vec<RadioLink>, TxnError> {
    Ok(txn.get::<LinksRow>(LINKS_KEY)?.unwrap_or_default().0)
}

/// Stores the newest `links`. Adds the marker of a lost link if `is_lost`. The marker has no
/// account, and stands for all web users.
fn store(txn: &mut Transaction<'_>, mut links: Vec<RadioLink>, mut is_lost: bool) {
    is_lost |= links.iter().any(|link| link.account.is_empty());
    links.retain(|link| !link.account.is_empty());
    links.drain(..links.len().saturating_sub(MAX_LINKS));
    links.extend(
        is_lost.then(|| RadioLink { known_as: Some(ALL_WEB_USERS), ..RadioLink::default() }),
    );
    put_or_delete(txn, LINKS_KEY, (!links.is_empty()).then_some(LinksRow(links)));
}

/// Takes over the links of the radio's old node number. They replace an unconfirmed link to the new
/// number, because any account can compute that number and link it in advance.
pub(super) fn take_over(
    txn: &mut Transaction<'_>,
    mut links: Vec<RadioLink>,
) -> Result<(), TxnError> {
    if !links.is_empty() {
        let mut is_lost = false;
        for newer in load(txn)? {
            if newer.is_confirmed {
                links.retain(|link| link.account != newer.account);
                links.push(newer);
            } else {
                is_lost |= links.iter().all(|link| link.account != newer.account);
            }
        }
        is_lost |= links.len() > MAX_LINKS;
        store(txn, links, is_lost);
    }
    Ok(())
}

/// Records that `account` has added the radio to its allowlist. Refuses the link if there is no
/// room, or if the radio has already confirmed or stopped a link.
pub(super) fn on_linked(txn: &mut Transaction<'_>, account: String) -> Result<(), TxnError> {
    let mut links = load(txn)?;
    if read_owner(txn)?.is_some() || links.iter().any(|link| link.account == account) {
        return Ok(());
    }
    let mut is_refused = links.len() >= MAX_LINKS;
    for link in &links {
        is_refused |= link.is_confirmed || link.account.is_empty() || link.is_stopped(txn)?;
    }
    if !is_refused {
        links.push(RadioLink { account, ..RadioLink::default() });
    }
    store(txn, links, is_refused);
    Ok(())
}

/// Removes the link of `account`, unless the radio knows it. Such a link receives nothing without
/// an allowlist entry, but the radio may still mean it, or may have stopped it.
pub(super) fn on_unlinked(txn: &mut Transaction<'_>, account: &str) -> Result<(), TxnError> {
    let mut links = load(txn)?;
    if let Some(index) = links.iter().position(|it| it.account == account && it.known_as.is_none())
    {
        links.remove(index);
        store(txn, links, false);
    }
    Ok(())
}

/// Records that the radio has confirmed the link of `account`, whose node number is `number`.
pub(crate) fn confirm(
    txn: &mut Transaction<'_>,
    account: &str,
    number: u32,
) -> Result<(), TxnError> {
    let (mut links, account) = (load(txn)?, account.to_owned());
    links.retain(|link| link.is_confirmed && link.account != account);
    links.push(RadioLink {
        account,
        known_as: Some(number),
        is_confirmed: true,
        ..RadioLink::default()
    });
    store(txn, links, false);
    Ok(())
}

/// Records that the radio was told about the link of `account`, whose node number is `number`.
pub(crate) fn record_notice(
    txn: &mut Transaction<'_>,
    account: &str,
    number: u32,
) -> Result<(), TxnError> {
    let mut links = load(txn)?;
    if let Some(link) = links.iter_mut().find(|link| link.account == account) {
        (link.known_as, link.notified_ms) = (Some(number), txn.now()?);
        store(txn, links, false);
    }
    Ok(())
}

/// Returns `true` if the radio has a link, even if it has stopped that link.
pub(crate) fn has_links(txn: &mut Transaction<'_>) -> Result<bool, TxnError> {
    Ok(!load(txn)?.is_empty())
}

/// Returns `true` if links and authors may still be stored under the radio's old number.
pub(super) fn awaits_handover(txn: &mut Transaction<'_>) -> Result<bool, TxnError> {
    Ok(Reservation::load(txn)?.is_some_and(|row| row.is_pinned))
}

/// Returns the links that may be in effect.
pub(crate) fn select(txn: &mut Transaction<'_>) -> Result<Vec<RadioLink>, TxnError> {
    let (mut links, awaits_links) = (load(txn)?, awaits_handover(txn)?);
    links.retain(|link| !link.account.is_empty() && (link.is_confirmed || !awaits_links));
    Ok(links)
}
