//! Spam filter for unencrypted texts and the names of web users.
//!
//! The filter looks for the operator's blocked words, and for a built-in list of spam phrases and
//! insults. It matches whole words only. It sees through case, accents, look-alike characters,
//! repeated letters, and spaces or punctuation between the letters.

use unicode_normalization::UnicodeNormalization as _;
use unicode_security::skeleton;

/// The built-in terms. A rejected message may be a call for help, so the list has only terms with
/// no harmless meaning. It omits mild swearing, ordinary links, and words such as "slut" and "dick"
/// that are common in other languages.
#[rustfmt::skip]
const BUILT_IN_TERMS: &[&str] = &[
    // Scams and advertising.
    "bitcoin giveaway", "buy followers", "buy viagra", "casino bonus", "cheap viagra",
    "claim your airdrop", "claim your prize", "claim your reward", "click here", "crypto giveaway",
    "double your bitcoin", "double your crypto", "double your money", "free bitcoin", "free crypto",
    "free gift card", "free money", "free spins", "get rich quick", "guaranteed profit",
    "guaranteed returns", "hot singles", "limited time offer", "make money fast", "online casino",
    "verify your account", "verify your wallet", "you have won a prize",
    // Link shorteners, which hide where a link leads.
    "bit.ly", "cutt.ly", "shorturl.at", "tinyurl",
    // Obscenities and slurs.
    "asshole", "assholes", "cocksucker", "cunt", "cunts", "fuck", "fucker", "fuckers", "fucking",
    "fuck off", "fuck you", "motherfucker", "nigger", "niggers",
];
/// Number of characters that are checked, which bounds the CPU time. A longer text does not fit in
/// a radio packet, so the caller rejects it anyway.
const MAX_CHECKED_CHARS: usize = 256;
/// ASCII characters that are written in place of a letter, and those letters, in the same order.
const SUBSTITUTES: (&str, &str) = ("0113457@$!|Il", "oileastasilli");
/// Small capitals and the letters that they look like, in the same order. The Unicode table of
/// look-alike characters (UTS 39) omits most of them.
const SMALL_CAPITALS: (&str, &str) = ("ᴀʙᴄᴅᴇꜰɢʜɪᴊᴋʟᴍɴᴏᴘꞯʀꜱᴛᴜᴠᴡʏᴢ", "abcdefghijklmnopqrstuvwyz");
/// The letter A of the enclosed alphabets that Unicode normalization does not convert to ASCII.
const ENCLOSED_ALPHABETS: [char; 3] = ['\u{1f150}', '\u{1f170}', '\u{1f1e6}'];

/// The words and phrases that web users may not put on the air unencrypted.
pub(crate) struct WordFilter(Vec<Term>);

impl WordFilter {
    /// Creates a filter for the operator's `blocked_words`, and optionally the built-in terms.
    pub(crate) fn new(blocked_words: &[String], has_built_in_terms: bool) -> Self {
        let built_in = BUILT_IN_TERMS.iter().filter(|_| has_built_in_terms);
        let built_in = built_in.map(|term| Term::new(term, false));
        let blocked = blocked_words.iter().map(|word| Term::new(word, !word.contains(' ')));
        Self(built_in.chain(blocked).filter(|term| !term.letters.is_empty()).collect())
    }

    /// Returns `true` if `text` contains a blocked word or phrase.
    pub(crate) fn contains_blocked_word(&self, text: &str) -> bool {
        let text: Vec<_> = text.nfkc().take(MAX_CHECKED_CHARS).map(Glyph::in_text).collect();
        let mut word_starts = (0..text.len()).filter(|&at| at == 0 || text[at - 1].is_separator());
        word_starts.any(|at| self.0.iter().any(|term| term.is_at_start_of(&text[at..])))
    }
}

/// A blocked word or phrase.
struct Term {
    /// The characters of the term, without spaces and punctuation.
    letters: Vec<Glyph>,
    /// Whether the term is allowed if a single space splits it into two words. The operator's words
    /// need this exception: "casi no" is ordinary Spanish, even where "casino" is blocked.
    allows_two_words: bool,
}

impl Term {
    fn new(term: &str, allows_two_words: bool) -> Self {
        let letters = term.nfkc().filter(|character| character.is_alphanumeric());
        Self { letters: letters.map(Glyph::in_term).collect(), allows_two_words }
    }

    /// Returns `true` if `text` starts with this term, and a word ends where the term ends.
    fn is_at_start_of(&self, text: &[Glyph]) -> bool {
        let mut matched = 0;
        for (at, glyph) in text.iter().enumerate() {
            if self.letters.get(matched).is_some_and(|letter| glyph.resembles(letter)) {
                matched += 1;
            } else if matched == 0 {
                return false;
            } else if !glyph.is_separator() && !glyph.resembles(&self.letters[matched - 1]) {
                // Only separators and repetitions of a letter may interrupt the term.
                return false;
            }
            if matched == self.letters.len() && text.get(at + 1).is_none_or(Glyph::is_separator) {
                return !self.is_coincidence(&text[..=at]);
            }
        }
        false
    }

    /// Returns `true` if `found` spells this term but probably means something else.
    fn is_coincidence(&self, found: &[Glyph]) -> bool {
        let has_letter = |glyphs: &[Glyph]| glyphs.iter().any(|glyph| !glyph.written.is_numeric());
        let is_number = has_letter(&self.letters) && !has_letter(found);
        let is_space = |glyph: &Glyph| matches!(glyph.written, ' ' | '\'' | '’');
        let words: Vec<_> = found.split(is_space).collect();
        let is_two_words = words.len() == 2 && words.iter().all(|word| word.len() > 1);
        is_number || self.allows_two_words && is_two_words
    }
}

/// A character, and the lowercase letters that a reader could take it for.
struct Glyph {
    written: char,
    readings: Vec<char>,
}

impl Glyph {
    /// Reads a character of a blocked term. Accents count, so that blocking "coño" allows "cono".
    fn in_term(written: char) -> Self {
        let mut readings: Vec<_> = written.to_lowercase().take(1).collect();
        if !written.is_ascii() {
            let cases = written.to_lowercase().chain(written.to_uppercase());
            readings.extend(cases.filter_map(ascii_look_alike));
        }
        Self { written, readings }
    }

    /// Reads a character of a text, which may be disguised.
    fn in_text(written: char) -> Self {
        let mut glyph = Self::in_term(written);
        let unaccented = written.nfd().take(1).filter(|base| *base != written);
        glyph.readings.extend(unaccented.flat_map(|base| Self::in_term(base).readings));
        glyph.readings.extend(look_up(SUBSTITUTES, written));
        glyph
    }

    fn resembles(&self, other: &Self) -> bool {
        self.readings.iter().any(|reading| other.readings.contains(reading))
    }

    fn is_separator(&self) -> bool {
        !self.written.is_alphanumeric() && enclosed_letter(self.written).is_none()
    }
}

/// Returns the lowercase ASCII letter that a character of another alphabet looks like.
fn ascii_look_alike(character: char) -> Option<char> {
    let mut bytes = [0; 4];
    let mut prototype = skeleton(character.encode_utf8(&mut bytes));
    let prototype = prototype.next().filter(|_| prototype.next().is_none())?;
    let small_capital = |letter| look_up(SMALL_CAPITALS, letter).next();
    let letter = small_capital(character).or(enclosed_letter(character));
    let letter = letter.or(small_capital(prototype)).unwrap_or(prototype);
    letter.is_ascii_alphabetic().then(|| letter.to_ascii_lowercase())
}

fn enclosed_letter(character: char) -> Option<char> {
    ENCLOSED_ALPHABETS.iter().find_map(|first| {
        ('a'..='z').nth(u32::from(character).checked_sub(u32::from(*first))? as usize)
    })
}

/// Returns the characters of `values` at the positions where `keys` has `key`.
fn look_up((keys, values): (&'static str, &'static str), key: char) -> impl Iterator<Item = char> {
    keys.chars().zip(values.chars()).filter(move |pair| pair.0 == key).map(|pair| pair.1)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filter(words: &[&str], has_built_in_terms: bool) -> WordFilter {
        let words: Vec<_> = words.iter().map(|word| (*word).to_owned()).collect();
        WordFilter::new(&words, has_built_in_terms)
    }

    #[test]
    fn disguised_spam_is_blocked() {
        let filter = filter(&[], true);
        for text in [
            "Get your FREE Bitcoin!",
            "freebitcoin",
            "f r e e   b i t c o i n",
            "f.r.e.e-b_i_t_c_o_i_n",
            "fr ee bit coin",
            "freeeee bitcoinnn",
            "fr33 b1tc0in",
            "free bit\u{200b}co\u{ad}in",
            "frее bitсоin",
            "FRΕΕ ΒΙΤCΟΙΝ",
            "ｆｒｅｅ ｂｉｔｃｏｉｎ",
            "𝐟𝐫𝐞𝐞 𝓫𝓲𝓽𝓬𝓸𝓲𝓷",
            "ꜰʀᴇᴇ ʙɪᴛᴄᴏɪɴ",
            "🅵🆁🅴🅴 ⓑⓘⓣⓒⓞⓘⓝ",
            "frée bïtco\u{336}in",
            "see https://bit.ly/3xYz",
            "you a$$hole!",
        ] {
            assert!(filter.contains_blocked_word(text), "{text}");
        }
    }

    #[test]
    fn ordinary_messages_pass() {
        let filter = filter(&[], true);
        for text in [
            "",
            "SOS SOS SOS HELP!!!!!!!!!!!!!!!!!!!!!!!!",
            "Shit, the bridge is gone. Call +49 171 2345678",
            "Train to Scunthorpe, then a flight to Niger",
            "I am free Monday, click heresy aside",
            "You have won! Feeling a bit lyrical",
            "https://www.openstreetmap.org/#map=15/47.4210/10.9863",
            "47.42105, 10.98631 at 14:35, 3 km to go",
            "Der Schnee ist dick. Vägen tar slut. Ça va? Ми вже на місці 👍",
        ] {
            assert!(!filter.contains_blocked_word(text), "{text}");
        }
    }

    #[test]
    fn operator_words_match_whole_words_in_any_script() {
        let filter = filter(&["Casino", "казино", "coño", "sos", "buy now", "1488", "?"], false);
        for text in ["the CASINO's", "c a s i n o", "cas-ino", "КАЗИНО", "кaзинo", "¡COÑO!"]
        {
            assert!(filter.contains_blocked_word(text), "{text}");
        }
        assert!(filter.contains_blocked_word("Buy  now") && filter.contains_blocked_word("1488"));
        for text in ["casinos", "casi no llego", "un cono", "room 505", "why?"] {
            assert!(!filter.contains_blocked_word(text), "{text}");
        }
    }

    #[test]
    fn built_in_terms_can_be_turned_off() {
        for term in BUILT_IN_TERMS {
            assert!(filter(&[], true).contains_blocked_word(term), "{term}");
            assert!(!filter(&["poker"], false).contains_blocked_word(term), "{term}");
        }
    }
}
