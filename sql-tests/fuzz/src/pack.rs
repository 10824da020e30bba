//! A pack that is not what it should be.

use std::borrow::Cow;
use std::fs;
use std::path::Path;
use std::sync::{Arc, LazyLock};

use maniac_base::{PageNo, checksum};
use maniac_chunk::{ChunkError, Compression, Dictionary, Method, Packs, Root, Writer, pack_path};
use maniac_disk::os::Os;

use crate::edit::Input;

const PAGE: usize = 512;
const PAGES: u32 = 300;
/// Bytes of a pack's header, of a chunk and of a pack's footer.
const HEADER: usize = 64;
const CHUNK: usize = 1560;
const FOOTER: usize = 32;

/// Packs 1 to 3 and the root of a database: a dictionary, all pages, and some that were changed
/// since.
type Valid = ([Vec<u8>; 3], Root);
static VALID: LazyLock<[Valid; 2]> = LazyLock::new(|| [Method::Lz4, Method::Zstd].map(valid));

/// Writes the packs of a database with one method of compression.
fn valid(method: Method) -> Valid {
    let directory = tempfile::tempdir().expect("a scratch directory");
    let samples: Vec<u8> = (1..=PAGES)
        .flat_map(|no| page(PageNo(no)).into_owned())
        .collect();
    let dictionary = Dictionary::train(&samples, PAGE, PAGES).expect("pages that are alike");
    Writer::write_dictionary(&open(directory.path(), []), 1, &dictionary)
        .expect("disk space for a pack");

    let mut root = Root::EMPTY;
    for (number, every, other) in [(2, 1, 0), (3, 40, 1)] {
        let packs = open(directory.path(), 1..number);
        let mut writer = Writer::begin(&packs, number, Compression::new(method), Some(1))
            .expect("disk space for a pack");
        let numbers: Vec<PageNo> = (1..=PAGES)
            .filter(|no| no % 3 != 0)
            .step_by(every)
            .map(PageNo)
            .collect();
        let mut read = |no: PageNo| Ok::<_, ChunkError>(page(PageNo(no.0 + other)));
        root = writer
            .update(&root, PAGES, &numbers, &mut read)
            .expect("a database");
        writer.finish().expect("disk space for a pack");
    }
    (
        [1, 2, 3].map(|number| fs::read(pack_path(directory.path(), number)).expect("the pack")),
        root,
    )
}

/// Half of the pages can be compressed.
fn page(no: PageNo) -> Cow<'static, [u8]> {
    let byte = |n: usize| {
        if no.0.is_multiple_of(2) {
            ((n * n * no.0 as usize) >> 3) as u8
        } else {
            no.0 as u8
        }
    };
    (0..PAGE).map(byte).collect::<Vec<u8>>().into()
}

fn open(directory: &Path, numbers: impl IntoIterator<Item = u32>) -> Packs {
    Packs::new(Arc::new(Os), directory.to_owned(), 7, PAGE as u32, numbers)
}

/// Opens an edited pack and reads all of it.
pub fn pack(data: &[u8]) {
    let Some((how, rest)) = data.split_first() else {
        return;
    };
    let (mut all, root) = VALID[usize::from(how >> 5 & 1)].clone();
    let bytes = &mut all[usize::from(how >> 6) % 3];
    match how % 16 {
        0 => *bytes = rest.to_vec(),
        _ => drop(Input(rest).apply(bytes)),
    }
    if how & 0x10 != 0 {
        repair_checksums(bytes);
    }

    let directory = tempfile::tempdir().expect("a scratch directory");
    for (number, bytes) in (1..).zip(&all) {
        fs::write(pack_path(directory.path(), number), bytes).expect("disk space for a pack");
    }

    let packs = open(directory.path(), 1..4);
    for no in 1..=PAGES {
        if let Ok(Some(page)) = packs.page(&root, PageNo(no)) {
            assert_eq!(page.len(), PAGE, "a page has the store's size");
        }
    }
    let _ = root.walk(&packs, &mut |_| true);
    let _ = root.differing(
        &Root {
            levels: 1 + how % 4,
            ..root
        },
        &packs,
    );
    let mut writer =
        Writer::begin(&packs, 4, Compression::default(), None).expect("disk space for a pack");
    let _ = writer.copy_out_of(&root, &|pack| pack == 2);
}

/// Makes checksums right where something can be found by its magic.
fn repair_checksums(bytes: &mut [u8]) {
    if bytes.len() < HEADER + FOOTER {
        return;
    }
    fix_checksum(&mut bytes[..HEADER]);
    let items = bytes.len() - FOOTER;
    for at in (HEADER..items).step_by(8) {
        let length = match &bytes[at..at + 4] {
            b"NODE" => 16 + 8 * usize::from(u16::from_le_bytes([bytes[at + 6], bytes[at + 7]])),
            b"CHNK" => CHUNK,
            b"CHDF" => 40 + 24 * usize::from(bytes[at + 4]),
            b"DICT" => 24 + usize::from(u16::from_le_bytes([bytes[at + 4], bytes[at + 5]])),
            _ => continue,
        };
        if at + length <= items {
            fix_checksum(&mut bytes[at..at + length]);
        }
    }

    let (items, footer) = bytes.split_at_mut(items);
    let names = u64::from_le_bytes(footer[8..16].try_into().expect("eight bytes")) as usize;
    if let Some(start) = names
        .checked_mul(16)
        .and_then(|length| items.len().checked_sub(length))
    {
        footer[16..24].copy_from_slice(&checksum(&items[start..]).to_le_bytes());
    }
    fix_checksum(footer);
}

/// Puts the checksum of what is before them into the last eight bytes.
fn fix_checksum(item: &mut [u8]) {
    let end = item.len() - 8;
    let sum = checksum(&item[..end]).to_le_bytes();
    item[end..].copy_from_slice(&sum);
}
