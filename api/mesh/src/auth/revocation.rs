//! Revocation of an account's tokens when the account is deleted.
//!
//! The cluster does not store the tokens that it issues, so it cannot delete them. Instead,
//! deleting an account stores the time of the deletion (a tombstone). Every request checks that its
//! token was issued after the deletion. The user can sign in again and then gets an empty account.

use std::time::Duration;

use heliograph_cluster_api::entities::{Row, Transaction, TxnError};
use serde::{Deserialize, Serialize};

use super::token::{TOKEN_TTL_SECS, TokenOrigin, VerifiedToken};
use crate::model::account::AccountMessage;

/// Key of the row that records when the account was deleted.
///
/// The key has the same prefix as the keys of used sign-in challenges, so the timer message that
/// expires a challenge can also remove this row. Release 0.2 understands no other suitable timer
/// message. The keys of challenges are hexadecimal, so they never equal this key.
const TOMBSTONE_KEY: &str = "s/deleted";
/// How long the record of an account's deletion is kept if the account uses the cluster's own
/// tokens. The value is twice the lifetime of a token. The extra day allows for differences between
/// the clocks of cluster nodes.
const TOMBSTONE_TTL: Duration = Duration::from_secs(2 * TOKEN_TTL_SECS);

/// Records when an account was deleted, so that tokens issued before the deletion can be rejected.
#[derive(Serialize, Deserialize)]
struct Tombstone {
    /// Time of the account's deletion, in seconds since the Unix epoch. If the account is deleted
    /// again, the new value is always higher than the previous one.
    deleted_at: u64,
}
impl Row for Tombstone {}

/// Returns when the account was last deleted, in seconds since the Unix epoch, or 0.
pub(crate) fn last_deletion(txn: &mut Transaction<'_>) -> Result<u64, TxnError> {
    Ok(txn.get::<Tombstone>(TOMBSTONE_KEY)?.map_or(0, |tombstone| tombstone.deleted_at))
}

/// Returns whether the account was deleted after the token was issued.
pub(crate) fn is_revoked(
    txn: &mut Transaction<'_>,
    token: &VerifiedToken,
) -> Result<bool, TxnError> {
    Ok(match (last_deletion(txn)?, token.origin) {
        (0, _) => false,
        // The token contains the account's last deletion time as it was at sign-in. A different
        // value means that the account was deleted since. This check uses no clock, so it works
        // even for a sign-in in the same second as the deletion.
        (deleted_at, TokenOrigin::Cluster { last_deletion: Some(seen) }) => seen != deleted_at,
        (deleted_at, _) => token.issued_at <= deleted_at,
    })
}

/// Revokes `token` and all other tokens of its account. `now` is in seconds since the Unix epoch.
pub(crate) fn revoke_all(
    txn: &mut Transaction<'_>,
    token: &VerifiedToken,
    now: u64,
) -> Result<(), TxnError> {
    // The deletion time must not be earlier than the token's issue time. `now` may be earlier,
    // because the clock of the token's issuer may be ahead of this node's clock.
    let deleted_at = now.max(token.issued_at).max(last_deletion(txn)? + 1);
    txn.put(TOMBSTONE_KEY, &Tombstone { deleted_at });
    // Let the deletion record expire only if the cluster issued the token. An external issuer's
    // tokens can have any lifetime, so for them the record is kept forever.
    if token.origin != TokenOrigin::External {
        txn.set_timer(
            TOMBSTONE_KEY,
            TOMBSTONE_TTL,
            &AccountMessage::ExpireChallenge(TOMBSTONE_KEY.trim_start_matches("s/").to_owned()),
        );
    }
    Ok(())
}
