//! The error that aborts a transaction on an entity.

/// An error that aborts one call of a transaction's closure. The closure propagates this error with
/// `?`, so the closure's own error type needs a variant for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TxnError {
    /// The transaction's closure read rows that have not been fetched yet. The rows are then
    /// fetched and the closure is called again, so this error never reaches the transaction's
    /// caller.
    #[error("the rows have not been fetched yet")]
    NotFetched,
    /// A newer release wrote the row or message. This node must be upgraded.
    #[error("the data was written by a newer release: upgrade this node")]
    TooNew,
    /// The row or message uses a field or variant that older nodes cannot read. See
    /// [`super::Row::ADDITIONS`].
    #[error("not all nodes support this data format yet: upgrade the older nodes")]
    FeatureDisabled,
    /// The row or message does not have the expected type.
    #[error("a row does not have the expected type")]
    Malformed,
    /// The transaction creates a row against its [`super::RowPolicy`]. This is a bug.
    #[error("the transaction creates a row that the policy of its type does not allow")]
    PolicyViolation,
}
