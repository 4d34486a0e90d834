//! The error that aborts a run of a transaction body.

/// An error that aborts a run of a transaction body. Bodies propagate it with `?`, so their error
/// types need a variant for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TxnError {
    /// Rows must be fetched before the body is rerun. This error never reaches the transaction's
    /// caller.
    #[error("the rows have not been fetched yet")]
    NotFetched,
    /// A newer release wrote the row or message. This node must be upgraded.
    #[error("the data was written by a newer release: upgrade this node")]
    TooNew,
    /// The row or message uses a field or variant that older nodes cannot read. See
    /// [`super::Row::ADDITIONS`].
    #[error("not all nodes support this data format yet: upgrade them")]
    FeatureDisabled,
    /// The row or message does not have the expected type.
    #[error("a row does not have the expected type")]
    Malformed,
}
