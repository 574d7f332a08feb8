//! Decodes user-written text files, which may have a byte-order mark (BOM), UTF-16 or Latin-1
//! encoding, and any line endings.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use zeroize::Zeroizing;

/// Maximum size of any file that a user supplies.
const MAX_FILE_BYTES: usize = 16 << 20;

/// An error caused by an unsupported or ambiguous text encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TextError {
    /// The input is neither UTF-8 nor UTF-16.
    #[error("the file is binary or encoded in UTF-32; save it as UTF-8")]
    Binary,
    /// The input is UTF-16 with an odd length or an unpaired surrogate.
    #[error("the file has an incomplete UTF-16 character; save the file as UTF-8")]
    InvalidUtf16,
    /// The input has a non-UTF-8 byte outside a comment. It probably uses a legacy 8-bit encoding,
    /// such as Latin-1, which cannot be identified reliably.
    #[error(
        "line {line} is not valid UTF-8 and seems to use a legacy encoding such as Latin-1; save \
         the file as UTF-8, for example with `iconv -f LATIN1 -t UTF-8`"
    )]
    LegacyEncoding {
        /// The 1-based line number.
        line: usize,
    },
}

/// Reads a file and decodes it with [`decode`]. A [`TextError`] is returned as
/// [`io::ErrorKind::InvalidData`].
pub fn read(path: &Path) -> io::Result<Zeroizing<String>> {
    read_from(File::open(path)?)
}

/// Like [`read`], but for any reader, such as standard input.
pub fn read_from(reader: impl Read) -> io::Result<Zeroizing<String>> {
    decode(&read_with_size_limit(reader)?)
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Reads a file without decoding it. Fails if the file is larger than 16 MiB.
pub fn read_bytes(path: &Path) -> io::Result<Zeroizing<Vec<u8>>> {
    read_with_size_limit(File::open(path)?)
}

fn read_with_size_limit(mut reader: impl Read) -> io::Result<Zeroizing<Vec<u8>>> {
    let mut bytes = Zeroizing::new(Vec::new());
    while bytes.len() <= MAX_FILE_BYTES {
        // Copy into a larger buffer, because reallocation could leave a secret in freed memory.
        let capacity = (bytes.len() * 4).clamp(8 << 10, MAX_FILE_BYTES + 1);
        let mut larger = Zeroizing::new(Vec::with_capacity(capacity + 1));
        larger.extend_from_slice(&bytes);
        bytes = larger;
        reader.by_ref().take((capacity - bytes.len()) as u64).read_to_end(&mut bytes)?;
        if bytes.len() < capacity {
            return Ok(bytes);
        }
    }
    let message =
        format!("file is larger than {} MiB; split it or check the path", MAX_FILE_BYTES >> 20);
    Err(io::Error::new(io::ErrorKind::FileTooLarge, message))
}

/// Decodes a UTF-8 or UTF-16 file, such as YAML, and normalizes line endings to `\n`.
///
/// A `#` comment may use a legacy 8-bit encoding such as Latin-1. Anywhere else, such an encoding
/// is an error.
pub fn decode(bytes: &[u8]) -> Result<Zeroizing<String>, TextError> {
    let text = match Utf16Input::detect(bytes) {
        // Reject UTF-32LE first. Its BOM begins with the same bytes as the UTF-16LE BOM.
        Some(_) if bytes.starts_with(&[0xff, 0xfe, 0, 0]) => return Err(TextError::Binary),
        Some(utf16) if utf16.is_malformed() => return Err(TextError::InvalidUtf16),
        Some(utf16) => utf16.decode_lossy(),
        None => decode_utf8(strip_utf8_bom(bytes))?,
    };
    if text.contains('\0') {
        return Err(TextError::Binary);
    }
    Ok(normalize_line_endings(&text))
}

/// Decodes a text file leniently. Use this for ASCII-based formats such as PEM or router
/// configurations.
///
/// Input that is neither UTF-8 nor UTF-16 is read as Latin-1. Line endings are preserved.
pub fn decode_lenient(bytes: &[u8]) -> Zeroizing<String> {
    if let Some(utf16) = Utf16Input::detect(bytes) {
        return utf16.decode_lossy();
    }
    let bytes = strip_utf8_bom(bytes);
    match std::str::from_utf8(bytes) {
        Ok(text) => Zeroizing::new(text.to_owned()),
        Err(_) => decode_latin1(bytes),
    }
}

/// Allocates a string with twice the input size, which fits any decoded UTF-16 or Latin-1 input.
///
/// The string must never reallocate, because reallocation could leave a secret in freed memory.
fn allocate_output_buffer(bytes: &[u8]) -> Zeroizing<String> {
    Zeroizing::new(String::with_capacity(bytes.len() * 2))
}

/// UTF-16 input, with its BOM removed.
struct Utf16Input<'a> {
    bytes: &'a [u8],
    decode_unit: CodeUnitDecoder,
}

/// A function that converts two bytes to a UTF-16 code unit in the input's byte order.
type CodeUnitDecoder = fn([u8; 2]) -> u16;

impl<'a> Utf16Input<'a> {
    /// Detects UTF-16 from a BOM or from alternating zero bytes, as in ASCII text. Returns `None`
    /// for other encodings.
    fn detect(bytes: &'a [u8]) -> Option<Self> {
        let half = bytes.len() / 2;
        let mostly_zero = |offset: usize| {
            let alternate_bytes = bytes.iter().skip(offset).step_by(2);
            half > 1 && alternate_bytes.filter(|byte| **byte == 0).count() > half / 2
        };
        let (bytes, decode_unit): (&[u8], CodeUnitDecoder) = match bytes {
            [0xff, 0xfe, rest @ ..] => (rest, u16::from_le_bytes),
            [0xfe, 0xff, rest @ ..] => (rest, u16::from_be_bytes),
            _ if mostly_zero(1) && !mostly_zero(0) => (bytes, u16::from_le_bytes),
            _ if mostly_zero(0) && !mostly_zero(1) => (bytes, u16::from_be_bytes),
            _ => return None,
        };
        Some(Self { bytes, decode_unit })
    }

    fn decode_chars(&self) -> impl Iterator<Item = Option<char>> {
        let units = self.bytes.as_chunks::<2>().0.iter();
        let characters = char::decode_utf16(units.map(|pair| (self.decode_unit)(*pair)));
        characters.map(Result::ok)
    }

    fn is_malformed(&self) -> bool {
        !self.bytes.len().is_multiple_of(2) || self.decode_chars().any(|it| it.is_none())
    }

    fn decode_lossy(&self) -> Zeroizing<String> {
        let mut text = allocate_output_buffer(self.bytes);
        let characters = self.decode_chars();
        text.extend(characters.map(|it| it.unwrap_or(char::REPLACEMENT_CHARACTER)));
        text
    }
}

fn strip_utf8_bom(bytes: &[u8]) -> &[u8] {
    bytes.strip_prefix(b"\xef\xbb\xbf").unwrap_or(bytes)
}

/// Decodes UTF-8 text. A `#` comment that is not valid UTF-8 is decoded as Latin-1.
fn decode_utf8(bytes: &[u8]) -> Result<Zeroizing<String>, TextError> {
    if let Ok(text) = std::str::from_utf8(bytes) {
        return Ok(Zeroizing::new(text.to_owned()));
    }
    let end = if bytes.contains(&b'\n') { b'\n' } else { b'\r' };
    let mut text = allocate_output_buffer(bytes);
    for (index, line) in bytes.split_inclusive(|byte| *byte == end).enumerate() {
        let (code, comment) = line.split_at(find_comment_start(line));
        let code = std::str::from_utf8(code);
        text.push_str(code.map_err(|_| TextError::LegacyEncoding { line: index + 1 })?);
        match std::str::from_utf8(comment) {
            Ok(comment) => text.push_str(comment),
            Err(_) => text.push_str(&decode_latin1(comment)),
        }
    }
    Ok(text)
}

/// Returns the offset of the `#` that starts a comment, or the line's length if there is no
/// comment.
///
/// The `#` must be outside quotes. It must also begin the line or follow whitespace.
fn find_comment_start(line: &[u8]) -> usize {
    let mut in_single = false;
    let mut in_double = false;
    let mut after_space = true;
    for (offset, byte) in line.iter().enumerate() {
        match byte {
            b'#' if after_space && !in_single && !in_double => return offset,
            b'\'' if !in_double => in_single = !in_single,
            b'"' if !in_single => in_double = !in_double,
            _ => {}
        }
        after_space = byte.is_ascii_whitespace();
    }
    line.len()
}

fn decode_latin1(bytes: &[u8]) -> Zeroizing<String> {
    let mut text = allocate_output_buffer(bytes);
    text.extend(bytes.iter().map(|byte| char::from(*byte)));
    text
}

fn normalize_line_endings(text: &str) -> Zeroizing<String> {
    let mut lines = Zeroizing::new(String::with_capacity(text.len()));
    let mut characters = text.chars().peekable();
    while let Some(character) = characters.next() {
        if character == '\r' {
            characters.next_if_eq(&'\n');
            lines.push('\n');
        } else {
            lines.push(character);
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Encodes `text` in each supported Unicode encoding. Returns pairs of encoding name and bytes.
    fn all_encodings(text: &str) -> Vec<(&'static str, Vec<u8>)> {
        let little: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big: Vec<u8> = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
        let with_bom = |bom: &[u8], bytes: &[u8]| [bom, bytes].concat();
        vec![
            ("UTF-8", text.as_bytes().to_vec()),
            ("UTF-8, mark", with_bom(b"\xef\xbb\xbf", text.as_bytes())),
            ("UTF-16LE, mark", with_bom(b"\xff\xfe", &little)),
            ("UTF-16BE, mark", with_bom(b"\xfe\xff", &big)),
            ("UTF-16LE", little),
            ("UTF-16BE", big),
        ]
    }

    #[test]
    fn decodes_all_encodings_and_line_endings() {
        let text = "name: edge # Köln €\nplace: 東京\n";
        for end in ["\n", "\r\n", "\r"] {
            for (encoding, bytes) in all_encodings(&text.replace('\n', end)) {
                let read = decode(&bytes).expect(encoding);
                assert_eq!(*read, text, "{encoding}, {end:?}");
            }
        }
    }

    #[test]
    fn accepts_latin1_only_in_comments_or_ascii_mode() {
        for (bytes, text) in [
            (&b"# K\xf6ln\r\nname: edge\r\n"[..], "# Köln\nname: edge\n"),
            (b"name: \"edge\" # K\xf6ln", "name: \"edge\" # Köln"),
        ] {
            assert_eq!(decode(bytes).expect("a comment").as_str(), text);
        }
        for bytes in [
            &b"# edge\r\nname: K\xf6ln\r\n"[..],
            b"# edge\rname: \"a # K\xf6ln\"\r",
            b"#\nname: a#K\xf6ln",
        ] {
            assert_eq!(decode(bytes), Err(TextError::LegacyEncoding { line: 2 }));
        }
        let router = decode_lenient(b"hostname K\xf6ln\r\n");
        assert_eq!(*router, "hostname Köln\r\n");
    }

    #[test]
    fn rejects_binary_utf32_and_truncated_utf16() {
        let utf32: Vec<u8> = "edge".chars().flat_map(|c| u32::from(c).to_le_bytes()).collect();
        for bytes in [[&b"\xff\xfe\0\0"[..], &utf32].concat(), utf32, b"name: edge\0\0".to_vec()] {
            assert_eq!(decode(&bytes), Err(TextError::Binary), "{bytes:?}");
        }
        let truncated = decode(b"\xff\xfen\0a");
        assert_eq!(truncated, Err(TextError::InvalidUtf16));
    }

    #[test]
    fn input_above_the_size_limit_is_rejected() {
        let largest = read_with_size_limit(io::repeat(b'a').take(MAX_FILE_BYTES as u64));
        assert_eq!(largest.expect("within the limit").len(), MAX_FILE_BYTES);
        let error = read_with_size_limit(io::repeat(b'a')).expect_err("endless");
        assert!(error.to_string().contains("16 MiB"), "{error}");
    }
}
