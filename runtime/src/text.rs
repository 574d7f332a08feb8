//! Decodes user-written text files, which may have a byte-order mark (BOM), UTF-16 or Latin-1
//! encoding, and any line endings.

use std::io;
use std::path::Path;

use zeroize::Zeroizing;

/// An error for input that cannot be decoded as text unambiguously.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TextError {
    /// The input is neither UTF-8 nor UTF-16.
    #[error("the file is binary or encoded in UTF-32; save it as UTF-8")]
    Binary,
    /// The input is UTF-16 with an odd length or an unpaired surrogate.
    #[error("the file has an incomplete UTF-16 character; save it again as UTF-8")]
    HalfCharacter,
    /// The input has an ambiguous character in a legacy 8-bit encoding outside a comment.
    #[error(
        "line {line} has an ambiguous character in a legacy encoding such as Latin-1; save the \
         file as UTF-8, for example with `iconv -f LATIN1 -t UTF-8`"
    )]
    OldEncoding {
        /// The 1-based line number.
        line: usize,
    },
}

/// Reads a file and decodes it with [`decode`]. A [`TextError`] is returned as
/// [`io::ErrorKind::InvalidData`].
pub fn read(path: &Path) -> io::Result<Zeroizing<String>> {
    let octets = Zeroizing::new(std::fs::read(path)?);
    decode(&octets).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Decodes text in which every character matters, such as YAML, and normalizes line endings to
/// `\n`. Characters in a legacy encoding are allowed only in `#` comments.
pub fn decode(octets: &[u8]) -> Result<Zeroizing<String>, TextError> {
    let text = match Wide::of(octets) {
        // The UTF-32LE BOM starts with the UTF-16LE BOM, so check for it first.
        Some(_) if octets.starts_with(&[0xff, 0xfe, 0, 0]) => return Err(TextError::Binary),
        Some(wide) if wide.is_damaged() => return Err(TextError::HalfCharacter),
        Some(wide) => wide.text(),
        None => narrow(without_mark(octets))?,
    };
    if text.contains('\0') {
        return Err(TextError::Binary);
    }
    Ok(with_line_feeds(&text))
}

/// Decodes text in which only ASCII matters, such as PEM or router configurations. Input that is
/// neither UTF-8 nor UTF-16 is read as Latin-1. Line endings are preserved.
pub fn decode_ascii(octets: &[u8]) -> Zeroizing<String> {
    if let Some(wide) = Wide::of(octets) {
        return wide.text();
    }
    let octets = without_mark(octets);
    match std::str::from_utf8(octets) {
        Ok(text) => Zeroizing::new(text.to_owned()),
        Err(_) => latin(octets),
    }
}

/// Returns an empty string large enough for the decoded `bytes`, so that no reallocation leaves a
/// copy of a secret. Converting UTF-16 or Latin-1 to UTF-8 at most doubles the size.
fn room_for(octets: &[u8]) -> Zeroizing<String> {
    Zeroizing::new(String::with_capacity(octets.len() * 2))
}

/// UTF-16 input, with its BOM removed.
struct Wide<'a> {
    octets: &'a [u8],
    unit: Unit,
}

/// A function that converts two bytes to a UTF-16 code unit in the input's byte order.
type Unit = fn([u8; 2]) -> u16;

impl<'a> Wide<'a> {
    /// Detects UTF-16 by its BOM, or by the zero bytes of ASCII characters. Returns `None` for
    /// other encodings.
    fn of(octets: &'a [u8]) -> Option<Self> {
        let half = octets.len() / 2;
        let zeros = |odd: usize| {
            let places = octets.iter().skip(odd).step_by(2);
            half > 1 && places.filter(|octet| **octet == 0).count() > half / 2
        };
        let (octets, unit): (&[u8], Unit) = match octets {
            [0xff, 0xfe, rest @ ..] => (rest, u16::from_le_bytes),
            [0xfe, 0xff, rest @ ..] => (rest, u16::from_be_bytes),
            _ if zeros(1) && !zeros(0) => (octets, u16::from_le_bytes),
            _ if zeros(0) && !zeros(1) => (octets, u16::from_be_bytes),
            _ => return None,
        };
        Some(Self { octets, unit })
    }

    fn characters(&self) -> impl Iterator<Item = Option<char>> {
        let units = self.octets.as_chunks::<2>().0.iter();
        let characters = char::decode_utf16(units.map(|pair| (self.unit)(*pair)));
        characters.map(Result::ok)
    }

    fn is_damaged(&self) -> bool {
        !self.octets.len().is_multiple_of(2) || self.characters().any(|it| it.is_none())
    }

    fn text(&self) -> Zeroizing<String> {
        let mut text = room_for(self.octets);
        let characters = self.characters();
        text.extend(characters.map(|it| it.unwrap_or(char::REPLACEMENT_CHARACTER)));
        text
    }
}

fn without_mark(octets: &[u8]) -> &[u8] {
    octets.strip_prefix(b"\xef\xbb\xbf").unwrap_or(octets)
}

/// Decodes UTF-8, falling back to Latin-1 inside comments.
fn narrow(octets: &[u8]) -> Result<Zeroizing<String>, TextError> {
    if let Ok(text) = std::str::from_utf8(octets) {
        return Ok(Zeroizing::new(text.to_owned()));
    }
    let end = if octets.contains(&b'\n') {
        b'\n'
    } else {
        b'\r'
    };
    let mut text = room_for(octets);
    for (index, line) in octets.split_inclusive(|octet| *octet == end).enumerate() {
        let (code, comment) = line.split_at(comment(line));
        let code = std::str::from_utf8(code);
        text.push_str(code.map_err(|_| TextError::OldEncoding { line: index + 1 })?);
        match std::str::from_utf8(comment) {
            Ok(comment) => text.push_str(comment),
            Err(_) => text.push_str(&latin(comment)),
        }
    }
    Ok(text)
}

/// Returns the offset of a line's comment, or the line's length if it has none. A comment starts at
/// an unquoted `#` that follows whitespace or begins the line.
fn comment(line: &[u8]) -> usize {
    let begins = |at: usize| {
        let before = line.get(..at).unwrap_or_default();
        let quotes = |quote| before.iter().filter(|octet| **octet == quote).count();
        before.last().is_none_or(u8::is_ascii_whitespace)
            && quotes(b'"').is_multiple_of(2)
            && quotes(b'\'').is_multiple_of(2)
    };
    let mut signs = (0..line.len()).filter(|at| line.get(*at) == Some(&b'#'));
    signs.find(|at| begins(*at)).unwrap_or(line.len())
}

fn latin(octets: &[u8]) -> Zeroizing<String> {
    let mut text = room_for(octets);
    text.extend(octets.iter().map(|octet| char::from(*octet)));
    text
}

fn with_line_feeds(text: &str) -> Zeroizing<String> {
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
    fn saved(text: &str) -> Vec<(&'static str, Vec<u8>)> {
        let little: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big: Vec<u8> = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
        let marked = |mark: &[u8], octets: &[u8]| [mark, octets].concat();
        vec![
            ("UTF-8", text.as_bytes().to_vec()),
            ("UTF-8, mark", marked(b"\xef\xbb\xbf", text.as_bytes())),
            ("UTF-16LE, mark", marked(b"\xff\xfe", &little)),
            ("UTF-16BE, mark", marked(b"\xfe\xff", &big)),
            ("UTF-16LE", little),
            ("UTF-16BE", big),
        ]
    }

    #[test]
    fn every_encoding_and_line_end_gives_the_same_text() {
        let text = "name: edge # Köln €\nplace: 東京\n";
        for end in ["\n", "\r\n", "\r"] {
            for (form, octets) in saved(&text.replace('\n', end)) {
                let read = decode(&octets).expect(form);
                assert_eq!(*read, text, "{form}, {end:?}");
            }
        }
    }

    #[test]
    fn letters_of_old_encodings_are_read_where_they_do_not_matter() {
        for (octets, text) in [
            (&b"# K\xf6ln\r\nname: edge\r\n"[..], "# Köln\nname: edge\n"),
            (b"name: \"edge\" # K\xf6ln", "name: \"edge\" # Köln"),
        ] {
            assert_eq!(decode(octets).expect("a comment").as_str(), text);
        }
        for octets in [
            &b"# edge\r\nname: K\xf6ln\r\n"[..],
            b"# edge\rname: \"a # K\xf6ln\"\r",
            b"#\nname: a#K\xf6ln",
        ] {
            assert_eq!(decode(octets), Err(TextError::OldEncoding { line: 2 }));
        }
        let router = decode_ascii(b"hostname K\xf6ln\r\n");
        assert_eq!(*router, "hostname Köln\r\n");
    }

    #[test]
    fn what_is_no_text_is_refused_by_name() {
        let wide: Vec<u8> = "edge"
            .chars()
            .flat_map(|c| u32::from(c).to_le_bytes())
            .collect();
        for octets in [
            [&b"\xff\xfe\0\0"[..], &wide].concat(),
            wide,
            b"name: edge\0\0".to_vec(),
        ] {
            assert_eq!(decode(&octets), Err(TextError::Binary), "{octets:?}");
        }
        let half = decode(b"\xff\xfen\0a");
        assert_eq!(half, Err(TextError::HalfCharacter));
    }
}
