//! Row encoding: a schema version byte followed by positional MessagePack.

use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};

use super::{TxnError, schema_version::SchemaVersion};
use crate::model::Blob;

/// A plain struct or enum that can be stored in a row or sent as an entity message.
///
/// # Compatibility
/// A later release may only append variants, or fields with `#[serde(default)]`. It must list them
/// in [`Row::ADDITIONS`]. Nested types must not change, so add a field to the row instead.
///
/// While the cluster has older nodes, rows are written in the older format. A value that does not
/// fit that format fails with [`TxnError::FeatureDisabled`]. A node that reads a newer format
/// reports [`TxnError::TooNew`] and does not treat the row as corrupt.
pub trait Row: Serialize + DeserializeOwned {
    /// The creator, the owner and the bound of rows of this type.
    const POLICY: RowPolicy;

    /// The fields or variants that later releases added, oldest first.
    const ADDITIONS: &'static [Since] = &[];
}

/// Implements [`Row`], and adds a test that compares the type with its samples in `fixtures/`. The
/// second argument is a variant of [`RowPolicy`].
///
/// ```
/// use heliograph_cluster_api::{Feature, entities::{Since, impl_row}};
///
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct Balance(u64);
///
/// impl_row!(Balance, Client);
///
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct Card(u64, #[serde(default)] bool);
///
/// const LOCKED: Since = Since { previous_count: 1, feature: Feature::Format3.bit() };
/// impl_row!(Card, Client, additions = [LOCKED]);
/// ```
#[macro_export]
macro_rules! impl_row {
    ($row:ident, $policy:ident $({ $($field:tt)+ })? $(, additions = $additions:expr)?) => {
        impl $crate::entities::Row for $row {
            const POLICY: $crate::entities::RowPolicy =
                $crate::entities::RowPolicy::$policy $({ $($field)+ })?;
            $(const ADDITIONS: &'static [$crate::entities::Since] = &$additions;)?
        }

        #[cfg(test)]
        $crate::entities::paste! {
            #[test]
            fn [<$row:snake _matches_fixtures>]() {
                use $crate::entities::{decode, encode_for};
                ::heliograph_testkit::check_row_samples(decode::<$row>, encode_for);
            }
        }
    };
}

/// The creator, the owner and the bound of a type of row. Transactions enforce the policy when they
/// create a row. A write counts as a creation unless the transaction has fetched an existing row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RowPolicy {
    /// The type is only sent to an entity or a timer. Code that stores it in a row does not compile.
    Message,
    /// Clients cause the row, and it counts against the storage allowance of their network.
    ///
    /// If the transaction's client is unknown, the row is charged to
    /// [`StorageOwner::UNATTRIBUTED`](crate::storage::StorageOwner::UNATTRIBUTED).
    Client,
    /// Like [`Self::Client`], for a row that expires. The transaction that creates it must set a
    /// timer.
    ClientWithTimer,
    /// Only operators create the row. A client's request may change it, but fails if it creates it.
    Operator,
    /// Nodes create the row for their own use, so it needs no owner.
    ///
    /// Transactions cannot check the bound, so a repository test lists each type with this policy.
    Cluster {
        /// The reason why clients cannot cause an unlimited number of these rows.
        bound: &'static str,
    },
}

/// Fields or variants that a later release added.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Since {
    /// The number of fields or variants before the addition.
    pub previous_count: usize,
    /// The bit of the [`crate::Feature`] that must be enabled before the added fields or variants
    /// may be written.
    pub feature: u64,
}

// A counter, as stored by `Transaction::increment`.
impl_row!(i64, Client);
// A row whose only content is a reference to a blob (large data that is stored outside the row).
impl_row!(Blob, Client);

/// Encodes a value in this release's format.
pub fn encode<T: Row>(value: &T) -> Bytes {
    encode_for(value, u64::MAX)
        .expect("encoding a row cannot fail when all cluster features are enabled")
}

/// Encodes a value in a format that every node of a cluster with these `features` can read.
///
/// # Errors
/// Returns [`TxnError::FeatureDisabled`] if that format cannot hold the value.
pub fn encode_for<T: Row>(value: &T, features: u64) -> Result<Bytes, TxnError> {
    let body = to_msgpack(value);
    let schema = SchemaVersion::of::<T>();
    let version = schema.required_for(&body);
    let missing = T::ADDITIONS.iter().find(|addition| features & addition.feature == 0);
    let Some(Since { previous_count, .. }) =
        missing.filter(|addition| addition.previous_count < version)
    else {
        return Ok(with_version_prefix(version, &body));
    };
    // Some nodes cannot read the newer fields yet. Omit those fields, but only if they have their
    // default values, so that no data is lost.
    let truncated = schema.truncate_fields(&body, *previous_count).filter(|truncated| {
        let decoded = rmp_serde::from_slice::<T>(truncated);
        decoded.is_ok_and(|decoded| to_msgpack(&decoded) == body)
    });
    truncated
        .map(|truncated| with_version_prefix(*previous_count, &truncated))
        .ok_or(TxnError::FeatureDisabled)
}

/// Decodes a row or entity message.
///
/// # Errors
/// Returns [`TxnError::TooNew`] if a newer release wrote the value, and [`TxnError::Malformed`] for
/// any other invalid input.
pub fn decode<T: Row>(bytes: &[u8]) -> Result<T, TxnError> {
    match bytes.split_first() {
        Some((&version, _)) if usize::from(version) > SchemaVersion::of::<T>().latest() => {
            Err(TxnError::TooNew)
        }
        Some((1.., body)) => {
            rmp_serde::from_slice(body).map_err(|error| classify_decode_error(&error))
        }
        _ => Err(TxnError::Malformed),
    }
}

/// Maps a decoding error to a [`TxnError`]. Unknown fields or variants in a nested type indicate a
/// newer release.
fn classify_decode_error(error: &rmp_serde::decode::Error) -> TxnError {
    let has_more = matches!(error, rmp_serde::decode::Error::LengthMismatch(_));
    match has_more || error.to_string().contains("unknown variant") {
        true => TxnError::TooNew,
        false => TxnError::Malformed,
    }
}

pub(super) fn to_msgpack(value: &impl Serialize) -> Vec<u8> {
    /// A buffer size that is enough for most rows.
    const INITIAL_CAPACITY: usize = 512;
    let mut body = Vec::with_capacity(INITIAL_CAPACITY);
    rmp_serde::encode::write(&mut body, value)
        .expect("encoding a plain row into memory cannot fail");
    body
}

fn with_version_prefix(version: usize, body: &[u8]) -> Bytes {
    let version = u8::try_from(version).expect("a row has at most 255 fields or variants");
    [&[version], body].concat().into()
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    const NEW_FEATURE: u64 = 8;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct OldRow(u32, String);
    impl Row for OldRow {
        const POLICY: RowPolicy = RowPolicy::Client;
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct NewRow(u32, String, #[serde(default)] bool);
    impl Row for NewRow {
        const POLICY: RowPolicy = RowPolicy::Client;
        const ADDITIONS: &'static [Since] = &[Since { previous_count: 2, feature: NEW_FEATURE }];
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum OldMessage {
        Gift(u64),
        Forget,
    }
    impl Row for OldMessage {
        const POLICY: RowPolicy = RowPolicy::Client;
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum NewMessage {
        Gift(u64),
        Forget,
        Return { units: u64 },
    }
    impl Row for NewMessage {
        const POLICY: RowPolicy = RowPolicy::Client;
        const ADDITIONS: &'static [Since] = &[Since { previous_count: 2, feature: NEW_FEATURE }];
    }

    #[test]
    fn new_schema_decodes_old_rows_but_not_conversely() {
        let old = encode(&OldRow(7, "x".into()));
        assert_eq!(old.as_ref(), [2, 0x92, 7, 0xa1, b'x']);
        assert_eq!(decode(&old), Ok(NewRow(7, "x".into(), false)));
        let new = encode(&NewRow(7, "x".into(), true));
        assert_eq!(decode::<NewRow>(&new), Ok(NewRow(7, "x".into(), true)));
        assert_eq!(decode::<OldRow>(&new), Err(TxnError::TooNew));
    }

    #[test]
    fn new_field_is_encoded_only_with_feature_enabled() {
        let (defaulted, new) = (NewRow(7, "x".into(), false), NewRow(7, "x".into(), true));
        assert_eq!(encode_for(&defaulted, 1), Ok(encode(&OldRow(7, "x".into()))));
        assert_eq!(encode_for(&new, 1), Err(TxnError::FeatureDisabled));
        assert_eq!(encode_for(&new, 1 | NEW_FEATURE), Ok(encode(&new)));
    }

    #[test]
    fn new_variant_is_encoded_only_with_feature_enabled() {
        assert_eq!(encode(&5_i64).as_ref(), [1, 5]);
        for (old, new) in
            [(OldMessage::Gift(7), NewMessage::Gift(7)), (OldMessage::Forget, NewMessage::Forget)]
        {
            assert_eq!(encode_for(&new, 1), Ok(encode(&old)));
            assert_eq!(decode(&encode(&new)), Ok(old));
        }
        let new = NewMessage::Return { units: 7 };
        assert_eq!(encode_for(&new, 1), Err(TxnError::FeatureDisabled));
        assert_eq!(decode::<OldMessage>(&encode(&new)), Err(TxnError::TooNew));
        assert_eq!(decode(&encode(&new)), Ok(new));
    }

    #[test]
    fn unknown_nested_field_or_variant_is_too_new() {
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        struct Wrapper<T>(T, u8);
        impl Row for Wrapper<OldRow> {
            const POLICY: RowPolicy = RowPolicy::Client;
        }
        impl Row for Wrapper<NewRow> {
            const POLICY: RowPolicy = RowPolicy::Client;
        }
        impl Row for Wrapper<OldMessage> {
            const POLICY: RowPolicy = RowPolicy::Client;
        }
        impl Row for Wrapper<NewMessage> {
            const POLICY: RowPolicy = RowPolicy::Client;
        }
        let new = encode(&Wrapper(NewRow(7, "x".into(), true), 1));
        assert_eq!(decode::<Wrapper<OldRow>>(&new), Err(TxnError::TooNew));
        let new = encode(&Wrapper(NewMessage::Return { units: 7 }, 1));
        assert_eq!(decode::<Wrapper<OldMessage>>(&new), Err(TxnError::TooNew));
    }

    #[test]
    fn row_with_over_15_fields_truncates_to_old_schema() {
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        struct Wide(
            (u8, u8),
            Vec<String>,
            u8,
            u8,
            u8,
            u8,
            u8,
            u8,
            u8,
            u8,
            u8,
            u8,
            u8,
            u8,
            u8,
            u8,
            #[serde(default)] Option<u8>,
        );
        impl Row for Wide {
            const POLICY: RowPolicy = RowPolicy::Client;
            const ADDITIONS: &'static [Since] =
                &[Since { previous_count: 16, feature: NEW_FEATURE }];
        }
        let wide = Wide((1, 2), vec!["a".into()], 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 9, None);
        let written = encode_for(&wide, 0).unwrap();
        assert_eq!(written[..4], [16, 0xdc, 0, 16]);
        assert_eq!(written.last(), Some(&9));
        assert_eq!(decode(&written), Ok(wide));
    }

    #[test]
    fn invalid_bytes_are_malformed() {
        for bytes in [&[][..], &[0], &[0, 0x92, 7, 0xa1, b'x'], &[1], &[1, 0x91, 7]] {
            assert_eq!(decode::<OldRow>(bytes), Err(TxnError::Malformed), "{bytes:?}");
        }
    }
}
