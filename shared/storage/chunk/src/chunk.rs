//! Encodes and decodes each [`Chunk`] and its slots. See docs/format.md.

use maniac_base::{LittleEndian, checksum, strip_checksum, with_checksum};

use crate::CHUNK;
use crate::address::PackAddress;
use crate::codec::Form;

const MAGIC: [u8; 4] = *b"CHNK";
const HEADER: usize = 16;
const SLOT: usize = 24;
/// The size of a full chunk in bytes, excluding its pages.
pub(crate) const BYTES: usize = HEADER + SLOT * CHUNK as usize + 8;

/// Offsets in the header of every chunk.
mod at {
    /// The number of listed slots.
    pub(super) const COUNT: usize = 4;
    pub(super) const NAME: usize = 8;
}

/// The layout of a slot, which starts with the page's address.
mod in_slot {
    pub(super) const CHECKSUM: usize = 8;
    /// The offset of four bytes with the form (high byte) and the stored length.
    pub(super) const STORED: usize = 16;
    pub(super) const DICTIONARY: usize = 20;
    pub(super) const FORM_SHIFT: u32 = 24;
    pub(super) const LENGTH_MASK: u32 = 0x00ff_ffff;
}

/// The layout of a delta chunk.
mod partial {
    pub(crate) const MAGIC: [u8; 4] = *b"CHDF";
    /// The offset of the base's address.
    pub(crate) const BASE: usize = 16;
    /// The offset of the bitmap of listed pages.
    pub(crate) const LISTED: usize = 24;
    pub(crate) const HEADER: usize = 32;
    /// A delta with more pages than this would save too little.
    pub(crate) const MAX_LISTED: u32 = 24;
}

/// A chunk's record of one page: where it is stored in a pack, and how.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Slot {
    /// The location of the page, in the chunk's own pack or an older one.
    pub address: PackAddress,
    /// The checksum of the uncompressed, unencrypted page.
    pub checksum: u64,
    /// The length in bytes after compression, excluding any authentication tag.
    pub bytes: u32,
    /// The compression of the page.
    pub form: Form,
    /// The number of the pack that holds the page's dictionary, or 0 for none.
    pub dictionary: u32,
}

/// The slots of a chunk. A page that was never written, or is past the end, has `None`.
pub(crate) type Slots = [Option<Slot>; CHUNK as usize];

/// Returns a chunk's name: a hash of its page checksums. Different chunks can have the same name.
pub(crate) fn name(sums: impl Iterator<Item = Option<u64>>) -> u64 {
    let mut bytes = Vec::with_capacity(8 * CHUNK as usize);
    for sum in sums {
        bytes.extend_from_slice(&sum.unwrap_or(0).to_le_bytes());
    }
    checksum(&bytes)
}

fn name_of(slots: &Slots) -> u64 {
    name(slots.iter().map(|slot| slot.map(|slot| slot.checksum)))
}

/// Encodes a full chunk.
pub(crate) fn encode(slots: &Slots) -> Vec<u8> {
    let mut out = Vec::with_capacity(BYTES);
    out.extend_from_slice(&MAGIC);
    out.extend_from_slice(&CHUNK.to_le_bytes());
    out.extend_from_slice(&name_of(slots).to_le_bytes());
    for slot in slots.iter() {
        encode_slot(slot, &mut out);
    }
    with_checksum(out)
}

/// Encodes a delta against the full chunk at `base`. Returns `None` if too many slots differ.
pub(crate) fn encode_difference(
    slots: &Slots,
    base: PackAddress,
    of_base: &Slots,
) -> Option<Vec<u8>> {
    let mut listed = 0_u64;
    for (n, (slot, base_slot)) in slots.iter().zip(of_base).enumerate() {
        if slot != base_slot {
            listed |= 1 << n;
        }
    }
    if listed.count_ones() > partial::MAX_LISTED {
        return None;
    }
    let mut out = Vec::new();
    out.extend_from_slice(&partial::MAGIC);
    out.extend_from_slice(&listed.count_ones().to_le_bytes());
    out.extend_from_slice(&name_of(slots).to_le_bytes());
    out.extend_from_slice(&base.to_bytes());
    out.extend_from_slice(&listed.to_le_bytes());
    for n in (0..CHUNK).filter(|n| (listed >> n) & 1 == 1) {
        encode_slot(&slots[n as usize], &mut out);
    }
    Some(with_checksum(out))
}

fn encode_slot(slot: &Option<Slot>, out: &mut Vec<u8>) {
    let Some(slot) = slot else {
        out.extend_from_slice(&[0; SLOT]);
        return;
    };
    out.extend_from_slice(&slot.address.to_bytes());
    out.extend_from_slice(&slot.checksum.to_le_bytes());
    let stored = slot.bytes | ((slot.form as u32) << in_slot::FORM_SHIFT);
    out.extend_from_slice(&stored.to_le_bytes());
    out.extend_from_slice(&slot.dictionary.to_le_bytes());
}

/// Returns the length of a chunk in bytes, given its first eight bytes.
pub(crate) fn length(header: &[u8]) -> Result<usize, &'static str> {
    let listed = header.u32_at(at::COUNT);
    match header[..4].try_into().expect("four bytes") {
        MAGIC if listed == CHUNK => Ok(BYTES),
        partial::MAGIC if listed <= partial::MAX_LISTED => {
            Ok(partial::HEADER + SLOT * listed as usize + 8)
        }
        _ => Err("there is no chunk here"),
    }
}

/// The result of looking up a page in one chunk.
pub(crate) enum SlotLookup {
    /// The chunk lists the slot. `None` means that the page is absent.
    Listed(Option<Slot>),
    /// The slot is in the base chunk at this address.
    InBase(PackAddress),
}

/// An encoded chunk: a leaf of a tree, with a [`Slot`] for each of 64 consecutive pages. Its
/// contents are untrusted until `check` succeeds.
///
/// A *full* chunk lists all of its pages. A *delta* chunk lists only those that differ from its
/// *base*, which is always a full chunk.
#[derive(Clone, Copy)]
pub(crate) struct Chunk<'a>(&'a [u8]);

impl<'a> Chunk<'a> {
    /// Wraps exactly as many bytes as `length` returned.
    pub(crate) fn new(bytes: &'a [u8]) -> Chunk<'a> {
        Chunk(bytes)
    }

    /// Verifies the checksum, the header of a delta, and every listed slot.
    pub(crate) fn check(&self, page_size: usize) -> Result<(), &'static str> {
        strip_checksum(self.0).ok_or("a chunk does not match its checksum")?;
        // Pack numbers start at 1, and the bitmap must have one bit for each listed slot.
        if self.base().is_some_and(|base| {
            base.pack() == 0 || self.0.u64_at(partial::LISTED).count_ones() != self.count()
        }) {
            return Err("a chunk's page list does not match its header");
        }
        for n in 0..CHUNK {
            self.find(n, page_size)?;
        }
        Ok(())
    }

    fn count(&self) -> u32 {
        self.0.u32_at(at::COUNT)
    }

    pub(crate) fn name(&self) -> u64 {
        self.0.u64_at(at::NAME)
    }

    /// Returns the address of the base if this is a delta chunk.
    pub(crate) fn base(&self) -> Option<PackAddress> {
        (self.0[..4] == partial::MAGIC).then(|| PackAddress::from_bytes(&self.0[partial::BASE..]))
    }

    /// Looks up slot `n`.
    pub(crate) fn find(&self, n: u32, page_size: usize) -> Result<SlotLookup, &'static str> {
        let Some(base) = self.base() else {
            return self.listed(HEADER, n, page_size).map(SlotLookup::Listed);
        };
        let listed = self.0.u64_at(partial::LISTED);
        if (listed >> n) & 1 == 0 {
            return Ok(SlotLookup::InBase(base));
        }
        // A delta stores only its listed slots, so count those before this one.
        let index = (listed & ((1 << n) - 1)).count_ones();
        self.listed(partial::HEADER, index, page_size)
            .map(SlotLookup::Listed)
    }

    /// Decodes slot `n` of the list that begins at the offset `start`.
    fn listed(&self, start: usize, n: u32, page_size: usize) -> Result<Option<Slot>, &'static str> {
        let at = start + SLOT * n as usize;
        let bytes = self
            .0
            .get(at..at + SLOT)
            .ok_or("a chunk's page list does not match its header")?;
        let address = PackAddress::from_bytes(bytes);
        if address.is_null() {
            return Ok(None);
        }
        let stored = bytes.u32_at(in_slot::STORED);
        let form = Form::from_byte((stored >> in_slot::FORM_SHIFT) as u8)
            .ok_or("a page has a form that this build does not know")?;
        let slot = Slot {
            address,
            checksum: bytes.u64_at(in_slot::CHECKSUM),
            bytes: stored & in_slot::LENGTH_MASK,
            form,
            dictionary: bytes.u32_at(in_slot::DICTIONARY),
        };
        if address.pack() == 0 || !form.fits(slot.bytes as usize, page_size) {
            return Err("a page has an invalid stored length");
        }
        Ok(Some(slot))
    }
}
