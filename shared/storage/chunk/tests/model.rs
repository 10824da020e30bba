//! Databases in packs against a model: random changes, cuts, copies and compactions, each database
//! compared page for page.
#![allow(
    clippy::disallowed_methods,
    reason = "tests access the real file system and clock"
)]

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use maniac_base::{PageNo, checksum};
use maniac_chunk::{ChunkError, Compression, Dictionary, Method, Packs, Root, Visit, Writer};
use maniac_crypto::{DataKey, DataKeys, NoKey};
use maniac_disk::os::Os;
use proptest::prelude::*;

const STORE: u128 = 7;
const PAGE: usize = 512;
const PLAIN: Compression = Compression {
    method: Method::None,
    level: 1,
};

/// The model of a database: its pages, with `None` for one that was never written.
type Pages = Vec<Option<Vec<u8>>>;

/// Opens the packs with these numbers in a directory.
fn packs(dir: &Path, numbers: impl IntoIterator<Item = u32>) -> Packs {
    Packs::new(Arc::new(Os), dir.to_owned(), STORE, PAGE as u32, numbers)
}

/// Half of the cases are those of an encrypted store.
fn keys(encrypted: bool) -> Option<Arc<dyn DataKeys>> {
    encrypted.then(|| Arc::new(DataKey::new(STORE, 0, [7; 32])) as Arc<dyn DataKeys>)
}

/// A store whose key was changed.
struct TwoKeys([DataKey; 2]);

impl DataKeys for TwoKeys {
    fn store(&self) -> u128 {
        STORE
    }

    fn newest(&self) -> DataKey {
        self.0[1].clone()
    }

    fn find(&self, fits: &dyn Fn(u32) -> bool) -> Result<Option<DataKey>, NoKey> {
        Ok(self.0.iter().find(|key| fits(key.number())).cloned())
    }
}

/// Re-encrypts all packs, and opens them with only the new key.
fn reencrypted(dir: &Path, numbers: &[u32], roots: &[Root]) -> Packs {
    let new = DataKey::new(STORE, 1, [8; 32]);
    let both = TwoKeys([DataKey::new(STORE, 0, [7; 32]), new.clone()]);
    let pack_set = packs(dir, numbers.iter().copied()).with_keys(Some(Arc::new(both)));
    for number in numbers {
        pack_set.reencrypt(*number, roots).unwrap();
    }
    packs(dir, numbers.iter().copied()).with_keys(Some(Arc::new(new)))
}

/// Writes pack `number` with the database that results from changing `root`. Returns that
/// database's root, and the pack's length.
fn write(
    packs: &Packs,
    number: u32,
    root: &Root,
    pages: u32,
    changed: &[(u32, Vec<u8>)],
    compression: Compression,
) -> Result<(Root, u64), ChunkError> {
    let mut writer = Writer::begin(packs, number, compression, None)?;
    let numbers: Vec<PageNo> = changed.iter().map(|(no, _)| PageNo(*no)).collect();
    let root = writer.update::<ChunkError>(root, pages, &numbers, &mut |no| {
        Ok(Cow::Borrowed(
            &changed
                .iter()
                .find(|(at, _)| *at == no.0)
                .expect("a changed page")
                .1[..],
        ))
    })?;
    Ok((root, writer.finish()?))
}

/// Asserts that a database has the pages of its model.
fn assert_holds(packs: &Packs, root: &Root, pages: &Pages) {
    assert_eq!(root.pages as usize, pages.len());
    // Pages that were never written are only sampled.
    for (n, page) in pages
        .iter()
        .enumerate()
        .filter(|(n, page)| page.is_some() || n % 41 == 0)
    {
        let stored = packs.page(root, PageNo(n as u32 + 1)).unwrap();
        assert_eq!(stored.as_deref(), page.as_deref(), "page {}", n + 1);
    }
}

/// Returns the packs that a database references.
fn packs_of(packs: &Packs, root: &Root) -> BTreeSet<u32> {
    let mut numbers = BTreeSet::new();
    root.walk(packs, &mut |visit| {
        numbers.insert(match visit {
            Visit::Node { address, .. }
            | Visit::Chunk { address, .. }
            | Visit::BaseChunk { address, .. } => address.pack(),
            Visit::Page(slot) => slot.address.pack(),
        });
        true
    })
    .unwrap();
    numbers
}

/// Gives the packs that databases need: these are enough, and none can be spared.
fn assert_needs_what_is_live(packs: &Packs, roots: &[Root]) -> Vec<u32> {
    let live: Vec<u32> = packs.live(roots).unwrap().into_keys().collect();
    packs
        .with(live.iter().copied())
        .check_complete(roots)
        .unwrap();
    for spared in &live {
        let others = packs.with(live.iter().copied().filter(|pack| pack != spared));
        assert!(
            others.check_complete(roots).is_err(),
            "pack {spared} of {live:?}"
        );
    }
    live
}

#[derive(Clone, Debug)]
enum Step {
    /// Derives a new database from an existing one.
    Update {
        from: usize,
        pages: u32,
        changed: Vec<(u32, u8, bool)>,
        method: Method,
    },
    /// Copies all databases out of some packs.
    Compact { leave: u32, method: Method },
}

fn methods() -> impl Strategy<Value = Method> {
    prop_oneof![Just(Method::None), Just(Method::Lz4), Just(Method::Zstd)]
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let pages = prop_oneof![3 => 1u32..400, 1 => 16_000u32..18_000];
    let changed = prop::collection::vec((1u32..18_000, 0u8..4, any::<bool>()), 0..12);
    let update =
        (0usize..8, pages, changed, methods()).prop_map(|(from, pages, changed, method)| {
            Step::Update {
                from,
                pages,
                changed,
                method,
            }
        });
    let compact = (1u32..12, methods()).prop_map(|(leave, method)| Step::Compact { leave, method });
    prop::collection::vec(prop_oneof![5 => update, 1 => compact], 1..12)
}

/// Returns a page of one repeated byte, or, with `noise`, of bytes that cannot be
/// compressed.
fn fill(no: u32, fill: u8, noise: bool) -> Vec<u8> {
    let mut page = vec![fill; PAGE];
    if noise {
        let mut state = u64::from(no) << 8 | u64::from(fill) | 1 << 60;
        for byte in &mut page {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            *byte = (state >> 56) as u8;
        }
    }
    page
}

/// Takes the steps on packs and on the model, and compares every database of the two.
fn compare_with_model(steps: Vec<Step>, encrypted: bool) -> Result<(), TestCaseError> {
    let dir = tempfile::tempdir().unwrap();
    let mut pack_set = packs(dir.path(), []).with_keys(keys(encrypted));
    let mut databases: Vec<(Root, Pages)> = vec![(Root::EMPTY, Vec::new())];

    for (n, step) in steps.into_iter().enumerate() {
        let number = n as u32 + 1;
        match step {
            Step::Update {
                from,
                pages,
                changed,
                method,
            } => {
                let (root, mut model) = databases[from % databases.len()].clone();
                model.resize(pages as usize, None);
                let changed: BTreeSet<_> = changed
                    .into_iter()
                    .map(|(no, f, n)| (1 + (no - 1) % pages, f, n))
                    .collect();
                let mut changed: Vec<(u32, Vec<u8>)> = changed
                    .into_iter()
                    .map(|(no, f, noise)| (no, fill(no, f, noise)))
                    .collect();
                changed.dedup_by_key(|(no, _)| *no);
                for (no, page) in &changed {
                    model[*no as usize - 1] = Some(page.clone());
                }
                let compression = Compression::new(method);
                let (new, _) =
                    write(&pack_set, number, &root, pages, &changed, compression).unwrap();
                pack_set = pack_set.with(pack_set.numbers().chain([number]).collect::<Vec<u32>>());
                assert_holds(&pack_set, &new, &model);

                // `differing` finds every changed page, in both directions.
                let (_, old) = &databases[from % databases.len()];
                let differ: BTreeSet<u32> = root
                    .differing(&new, &pack_set)
                    .unwrap()
                    .iter()
                    .map(|no| no.0)
                    .collect();
                let back: BTreeSet<u32> = new
                    .differing(&root, &pack_set)
                    .unwrap()
                    .iter()
                    .map(|no| no.0)
                    .collect();
                prop_assert_eq!(&differ, &back);
                for no in 1..=old.len().max(model.len()) {
                    let page = |model: &Pages| model.get(no - 1).cloned().flatten();
                    prop_assert!(
                        page(old) == page(&model) || differ.contains(&(no as u32)),
                        "page {}",
                        no
                    );
                }
                databases.push((new, model));
            }
            Step::Compact { leave, method } => {
                let mut writer =
                    Writer::begin(&pack_set, number, Compression::new(method), None).unwrap();
                let left = |pack: u32| pack <= leave && pack < number;
                let roots: Vec<Root> = databases
                    .iter()
                    .map(|(root, _)| writer.copy_out_of(root, &left).unwrap())
                    .collect();
                writer.finish().unwrap();
                // Reopen without the obsolete packs: they must not be needed.
                let numbers: Vec<u32> = pack_set
                    .numbers()
                    .filter(|number| !left(*number))
                    .chain([number])
                    .collect();
                pack_set = packs(dir.path(), numbers).with_keys(keys(encrypted));
                for ((old, model), new) in databases.iter_mut().zip(roots) {
                    *old = new;
                    assert_holds(&pack_set, old, model);
                    prop_assert!(packs_of(&pack_set, old).iter().all(|pack| !left(*pack)));
                }
            }
        }
        for (root, model) in &databases {
            prop_assert_eq!(root.pages as usize, model.len());
        }
    }

    let roots: Vec<Root> = databases.iter().rev().map(|(root, _)| *root).collect();
    let live = assert_needs_what_is_live(&pack_set, &roots);
    for (root, model) in &databases {
        assert_holds(&pack_set.with(live.iter().copied()), root, model);
    }
    if encrypted {
        let pack_set = reencrypted(dir.path(), &pack_set.sorted_numbers(), &roots);
        for (root, model) in &databases {
            assert_holds(&pack_set, root, model);
        }
    }
    Ok(())
}

/// Writes a pack, flips one of its bits, and checks every page that can still be read.
fn read_with_flipped_bit(
    at: prop::sample::Index,
    bit: u8,
    method: Method,
    encrypted: bool,
) -> Result<(), TestCaseError> {
    let dir = tempfile::tempdir().unwrap();
    let pack_set = packs(dir.path(), []).with_keys(keys(encrypted));
    let changed: Vec<(u32, Vec<u8>)> = (1..=70).map(|no| (no, fill(no, 3, no % 2 == 0))).collect();
    let compression = Compression::new(method);
    let (root, length) = write(&pack_set, 1, &Root::EMPTY, 80, &changed, compression).unwrap();
    let path = maniac_chunk::pack_path(dir.path(), 1);
    let mut bytes = std::fs::read(&path).unwrap();
    prop_assert_eq!(bytes.len() as u64, length);

    let at = at.index(bytes.len());
    bytes[at] ^= 1 << bit;
    std::fs::write(&path, bytes).unwrap();

    let pack_set = packs(dir.path(), [1]).with_keys(keys(encrypted));
    for no in 1..=80 {
        if let Ok(page) = pack_set.page(&root, PageNo(no)) {
            let right = changed
                .iter()
                .find(|(n, _)| *n == no)
                .map(|(_, page)| &page[..]);
            prop_assert_eq!(page.as_deref(), right);
        }
    }
    let _ = root.walk(&pack_set, &mut |_| true);
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 60, ..ProptestConfig::default() })]

    #[test]
    fn databases_are_what_the_model_says(steps in steps(), encrypted: bool) {
        compare_with_model(steps, encrypted)?;
    }

    /// A changed byte is an error or changes nothing; it never shows another page.
    #[test]
    fn a_changed_byte_is_noticed(at in any::<prop::sample::Index>(), bit in 0u8..8, method in methods(), encrypted: bool) {
        read_with_flipped_bit(at, bit, method, encrypted)?;
    }
}

#[test]
fn the_same_pages_are_stored_once() {
    let dir = tempfile::tempdir().unwrap();
    let pack_set = packs(dir.path(), []);
    let pages: Vec<(u32, Vec<u8>)> = (1..=640).map(|no| (no, fill(no, 1, true))).collect();
    let (one, first) = write(&pack_set, 1, &Root::EMPTY, 640, &pages, PLAIN).unwrap();
    let pack_set = pack_set.with([1]);

    let (other, second) = write(&pack_set, 2, &Root::EMPTY, 640, &pages, PLAIN).unwrap();

    assert!(first > 640 * 512, "{first} and then {second} bytes");
    assert!(second < 4096, "{first} and then {second} bytes");
    let pack_set = pack_set.with([1, 2]);
    assert_eq!(one.differing(&other, &pack_set).unwrap(), []);
}

#[test]
fn one_changed_page_costs_one_page() {
    let dir = tempfile::tempdir().unwrap();
    let pack_set = packs(dir.path(), []);
    let pages: Vec<(u32, Vec<u8>)> = (1..=640).map(|no| (no, fill(no, 1, true))).collect();
    let (root, _) = write(&pack_set, 1, &Root::EMPTY, 640, &pages, PLAIN).unwrap();
    let pack_set = pack_set.with([1]);

    let (_, bytes) = write(
        &pack_set,
        2,
        &root,
        640,
        &[(333, fill(333, 2, true))],
        PLAIN,
    )
    .unwrap();

    // The page, the chunk's slots, one node, and the pack's ends.
    assert!(bytes < 512 + 64 * 24 + 512, "{bytes} bytes");
}

/// A page that has much in common with others, and nothing with itself.
fn alike(no: u32) -> Vec<u8> {
    let mut page = fill(7, 7, true);
    page[..8].copy_from_slice(
        &u64::from(no)
            .wrapping_mul(0x9e37_79b9_7f4a_7c15)
            .to_le_bytes(),
    );
    page
}

#[test]
fn pages_share_a_dictionary() {
    for encrypted in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let pack_set = packs(dir.path(), []).with_keys(keys(encrypted));
        let pages: Vec<(u32, Vec<u8>)> = (1..=640).map(|no| (no, alike(no))).collect();
        let samples: Vec<u8> = pages
            .iter()
            .flat_map(|(_, page)| page.iter().copied())
            .collect();

        let dictionary = Dictionary::train(&samples, PAGE, 640).unwrap();
        Writer::write_dictionary(&pack_set, 1, &dictionary).unwrap();
        let pack_set = pack_set.with([1]);
        assert_eq!(
            pack_set
                .newest_dictionary()
                .unwrap()
                .map(|(pack, dictionary)| (pack, dictionary.pages())),
            Some((1, 640))
        );

        let numbers: Vec<PageNo> = (1..=640).map(PageNo).collect();
        let mut writer =
            Writer::begin(&pack_set, 2, Compression::new(Method::Zstd), Some(1)).unwrap();
        let mut read = |no: PageNo| Ok::<_, ChunkError>(Cow::Owned(alike(no.0)));
        let root = writer
            .update(&Root::EMPTY, 640, &numbers, &mut read)
            .unwrap();
        let bytes = writer.finish().unwrap();

        assert!(bytes < 640 * 100, "{bytes} bytes");
        let pack_set = pack_set.with([1, 2]);
        let model: Pages = pages.into_iter().map(|(_, page)| Some(page)).collect();
        assert_holds(&pack_set, &root, &model);
        assert_eq!(assert_needs_what_is_live(&pack_set, &[root]), [1, 2]);

        // Copied pages still need the dictionary, unless the compression method changes.
        for (number, method, needed) in [(3, Method::Zstd, true), (4, Method::Lz4, false)] {
            let mut writer =
                Writer::begin(&pack_set, number, Compression::new(method), Some(1)).unwrap();
            let copied = writer.copy_out_of(&root, &|pack| pack == 2).unwrap();
            writer.finish().unwrap();
            let copy = packs(dir.path(), [1, number]).with_keys(keys(encrypted));
            assert_holds(&copy, &copied, &model);
            assert_eq!(copy.live(&[copied]).unwrap().contains_key(&1), needed);
        }
        if encrypted {
            assert_holds(&reencrypted(dir.path(), &[1, 2], &[root]), &root, &model);
        }
    }
}

/// Ten branches that have changed pages all over cost their pages, and little more.
#[test]
fn chunks_are_stored_as_differences() {
    let dir = tempfile::tempdir().unwrap();
    let pack_set = packs(dir.path(), []);
    let pages: Vec<(u32, Vec<u8>)> = (1..=6400).map(|no| (no, fill(no, 1, true))).collect();
    let (root, _) = write(&pack_set, 1, &Root::EMPTY, 6400, &pages, PLAIN).unwrap();
    let pack_set = pack_set.with([1]);

    let changed: Vec<(u32, Vec<u8>)> = (1..=6400)
        .step_by(100)
        .map(|no| (no, fill(no, 2, true)))
        .collect();
    let (branch, bytes) = write(&pack_set, 2, &root, 6400, &changed, PLAIN).unwrap();
    assert!(
        bytes < changed.len() as u64 * (PAGE as u64 + 100) + 2048,
        "{bytes} bytes for {} pages",
        changed.len()
    );

    // Deltas whose base is compacted away get a new shared base.
    let pack_set = pack_set.with([1, 2]);
    let mut writer = Writer::begin(&pack_set, 3, PLAIN, None).unwrap();
    let copies = [root, branch].map(|root| writer.copy_out_of(&root, &|_| true).unwrap());
    let all = writer.finish().unwrap();
    assert!(all < 6500 * (PAGE as u64 + 30), "{all} bytes");
    let copy = packs(dir.path(), [3]);

    assert_eq!(
        copies[0].differing(&copies[1], &copy).unwrap().len(),
        changed.len()
    );
    assert_eq!(
        copy.page(&copies[1], PageNo(101)).unwrap().as_deref(),
        Some(&changed[1].1[..])
    );
}

#[test]
fn a_chunk_that_is_also_a_base_needs_all_its_pages() {
    let dir = tempfile::tempdir().unwrap();
    let pack_set = packs(dir.path(), []);
    let (first, _) = write(
        &pack_set,
        1,
        &Root::EMPTY,
        64,
        &[(1, fill(1, 1, true))],
        PLAIN,
    )
    .unwrap();
    let others: Vec<(u32, Vec<u8>)> = (2..=64).map(|no| (no, fill(no, 1, true))).collect();
    let (base, _) = write(&pack_set.with([1]), 2, &first, 64, &others, PLAIN).unwrap();
    let (branch, _) = write(
        &pack_set.with([1, 2]),
        3,
        &base,
        64,
        &[(1, fill(1, 2, true))],
        PLAIN,
    )
    .unwrap();

    let pack_set = pack_set.with([1, 2, 3]);
    let mut packs_of_bases = Vec::new();
    let mut note_base = |visit| {
        if let Visit::BaseChunk { address, .. } = visit {
            packs_of_bases.push(address.pack());
        }
        true
    };
    branch.walk(&pack_set, &mut note_base).unwrap();
    assert_eq!(
        packs_of_bases,
        [2],
        "the branch's chunk builds on the other"
    );

    assert_eq!(assert_needs_what_is_live(&pack_set, &[branch]), [2, 3]);
    assert_eq!(
        assert_needs_what_is_live(&pack_set, &[branch, base]),
        [1, 2, 3]
    );
}

/// A process still reads a version through a removed checkpoint, whose pack was re-encrypted since.
#[test]
fn a_version_is_kept_from_packs_that_were_reencrypted() {
    let dir = tempfile::tempdir().unwrap();
    let old_packs = packs(dir.path(), []).with_keys(keys(true));
    let pages: Vec<(u32, Vec<u8>)> = (1..=200).map(|no| (no, fill(no, 1, true))).collect();
    let (removed, _) = write(&old_packs, 1, &Root::EMPTY, 200, &pages, PLAIN).unwrap();
    let old_packs = old_packs.with([1]);
    let changed = [(7, fill(7, 2, true))];
    let (newest, _) = write(&old_packs, 2, &removed, 200, &changed, PLAIN).unwrap();
    // A read opens the pack, so the set keeps the old file.
    old_packs.page(&removed, PageNo(1)).unwrap();

    let new_packs = reencrypted(dir.path(), &[1, 2], &[newest]);
    assert!(
        newest.differing(&removed, &new_packs).is_err(),
        "the new file of pack 1 lacks the removed tree"
    );

    for both in [new_packs.and(&old_packs), old_packs.and(&new_packs)] {
        assert_eq!(newest.differing(&removed, &both).unwrap(), [PageNo(7)]);
    }
}

/// A database may come back to what it was when the pages of that time are gone.
#[test]
fn chunks_whose_pages_are_gone_are_not_used() {
    let dir = tempfile::tempdir().unwrap();
    let pack_set = packs(dir.path(), []);
    let old = [(1, fill(1, 1, true)), (2, fill(2, 1, true))];
    let (root, _) = write(&pack_set, 1, &Root::EMPTY, 2, &old, PLAIN).unwrap();
    let pack_set = pack_set.with([1]);
    let (third, _) = write(&pack_set, 2, &root, 3, &[(3, fill(3, 1, true))], PLAIN).unwrap();
    let pack_set = pack_set.with([1, 2]);
    let (new, _) = write(
        &pack_set,
        3,
        &third,
        3,
        &[(1, fill(1, 2, true)), (2, fill(2, 2, true))],
        PLAIN,
    )
    .unwrap();

    // The chunk of `third` is still there, and pages that it lists are not.
    let all = pack_set.with([1, 2, 3]);
    let mut writer = Writer::begin(&all, 4, PLAIN, None).unwrap();
    let new = writer.copy_out_of(&new, &|pack| pack == 1).unwrap();
    writer.finish().unwrap();
    let pack_set = packs(dir.path(), [2, 3, 4]);

    let (back, _) = write(&pack_set, 5, &new, 3, &old, PLAIN).unwrap();
    let pack_set = packs(dir.path(), [2, 3, 4, 5]);

    assert_eq!(
        pack_set.page(&back, PageNo(2)).unwrap().as_deref(),
        Some(&old[1].1[..])
    );
}

/// A page that has the same checksum as another one.
fn forged(page: &[u8], of: &[u8]) -> Vec<u8> {
    let mut forged = page.to_vec();
    forged[PAGE - 8..].fill(0);
    let zero = checksum(&forged);
    // What each of the last 64 bits does to the checksum, which is linear in them.
    let mut rows: Vec<(u64, u64)> = (0..64)
        .map(|bit| {
            let mut with = forged.clone();
            with[PAGE - 8 + bit / 8] |= 1 << (bit % 8);
            (checksum(&with) ^ zero, 1 << bit)
        })
        .collect();

    // Gaussian elimination finds the bits that give the other page's checksum.
    let mut remaining = checksum(of) ^ zero;
    let mut bits = 0;
    for column in 0..64 {
        let pivot = rows
            .iter()
            .position(|(sum, _)| sum >> column & 1 == 1)
            .expect("the bits are independent");
        let (sum, bit) = rows.swap_remove(pivot);
        for row in rows.iter_mut().filter(|(row, _)| row >> column & 1 == 1) {
            *row = (row.0 ^ sum, row.1 ^ bit);
        }
        if remaining >> column & 1 == 1 {
            remaining ^= sum;
            bits ^= bit;
        }
    }
    forged[PAGE - 8..].copy_from_slice(&u64::to_le_bytes(bits));
    forged
}

#[test]
fn chunks_of_one_name_and_other_pages_both_live() {
    let dir = tempfile::tempdir().unwrap();
    let pack_set = packs(dir.path(), []);
    let page = fill(1, 1, true);
    let other = forged(&fill(1, 2, true), &page);
    assert_eq!(checksum(&page), checksum(&other));
    assert_ne!(page, other);

    let (one, _) = write(&pack_set, 1, &Root::EMPTY, 1, &[(1, page.clone())], PLAIN).unwrap();
    let pack_set = pack_set.with([1]);
    let (two, _) = write(&pack_set, 2, &Root::EMPTY, 1, &[(1, other.clone())], PLAIN).unwrap();
    let pack_set = pack_set.with([1, 2]);

    // The same holds if one page replaces the other.
    let (three, bytes) = write(&pack_set, 3, &one, 1, &[(1, other.clone())], PLAIN).unwrap();
    assert!(
        bytes < 512,
        "{bytes} bytes, though the other one is there and has the same name"
    );

    let pack_set = pack_set.with([1, 2, 3]);
    for (root, page) in [(one, &page), (two, &other), (three, &other)] {
        assert_eq!(
            pack_set.page(&root, PageNo(1)).unwrap().as_deref(),
            Some(&page[..])
        );
    }
    assert_eq!(one.differing(&two, &pack_set).unwrap(), [PageNo(1)]);
}

#[test]
fn a_pack_of_another_store_or_number_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let pack_set = packs(dir.path(), []);
    let (root, _) = write(
        &pack_set,
        1,
        &Root::EMPTY,
        1,
        &[(1, fill(1, 1, true))],
        PLAIN,
    )
    .unwrap();

    let foreign = Packs::new(
        Arc::new(Os),
        dir.path().to_owned(),
        STORE + 1,
        PAGE as u32,
        [1],
    );
    let error = foreign.page(&root, PageNo(1)).unwrap_err().to_string();
    assert!(error.contains("another store"), "{error}");

    std::fs::rename(
        maniac_chunk::pack_path(dir.path(), 1),
        maniac_chunk::pack_path(dir.path(), 2),
    )
    .unwrap();
    let moved = packs(dir.path(), [2]);
    let error = moved.pack(2).err().expect("it is refused").to_string();
    assert!(error.contains("or was renamed"), "{error}");
}
