//! The reader for files that people write or save: configuration, secrets, keys, certificates and
//! tables.
//!
//! Editors and shells on Windows add a byte order mark, or write UTF-16. This crate returns the same
//! text for each of these forms. It never guesses another encoding, because a wrong guess would
//! silently change a secret or an id.
//!
//! # Errors
//! All functions return the I/O error, [`ErrorKind::FileTooLarge`] above the size limit, or
//! [`ErrorKind::InvalidData`] if the content is not text. An error contains neither the path nor
//! any content.

use std::{
    fs::File,
    io::{self, ErrorKind, Read},
    path::Path,
};

use zeroize::Zeroizing;

const MIB: usize = 1024 * 1024;
/// Maximum size of a file other than a table. The largest such file is a bundle of all public
/// certificate authorities, which has about 0.5 MiB in UTF-16.
pub const MAX_FILE_BYTES: usize = 4 * MIB;
/// Maximum size of a table, which is enough for about 10 million devices.
pub const MAX_TABLE_BYTES: usize = 1024 * MIB;
/// Initial size of the buffer. It holds any key, so that growing leaves no copy of a key in memory.
const INITIAL_BUFFER_BYTES: usize = 16 * 1024;
const BYTE_ORDER_MARK: char = '\u{feff}';

/// Reads a file of at most [`MAX_FILE_BYTES`].
pub fn read(path: &Path) -> io::Result<Zeroizing<String>> {
    read_from(File::open(path)?)
}

/// Reads at most [`MAX_FILE_BYTES`] from a stream such as standard input.
pub fn read_from(input: impl Read) -> io::Result<Zeroizing<String>> {
    require_text(decode(input, MAX_FILE_BYTES)?)
}

/// Reads a file of records to import, of at most [`MAX_TABLE_BYTES`].
pub fn read_table(path: &Path) -> io::Result<Zeroizing<String>> {
    require_text(decode(File::open(path)?, MAX_TABLE_BYTES)?)
}

/// Reads certificates or keys in PEM format, from a file of at most [`MAX_FILE_BYTES`].
///
/// The comments between the blocks may have any encoding (RFC 7468, section 2). In the result, each
/// block starts a line. PEM parsers silently skip a block that is indented, or that was appended to
/// a file without a final line break.
pub fn read_pem(path: &Path) -> io::Result<String> {
    let text = decode(File::open(path)?, MAX_FILE_BYTES)?.text;
    let text = text.replace(BYTE_ORDER_MARK, "").replace("----------BEGIN", "-----\n-----BEGIN");
    if !text.contains("-----BEGIN") && text.contains(['\0', char::REPLACEMENT_CHARACTER]) {
        let message = "the file is not in PEM format. If it is DER or PKCS #12, convert it with \
                       `openssl`. If it is UTF-16, save it as UTF-8";
        return Err(io::Error::new(ErrorKind::InvalidData, message));
    }
    Ok(text.lines().flat_map(|line| [line.trim(), "\n"]).collect())
}

/// The result of decoding a file.
struct Decoded {
    text: Zeroizing<String>,
    /// Whether the text has replacement characters in place of invalid bytes.
    is_malformed: bool,
}

fn decode(input: impl Read, max_bytes: usize) -> io::Result<Decoded> {
    let mut bytes = Zeroizing::new(Vec::with_capacity(INITIAL_BUFFER_BYTES));
    input.take(max_bytes as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > max_bytes {
        let message = format!("the file is larger than the limit of {} MiB", max_bytes / MIB);
        return Err(io::Error::new(ErrorKind::FileTooLarge, message));
    }
    // This call removes a byte order mark, and uses the encoding that the mark stands for.
    let (text, _, is_malformed) = encoding_rs::UTF_8.decode(&bytes);
    Ok(Decoded { text: Zeroizing::new(text.into_owned()), is_malformed })
}

fn require_text(Decoded { mut text, is_malformed }: Decoded) -> io::Result<Zeroizing<String>> {
    // UTF-16 without a byte order mark is often valid UTF-8, in which every other character is NUL.
    let malformed = is_malformed.then(|| text.find(char::REPLACEMENT_CHARACTER)).flatten();
    if let Some(offset) = malformed.or_else(|| text.find('\0')) {
        let line = 1 + text[..offset].matches('\n').count();
        let message = format!(
            "line {line} is not text in UTF-8, or in UTF-16 with a byte order mark. Save the file \
             as UTF-8"
        );
        return Err(io::Error::new(ErrorKind::InvalidData, message));
    }
    // A concatenation of files has a byte order mark at the start of each part.
    if text.contains(BYTE_ORDER_MARK) {
        let mut previous = '\n';
        text.retain(|next| {
            let previous = std::mem::replace(&mut previous, next);
            (previous, next) != ('\n', BYTE_ORDER_MARK)
        });
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16(text: &str, to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(to_bytes).collect()
    }

    fn pem(content: &[u8]) -> io::Result<String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, content).unwrap();
        read_pem(file.path())
    }

    #[test]
    fn every_encoding_gives_the_same_text() {
        let text = " sécret \u{fffd} 🔑\r\nsecond\n";
        let marked = format!("\u{feff}{text}");
        for bytes in [
            text.into(),
            marked.clone().into(),
            marked.replace("second", "\u{feff}second").into(),
            utf16(&marked, u16::to_le_bytes),
            utf16(&marked, u16::to_be_bytes),
        ] {
            assert_eq!(*read_from(&bytes[..]).unwrap(), text, "{bytes:?}");
        }
    }

    #[test]
    fn unknown_encoding_is_an_error_with_the_line_but_without_content() {
        for (bytes, line) in [
            (b"secret\nM\xfcller\n".to_vec(), 2),
            (utf16("secret", u16::to_le_bytes), 1),
            ([utf16("\u{feff}secret\n", u16::to_le_bytes), b"\n".to_vec()].concat(), 2),
        ] {
            let error = read_from(&bytes[..]).unwrap_err().to_string();
            assert!(error.starts_with(&format!("line {line} is not text in UTF-8")), "{error}");
            assert!(!error.contains("secret"), "{error}");
        }
    }

    #[test]
    fn input_is_read_only_up_to_the_limit() {
        let largest = io::repeat(b'a').take(MAX_FILE_BYTES as u64);
        assert_eq!(read_from(largest).unwrap().len(), MAX_FILE_BYTES);
        let error = read_from(io::repeat(b'a')).unwrap_err();
        assert_eq!(error.to_string(), "the file is larger than the limit of 4 MiB");
    }

    #[test]
    fn every_pem_block_starts_a_line() {
        let block = "-----BEGIN X-----\nAAAA\n-----END X-----\n";
        for text in [
            block.repeat(2),
            block.trim().repeat(2),
            format!("\u{feff}{}", block.trim()).repeat(2),
            block.repeat(2).replace('\n', " \r\n    ").trim_end().to_owned(),
        ] {
            assert_eq!(pem(text.as_bytes()).unwrap(), block.repeat(2), "{text:?}");
        }
        let commented = pem(&[b"friendlyName: M\xfcller\n", block.as_bytes()].concat());
        assert!(commented.unwrap().ends_with(block));
        assert!(pem(b"\x30\x82\x01\x00").unwrap_err().to_string().contains("DER"));
    }
}
