//! Reads fixed-width fields. Numbers are little-endian.

/// A cursor over untrusted bytes. Its methods return `None` if the input is too short.
pub(crate) struct Fields<'a>(pub &'a [u8]);

impl<'a> Fields<'a> {
    pub(crate) fn bytes(&mut self, length: usize) -> Option<&'a [u8]> {
        let (bytes, rest) = self.0.split_at_checked(length)?;
        self.0 = rest;
        Some(bytes)
    }

    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.bytes(N)?.try_into().ok()
    }

    pub(crate) fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_le_bytes)
    }

    pub(crate) fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_le_bytes)
    }

    /// Reads a big-endian id.
    pub(crate) fn id(&mut self) -> Option<u128> {
        self.array().map(u128::from_be_bytes)
    }

    /// Reads an item count, and checks that the input has `min_bytes` left for each item.
    pub(crate) fn count(&mut self, min_bytes: usize) -> Option<usize> {
        let count = self.u32()? as usize;
        (count.checked_mul(min_bytes)? <= self.0.len()).then_some(count)
    }
}
