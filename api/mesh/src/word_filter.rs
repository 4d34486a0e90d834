//! Filter for words that the operator does not allow on the mesh.

/// The configured list of blocked words.
#[derive(Clone)]
pub(crate) struct WordFilter(pub(crate) Vec<String>);

impl WordFilter {
    /// Returns `true` if `text` contains a blocked word. Matches whole words and ignores case.
    pub(crate) fn contains_blocked_word(&self, text: &str) -> bool {
        let words: Vec<_> =
            text.split(|c: char| !c.is_alphanumeric()).map(str::to_lowercase).collect();
        self.0.iter().any(|blocked| words.contains(&blocked.to_lowercase()))
    }
}
