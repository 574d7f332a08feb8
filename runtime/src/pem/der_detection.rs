//! Recognizes DER files that were supplied instead of PEM, to suggest a conversion.

/// The type of a DER file, inferred from its first elements.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DerKind {
    /// A DER structure that is neither a private key nor PKCS#12, such as a certificate.
    Other,
    /// A private key as PKCS#8, SEC1 or PKCS#1.
    PrivateKey,
    /// A passphrase-protected PKCS#12 archive (`.p12` or `.pfx`) of certificates and keys.
    Pkcs12,
}

impl DerKind {
    /// Classifies `bytes`, or returns `None` if they are not exactly one DER SEQUENCE.
    pub(super) fn from_der(bytes: &[u8]) -> Option<Self> {
        const SEQUENCE_TAG: u8 = 0x30;
        let content = strip_der_header(bytes).filter(|_| bytes.first() == Some(&SEQUENCE_TAG))?;
        Some(match content {
            // Classify the file by its leading version INTEGER: 3 for PKCS#12, and 0 or 1 for
            // private keys.
            [2, 1, 3, ..] => Self::Pkcs12,
            [2, 1, 0 | 1, ..] => Self::PrivateKey,
            _ => Self::Other,
        })
    }

    pub(super) fn certificate_error_message(self, file: &str) -> String {
        match self {
            Self::PrivateKey => "contains a DER private key instead of a certificate".to_owned(),
            Self::Pkcs12 => format!(
                "is PKCS#12, not PEM; extract the certificates with `openssl pkcs12 -nokeys -in {file} -out {file}.pem`"
            ),
            Self::Other => format!(
                "is DER, not PEM; convert it with `openssl x509 -inform DER -in {file} -out {file}.pem`"
            ),
        }
    }

    pub(super) fn private_key_error_message(self, file: &str) -> String {
        match self {
            Self::Pkcs12 => format!(
                "is PKCS#12, not PEM; extract the key with `(umask 077; openssl pkcs12 -nocerts \
                 -nodes -in {file} -out {file}.pem)`"
            ),
            Self::PrivateKey | Self::Other => format!(
                "is DER, not PEM; convert it with `(umask 077; openssl pkey -inform DER -in {file} -out {file}.pem)`"
            ),
        }
    }
}

/// Returns the content bytes of `der` if it is exactly one complete DER element.
pub(super) fn strip_der_header(der: &[u8]) -> Option<&[u8]> {
    let (&first, rest) = der.get(1..)?.split_first()?;
    let (length, content) = if first < 0x80 {
        (usize::from(first), rest)
    } else {
        let (digits, content) = rest.split_at_checked(usize::from(first & 0x7f))?;
        if digits.len() > 4 {
            return None;
        }
        let length = digits.iter().fold(0, |length, digit| (length << 8) | usize::from(*digit));
        (length, content)
    };
    (content.len() == length).then_some(content)
}
