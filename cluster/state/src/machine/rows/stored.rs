//! Ties each type of row to its samples in `fixtures/`.

use serde::Serialize;

/// A type that a shard stores as the value of a row. Implement it only with [`stored_rows!`].
pub(in crate::machine) trait StoredRow: Serialize {}

/// Implements [`StoredRow`] for each type, and adds a test that compares the type with the samples
/// in `fixtures/format-N/values/shard.NAME.jsonl`.
macro_rules! stored_rows {
    ($($name:ident: $row:ty),+ $(,)?) => {
        $(impl $crate::machine::rows::StoredRow for $row {})+

        #[cfg(test)]
        mod matches_fixtures {
            use super::*;

            $(#[test]
            fn $name() {
                ::heliograph_testkit::check_value_samples(
                    concat!("shard.", stringify!($name)),
                    $crate::machine::rows::decode::<$row>,
                    |row| $crate::machine::rows::encode(row, 0),
                );
            })+
        }
    };
}
pub(in crate::machine) use stored_rows;
