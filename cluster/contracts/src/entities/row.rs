//! How a domain's values become bytes: how much one must know to read them, and positional MessagePack.

use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};

use super::{Stop, shape::Shape};

/// What a domain keeps in rows and says in messages: a struct or an enum of plain data.
///
/// A later release adds fields at the end, each with `#[serde(default)]`, or variants at the end, and says so
/// in [`Row::LATER`]; a released row does not change otherwise. Neither do the types within it: what they
/// lack becomes a field of the row. While some node of the cluster is older, rows are written as it reads
/// them; what cannot be said so waits until all are upgraded ([`Stop::TooEarly`]). Whoever meets what it does
/// not know says [`Stop::TooNew`], and takes nothing for damaged.
pub trait Row: Serialize + DeserializeOwned {
    /// What later releases added, oldest first.
    const LATER: &'static [Later] = &[];
}

/// Fields or variants that a later release added.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Later {
    /// How many there were before.
    pub after: usize,
    /// The bit of the [`crate::Feature`], new in the same release, that is on once all nodes read them.
    pub feature: u64,
}

/// A sum, as [`super::Rows::add`] keeps it.
impl Row for i64 {}

/// A row that is nothing but a blob.
impl Row for crate::model::Blob {}

/// Writes a domain's value as nodes of this release read it.
pub fn encode<T: Row>(value: &T) -> Bytes {
    encode_for(value, u64::MAX).expect("with all features on nothing is too early")
}

/// Writes a domain's value as all nodes of a cluster read it that has these features on.
pub(super) fn encode_for<T: Row>(value: &T, features: u64) -> Result<Bytes, Stop> {
    let body = pack(value);
    let shape = Shape::of::<T>();
    let needed = shape.needed(&body);
    let missing = T::LATER.iter().find(|later| features & later.feature == 0);
    let Some(Later { after, .. }) = missing.filter(|later| later.after < needed) else {
        return Ok(with_format(needed, &body));
    };
    // What is new may say nothing: then nothing is lost without it.
    let cut = shape.cut(&body, *after).filter(|cut| {
        let read = rmp_serde::from_slice::<T>(cut);
        read.is_ok_and(|read| pack(&read) == body)
    });
    cut.map(|cut| with_format(*after, &cut)).ok_or(Stop::TooEarly)
}

/// Reads a domain's value.
///
/// # Errors
/// [`Stop::TooNew`] where a newer release wrote it, [`Stop::Malformed`] for anything else that is not one.
pub fn decode<T: Row>(bytes: &[u8]) -> Result<T, Stop> {
    match bytes.split_first() {
        Some((&needed, _)) if usize::from(needed) > Shape::of::<T>().all() => Err(Stop::TooNew),
        Some((1.., body)) => rmp_serde::from_slice(body).map_err(|error| judge(&error)),
        _ => Err(Stop::Malformed),
    }
}

/// Also within a row there may be more than this release knows.
fn judge(error: &rmp_serde::decode::Error) -> Stop {
    let has_more = matches!(error, rmp_serde::decode::Error::LengthMismatch(_));
    match has_more || error.to_string().contains("unknown variant") {
        true => Stop::TooNew,
        false => Stop::Malformed,
    }
}

fn pack(value: &impl Serialize) -> Vec<u8> {
    /// What most rows fit into.
    const USUAL_BYTES: usize = 512;
    let mut body = Vec::with_capacity(USUAL_BYTES);
    rmp_serde::encode::write(&mut body, value).expect("rows are plain data and memory takes them");
    body
}

fn with_format(needed: usize, body: &[u8]) -> Bytes {
    let needed = u8::try_from(needed).expect("a row has at most 255 fields or variants");
    [&[needed], body].concat().into()
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    const NEW_FEATURE: u64 = 8;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Old(u32, String);
    impl Row for Old {}

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct New(u32, String, #[serde(default)] bool);
    impl Row for New {
        const LATER: &'static [Later] = &[Later { after: 2, feature: NEW_FEATURE }];
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum OldTold {
        Gift(u64),
        Forget,
    }
    impl Row for OldTold {}

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum NewTold {
        Gift(u64),
        Forget,
        Return { units: u64 },
    }
    impl Row for NewTold {
        const LATER: &'static [Later] = &[Later { after: 2, feature: NEW_FEATURE }];
    }

    #[test]
    fn a_newer_release_reads_what_an_older_one_wrote_and_not_the_other_way() {
        let old = encode(&Old(7, "x".into()));
        assert_eq!(old.as_ref(), [2, 0x92, 7, 0xa1, b'x']);
        assert_eq!(decode(&old), Ok(New(7, "x".into(), false)));
        let new = encode(&New(7, "x".into(), true));
        assert_eq!(decode::<New>(&new), Ok(New(7, "x".into(), true)));
        assert_eq!(decode::<Old>(&new), Err(Stop::TooNew));
    }

    #[test]
    fn what_is_new_is_written_once_all_nodes_read_it() {
        let (same, new) = (New(7, "x".into(), false), New(7, "x".into(), true));
        assert_eq!(encode_for(&same, 1), Ok(encode(&Old(7, "x".into()))));
        assert_eq!(encode_for(&new, 1), Err(Stop::TooEarly));
        assert_eq!(encode_for(&new, 1 | NEW_FEATURE), Ok(encode(&new)));
    }

    #[test]
    fn variants_are_added_as_fields_are() {
        assert_eq!(encode(&5_i64).as_ref(), [1, 5]);
        for (old, new) in [(OldTold::Gift(7), NewTold::Gift(7)), (OldTold::Forget, NewTold::Forget)]
        {
            assert_eq!(encode_for(&new, 1), Ok(encode(&old)));
            assert_eq!(decode(&encode(&new)), Ok(old));
        }
        let new = NewTold::Return { units: 7 };
        assert_eq!(encode_for(&new, 1), Err(Stop::TooEarly));
        assert_eq!(decode::<OldTold>(&encode(&new)), Err(Stop::TooNew));
        assert_eq!(decode(&encode(&new)), Ok(new));
    }

    #[test]
    fn more_within_a_row_is_newer_as_well() {
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        struct Holds<T>(T, u8);
        impl Row for Holds<Old> {}
        impl Row for Holds<New> {}
        impl Row for Holds<OldTold> {}
        impl Row for Holds<NewTold> {}
        let new = encode(&Holds(New(7, "x".into(), true), 1));
        assert_eq!(decode::<Holds<Old>>(&new), Err(Stop::TooNew));
        let new = encode(&Holds(NewTold::Return { units: 7 }, 1));
        assert_eq!(decode::<Holds<OldTold>>(&new), Err(Stop::TooNew));
    }

    #[test]
    fn rows_of_many_fields_are_cut_as_well() {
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
            const LATER: &'static [Later] = &[Later { after: 16, feature: NEW_FEATURE }];
        }
        let wide = Wide((1, 2), vec!["a".into()], 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 9, None);
        let written = encode_for(&wide, 0).unwrap();
        assert_eq!(written[..4], [16, 0xdc, 0, 16]);
        assert_eq!(written.last(), Some(&9));
        assert_eq!(decode(&written), Ok(wide));
    }

    #[test]
    fn other_bytes_are_malformed() {
        for bytes in [&[][..], &[0], &[0, 0x92, 7, 0xa1, b'x'], &[1], &[1, 0x91, 7]] {
            assert_eq!(decode::<Old>(bytes), Err(Stop::Malformed), "{bytes:?}");
        }
    }
}
