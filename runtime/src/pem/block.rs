//! Splits PEM text into the blocks between `-----BEGIN LABEL-----` and `-----END LABEL-----`.

use rustls_pki_types::pem::{PemObject, SectionKind};
use zeroize::Zeroizing;

use super::PemError;
use super::der_detection::strip_der_header;

const BEGIN_MARKER: &str = "-----BEGIN ";
const END_MARKER: &str = "-----END ";
const MARKER_SUFFIX: &str = "-----";

pub(super) struct PemBlock<'a> {
    /// The PEM label, such as `CERTIFICATE`.
    pub(super) label: &'a str,
    /// The 1-based line number of the block's BEGIN marker.
    pub(super) line: usize,
    /// Whether the PEM headers declare encrypted content (RFC 1421 §4.6.1.1).
    pub(super) encrypted: bool,
    base64: Vec<&'a str>,
}

/// Parses all PEM blocks in `text`. Lines that start with `#` are comments.
pub(super) fn parse_blocks(text: &str) -> Result<Vec<PemBlock<'_>>, PemError> {
    let mut blocks = Vec::new();
    let mut open: Option<PemBlock<'_>> = None;
    for (line, mut rest) in split_numbered_lines(text) {
        while let Some((before, marker, after)) = split_at_marker(rest) {
            append_line_to_block(open.as_mut(), before, line)?;
            let (label, remainder) = after
                .split_once(MARKER_SUFFIX)
                .filter(|(label, _)| is_pem_label(label))
                .ok_or_else(|| {
                    PemError(format!(
                        "line {line} is malformed: expected `{marker}LABEL{MARKER_SUFFIX}`"
                    ))
                })?;
            open = match (open.take(), marker) {
                (None, BEGIN_MARKER) => {
                    Some(PemBlock { label, line, encrypted: false, base64: Vec::new() })
                }
                (Some(block), END_MARKER) if block.label == label => {
                    blocks.push(block);
                    None
                }
                (Some(block), _) => return Err(block.missing_end_marker_error()),
                (None, _) => {
                    let message =
                        format!("line {line} has an END {label} marker without a matching BEGIN");
                    return Err(PemError(message));
                }
            };
            rest = remainder;
        }
        append_line_to_block(open.as_mut(), rest, line)?;
    }
    open.map_or(Ok(blocks), |block| Err(block.missing_end_marker_error()))
}

/// Returns whether `text` is short and uppercase, like a PEM label. Other text could be a secret,
/// so error messages must not quote it.
fn is_pem_label(text: &str) -> bool {
    let allowed = |byte: u8| matches!(byte, b'A'..=b'Z' | b'0'..=b'9' | b'.' | b' ');
    text.len() <= 40 && text.bytes().all(allowed)
}

/// Splits `text` into numbered lines. A literal `\n`, as in PEM embedded in JSON, also ends a line.
fn split_numbered_lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let end = if text.contains('\n') { '\n' } else { '\r' };
    text.split(end).enumerate().flat_map(|(index, line)| {
        let parts = line.split("\\n").map(|part| part.trim_end_matches("\\r"));
        let parts = parts.filter(|part| !part.trim_start().starts_with('#'));
        parts.map(move |part| (index + 1, part))
    })
}

/// Splits `text` at the first `-----BEGIN` or `-----END`. Returns `(before, delimiter, after)`.
fn split_at_marker(text: &str) -> Option<(&str, &'static str, &str)> {
    let markers = [BEGIN_MARKER, END_MARKER].into_iter();
    let found = markers.filter_map(|marker| Some((text.find(marker)?, marker)));
    let (offset, marker) = found.min()?;
    Some((text.get(..offset)?, marker, text.get(offset + marker.len()..)?))
}

/// Appends a line to the current PEM block. Text outside a block is ignored, except that a
/// malformed BEGIN line is an error.
fn append_line_to_block<'a>(
    open: Option<&mut PemBlock<'a>>,
    text: &'a str,
    line: usize,
) -> Result<(), PemError> {
    let Some(block) = open else {
        if text.contains("BEGIN CERTIFICATE") {
            let message = format!(
                "line {line} is malformed: expected `{BEGIN_MARKER}CERTIFICATE{MARKER_SUFFIX}`"
            );
            return Err(PemError(message));
        }
        return Ok(());
    };
    if text.contains(':') {
        block.encrypted |= text.contains("ENCRYPTED");
        return Ok(());
    }
    let text = text.trim();
    let is_base64 = |byte: u8| byte.is_ascii_alphanumeric() || b"+/= \t".contains(&byte);
    if !text.bytes().all(is_base64) {
        let label = block.label;
        let message =
            format!("line {line} is malformed: invalid base64 character in a {label} block");
        return Err(PemError(message));
    }
    block.base64.push(text);
    Ok(())
}

impl PemBlock<'_> {
    fn missing_end_marker_error(&self) -> PemError {
        let Self { label, line, .. } = self;
        PemError(format!(
            "the {label} block at line {line} is unterminated: `{END_MARKER}{label}{MARKER_SUFFIX}` is missing"
        ))
    }

    /// Decodes the block's base64 content to DER.
    pub(super) fn decode_der(&self) -> Result<Zeroizing<Vec<u8>>, PemError> {
        // Reuse the constant-time base64 decoder of `rustls_pki_types`. It accepts only PEM blocks
        // with a known label, so label the data `PRIVATE KEY`, whatever it contains.
        let begin = "-----BEGIN PRIVATE KEY-----\n";
        let end = "\n-----END PRIVATE KEY-----";
        // Reserve the full capacity, so that no reallocation leaves a copy of the key in memory.
        let length: usize = self.base64.iter().map(|part| part.len()).sum();
        let mut pem = Zeroizing::new(String::with_capacity(begin.len() + length + end.len()));
        pem.push_str(begin);
        pem.extend(self.base64.iter().copied());
        pem.push_str(end);
        <(SectionKind, Vec<u8>)>::from_pem_slice(pem.as_bytes())
            .map(|(_, der)| Zeroizing::new(der))
            .ok()
            .filter(|der| strip_der_header(der).is_some())
            .ok_or_else(|| {
                let Self { label, line, .. } = self;
                PemError(format!(
                    "the {label} block at line {line} is corrupt: it has missing or extra \
                     characters or lines; copy it again"
                ))
            })
    }
}
