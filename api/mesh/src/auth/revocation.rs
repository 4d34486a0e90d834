//! Revocation of an account's tokens when the account is deleted.
//!
//! Tokens are self-contained, so a deletion leaves a tombstone that every request is checked
//! against. The user can sign in again afterwards and gets an empty account.

use std::time::Duration;

use heliograph_cluster_api::entities::{Row, Transaction, TxnError};
use serde::{Deserialize, Serialize};

use super::token::{TOKEN_TTL_SECS, TokenOrigin, VerifiedToken};
use crate::model::account::AccountMessage;

/// Row key of the tombstone. It shares the prefix of used challenges, so their expiry timer also
/// removes it. Release 0.2 has no other suitable timer message. Challenge keys are hexadecimal and
/// cannot collide with it.
const TOMBSTONE_KEY: &str = "s/deleted";
/// Tombstone retention for accounts with cluster-issued tokens. It is twice a token's lifetime,
/// which leaves a day for differences between the clocks of nodes.
const TOMBSTONE_TTL: Duration = Duration::from_secs(2 * TOKEN_TTL_SECS);

/// Records when an account was deleted.
#[derive(Serialize, Deserialize)]
struct Tombstone {
    /// Seconds since the Unix epoch. Each deletion of an account has a higher value than the last.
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
        // Comparing deletion markers needs no clock, so a user can sign in within the same second
        // as the deletion.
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
    // The issuer's clock may be ahead of ours.
    let deleted_at = now.max(token.issued_at).max(last_deletion(txn)? + 1);
    txn.put(TOMBSTONE_KEY, &Tombstone { deleted_at });
    // An external issuer decides how long its tokens are valid, so their tombstone is permanent.
    if token.origin != TokenOrigin::External {
        txn.set_timer(
            TOMBSTONE_KEY,
            TOMBSTONE_TTL,
            &AccountMessage::ExpireChallenge(TOMBSTONE_KEY.trim_start_matches("s/").to_owned()),
        );
    }
    Ok(())
}
