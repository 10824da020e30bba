//! Reads the fixed-width fields of stored formats.

/// Access to fields by their byte offset. All methods panic if the field is out of bounds.
pub trait LittleEndian {
    /// Returns the `N` bytes at an offset.
    fn array_at<const N: usize>(&self, at: usize) -> [u8; N];

    /// Returns the integer in the four bytes at an offset.
    #[inline]
    fn u32_at(&self, at: usize) -> u32 {
        u32::from_le_bytes(self.array_at(at))
    }

    /// Returns the integer in the eight bytes at an offset.
    #[inline]
    fn u64_at(&self, at: usize) -> u64 {
        u64::from_le_bytes(self.array_at(at))
    }
}

impl LittleEndian for [u8] {
    #[inline]
    fn array_at<const N: usize>(&self, at: usize) -> [u8; N] {
        self[at..at + N].try_into().expect("the range has N bytes")
    }
}
