//! Addresses of items in [packs](crate::Pack).

/// The location of an item: a pack number and a byte offset that is a multiple of 8.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PackAddress(u64);

const OFFSET_BITS: u32 = 40;

impl PackAddress {
    /// The address of an absent item.
    pub const NULL: PackAddress = PackAddress(0);
    /// The highest number that a pack can have.
    pub const MAX_PACK: u32 = (1 << (64 - OFFSET_BITS)) - 1;

    /// Returns the address of a byte offset in a pack.
    ///
    /// # Panics
    /// If `pack` is 0 or too large, or if `offset` is too large or not a multiple of 8.
    pub fn new(pack: u32, offset: u64) -> PackAddress {
        assert!((1..=PackAddress::MAX_PACK).contains(&pack), "pack {pack}");
        assert!(
            offset.is_multiple_of(8) && offset / 8 < 1 << OFFSET_BITS,
            "offset {offset} in a pack"
        );
        // The pack number has the upper 24 bits, and the offset in units of 8 bytes the lower 40.
        PackAddress((u64::from(pack) << OFFSET_BITS) | (offset / 8))
    }

    /// Returns true if this is [`PackAddress::NULL`].
    pub fn is_null(self) -> bool {
        self == PackAddress::NULL
    }

    /// Returns the pack number.
    pub fn pack(self) -> u32 {
        (self.0 >> OFFSET_BITS) as u32
    }

    /// Returns the offset in bytes.
    pub fn offset(self) -> u64 {
        (self.0 & ((1 << OFFSET_BITS) - 1)) * 8
    }

    /// Returns the stored encoding.
    pub fn to_bytes(self) -> [u8; 8] {
        self.0.to_le_bytes()
    }

    /// Decodes the first eight bytes.
    ///
    /// # Panics
    /// If there are fewer than eight.
    pub fn from_bytes(bytes: &[u8]) -> PackAddress {
        PackAddress(u64::from_le_bytes(
            bytes[..8].try_into().expect("eight bytes"),
        ))
    }
}

impl std::fmt::Debug for PackAddress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.is_null() {
            f.write_str("nowhere")
        } else {
            write!(f, "{}:{}", self.pack(), self.offset())
        }
    }
}
