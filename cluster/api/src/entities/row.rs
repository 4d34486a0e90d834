//! How a domain's values become bytes: how much one must know to read them, and positional MessagePack.

use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};

use super::{TxnError, schema_version::SchemaVersion};

/// What a domain keeps in rows and says in messages: a struct or an enum of plain data.
///
/// A later release adds fields at the end, each with `#[serde(default)]`, or variants at the end, and says so
/// in [`Row::ADDITIONS`]; a released row does not change otherwise. Neither do the types within it: what they
/// lack becomes a field of the row. While some node of the cluster is older, rows are written as it reads
/// them; what cannot be said so waits until all are upgraded ([`TxnError::FeatureDisabled`]). Whoever meets what it does
/// not know says [`TxnError::TooNew`], and takes nothing for damaged.
pub trait Row: Serialize + DeserializeOwned {
    /// What later releases added, oldest first.
    const ADDITIONS: &'static [Since] = &[];
}

/// Fields or variants that a later release added.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Since {
    /// How many there were before.
    pub previous_count: usize,
    /// The bit of the [`crate::Feature`], new in the same release, that is on once all nodes read them.
    pub feature: u64,
}

/// A sum, as [`super::Rows::increment`] keeps it.
impl Row for i64 {}

/// A row that is nothing but a blob.
impl Row for crate::model::Blob {}

/// Writes a domain's value as nodes of this release read it.
pub fn encode<T: Row>(value: &T) -> Bytes {
    encode_for(value, u64::MAX).expect("with all features on nothing is too early")
}

/// Writes a domain's value as all nodes of a cluster read it that has these features on.
pub(super) fn encode_for<T: Row>(value: &T, features: u64) -> Result<Bytes, TxnError> {
    let body = to_msgpack(value);
    let schema = SchemaVersion::of::<T>();
    let version = schema.required_for(&body);
    let missing = T::ADDITIONS.iter().find(|addition| features & addition.feature == 0);
    let Some(Since { previous_count, .. }) =
        missing.filter(|addition| addition.previous_count < version)
    else {
        return Ok(with_version_prefix(version, &body));
    };
    // What is new may say nothing: then nothing is lost without it.
    let truncated = schema.truncate_fields(&body, *previous_count).filter(|truncated| {
        let decoded = rmp_serde::from_slice::<T>(truncated);
        decoded.is_ok_and(|decoded| to_msgpack(&decoded) == body)
    });
    truncated
        .map(|truncated| with_version_prefix(*previous_count, &truncated))
        .ok_or(TxnError::FeatureDisabled)
}

/// Reads a domain's value.
///
/// # Errors
/// [`TxnError::TooNew`] where a newer release wrote it, [`TxnError::Malformed`] for anything else that is not one.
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

/// Also within a row there may be more than this release knows.
fn classify_decode_error(error: &rmp_serde::decode::Error) -> TxnError {
    let has_more = matches!(error, rmp_serde::decode::Error::LengthMismatch(_));
    match has_more || error.to_string().contains("unknown variant") {
        true => TxnError::TooNew,
        false => TxnError::Malformed,
    }
}

fn to_msgpack(value: &impl Serialize) -> Vec<u8> {
    /// What most rows fit into.
    const INITIAL_CAPACITY: usize = 512;
    let mut body = Vec::with_capacity(INITIAL_CAPACITY);
    rmp_serde::encode::write(&mut body, value).expect("rows are plain data and memory takes them");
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
    impl Row for OldRow {}

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct NewRow(u32, String, #[serde(default)] bool);
    impl Row for NewRow {
        const ADDITIONS: &'static [Since] = &[Since { previous_count: 2, feature: NEW_FEATURE }];
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum OldMessage {
        Gift(u64),
        Forget,
    }
    impl Row for OldMessage {}

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum NewMessage {
        Gift(u64),
        Forget,
        Return { units: u64 },
    }
    impl Row for NewMessage {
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
        impl Row for Wrapper<OldRow> {}
        impl Row for Wrapper<NewRow> {}
        impl Row for Wrapper<OldMessage> {}
        impl Row for Wrapper<NewMessage> {}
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
