//! Conversions for types that are serialized as text.

/// Converts a type to and from a `String` with its `Display` and `FromStr` implementations, for
/// `#[serde(into = "String", try_from = "String")]`.
macro_rules! impl_text_conversions {
    ($name:ty) => {
        impl From<$name> for String {
            fn from(value: $name) -> Self {
                value.to_string()
            }
        }

        impl TryFrom<String> for $name {
            type Error = <Self as std::str::FromStr>::Err;

            fn try_from(text: String) -> Result<Self, Self::Error> {
                text.parse()
            }
        }
    };
}
pub(crate) use impl_text_conversions;
