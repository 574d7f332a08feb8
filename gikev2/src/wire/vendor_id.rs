//! Vendor ID payload (RFC 7296 §3.12).

use super::private;
use super::reader::Reader;
use super::writer::Writer;

/// A vendor ID: opaque bytes that announce private extensions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VendorId(pub Vec<u8>);

impl VendorId {
    /// Returns the getvpn Vendor ID, [`private::VENDOR_ID`].
    pub fn new_getvpn() -> Self {
        Self(private::VENDOR_ID.to_vec())
    }

    /// Returns whether this is the getvpn Vendor ID, which announces the private extensions.
    pub fn is_getvpn(&self) -> bool {
        self.0 == private::VENDOR_ID
    }

    pub(crate) fn parse(reader: &mut Reader<'_>) -> Self {
        Self(reader.take_rest().to_vec())
    }

    pub(crate) fn write(&self, writer: &mut Writer) {
        writer.write_bytes(&self.0);
    }
}
