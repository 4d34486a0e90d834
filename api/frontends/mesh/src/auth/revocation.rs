//! Revocation of an account's tokens when the account is deleted.
//!
//! The cluster does not store the tokens that it issues, so it cannot delete them. Instead,
//! deleting an account stores the time of the deletion (a tombstone). Every request checks that its
//! token was issued after the deletion. The user can sign in again and then gets an empty account.

use std::time::Duration;

use heliograph_cluster_api::entities::{Transaction, TxnError, impl_row};
use serde::{Deserialize, Serialize};

use super::token::{TOKEN_TTL_SECS, TokenOrigin, VerifiedToken};
use crate::model::account::AccountMessage;

/// Key of the row that records when the account was deleted.
pub(super) const TOMBSTONE_KEY: &str = "deleted";
/// Retention time of the record that marks an account as deleted. It applies to accounts that use
/// tokens issued by the cluster. The record must outlive those tokens, which are valid for 1 day. A
/// second day is added because the clocks of cluster nodes can differ.
const TOMBSTONE_TTL: Duration = Duration::from_secs(2 * TOKEN_TTL_SECS);

/// Records when an account was deleted, so that tokens issued before the deletion can be rejected.
#[derive(Serialize, Deserialize)]
struct Tombstone {
    /// Time of the account's deletion, in seconds since the Unix epoch. If the account is deleted
    /// again, the new value is always higher than the previous one.
    deleted_at: u64,
}
impl_row!(Tombstone, Client);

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
        // At sign-in, the time of the account's last deletion was copied into the token. If the
        // stored time is different now, the account was deleted after that sign-in. This check
        // needs no clock, so it works even if the sign-in and the deletion happened in the same
        // second.
        (deleted_at, TokenOrigin::Cluster { last_deletion, .. }) => last_deletion != deleted_at,
        (deleted_at, TokenOrigin::External) => token.issued_at <= deleted_at,
    })
}

/// Revokes `token` and all other tokens of its account. `now` is in seconds since the Unix epoch.
pub(crate) fn revoke_all(
    txn: &mut Transaction<'_>,
    token: &VerifiedToken,
    now: u64,
) -> Result<(), TxnError> {
    // To revoke the token, the recorded deletion time must be at least the token's issue time.
    // `now` alone could be too early, because the issuer's clock may be ahead of this node's clock.
    let deleted_at = now.max(token.issued_at).max(last_deletion(txn)? + 1);
    txn.put(TOMBSTONE_KEY, &Tombstone { deleted_at });
    // Let the deletion record expire only if the cluster issued the token. An external issuer's
    // tokens can have any lifetime, so for them the record is kept forever.
    if token.origin != TokenOrigin::External {
        txn.set_timer(
            TOMBSTONE_KEY,
            TOMBSTONE_TTL,
            &AccountMessage::ExpireRow(TOMBSTONE_KEY.to_owned()),
        );
    }
    Ok(())
}
