//! Tests that a partial pack returns the bucket's bytes despite local loss or corruption.

use std::cell::Cell;
use std::fs;
use std::io;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use maniac_base::checksum;
use maniac_disk::File;
use maniac_disk::os::Os;

use super::fill::complete;
use super::pack::{BLOCK, PartialPack, data_path, table_path};
use super::reader::{Backing, IS_INTERRUPTED, PartialFile, Reader};
use crate::client::bucket::Bucket;
use crate::format::{Encoding, StoredPack};

const LENGTH: u64 = 40 * BLOCK + 777;

/// Returns bytes that differ from block to block.
fn content() -> Vec<u8> {
    (0..LENGTH / 8 + 1)
        .flat_map(|n| n.wrapping_mul(0x9E37_79B9_7F4A_7C15).to_le_bytes())
        .take(LENGTH as usize)
        .collect()
}

/// Creates an empty partial pack and opens a bucket, without uploading the pack's object.
fn begin(dir: &Path, bucket: &str, options: &str) -> (PathBuf, Arc<Bucket>, StoredPack) {
    let pack = StoredPack {
        number: 7,
        length: LENGTH,
        checksum: checksum(&content()),
        fingerprint: 0,
        encoding: Encoding::Plain,
    };
    let path = dir.join("00000007.pack");
    PartialPack::create(&Os, &path, pack).unwrap();
    (path, Arc::new(Bucket::open(bucket, options).unwrap()), pack)
}

fn read(path: &Path, bucket: &Arc<Bucket>, at: u64, length: usize) -> io::Result<Vec<u8>> {
    read_within(path, bucket, None, at, length)
}

fn read_within(
    path: &Path,
    bucket: &Arc<Bucket>,
    max_bytes: Option<u64>,
    at: u64,
    length: usize,
) -> io::Result<Vec<u8>> {
    // A new reader has no verified blocks, like one in another process.
    let file = PartialFile(Arc::new(Reader::open(
        path,
        Backing::new(bucket.clone(), max_bytes),
    )?));
    let mut copied = vec![0; length];
    file.read_exact_at(&mut copied, at)?;
    let map = file.map(LENGTH as usize)?;
    assert_eq!(map.read(at as usize, length)?, copied);
    Ok(copied)
}

#[test]
fn refetches_corrupt_blocks() {
    let dir = tempfile::tempdir().unwrap();
    let content = content();
    let (path, bucket, pack) = begin(dir.path(), "memory:///damaged", "");
    bucket.put(&pack.name(), content.clone(), &|| true).unwrap();
    let write = |path: &Path, at: u64, bytes: &[u8]| {
        fs::File::options()
            .write(true)
            .open(path)
            .unwrap()
            .write_all_at(bytes, at)
            .unwrap();
    };

    let mut seed = 1_u64;
    for _ in 0..200 {
        seed = seed
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        let at = (seed >> 33) % LENGTH;
        let length = (seed >> 20) as usize % 9000;
        let length = length.min((LENGTH - at) as usize);
        assert_eq!(
            read(&path, &bucket, at, length).unwrap(),
            content[at as usize..][..length]
        );
        match seed >> 62 {
            // Simulate a power cut that loses a block's bytes or its checksum.
            0 => write(
                &data_path(&path),
                at / BLOCK * BLOCK,
                &[0; 5000][..length.min(5000)],
            ),
            1 => write(
                &table_path(&path),
                32 + at / BLOCK * 8,
                &[(seed >> 40) as u8; 8],
            ),
            _ => (),
        }
    }

    // Completing the pack repairs all remaining damage, and removes the partial files.
    let whole = Arc::new(PartialPack::open(&Os, &path).unwrap());
    complete(&bucket, "the test", Vec::new(), &[whole], &|_, _| true).unwrap();
    assert_eq!(fs::read(&path).unwrap(), content);
    assert!(!data_path(&path).exists());
    assert!(!table_path(&path).exists());
}

#[test]
fn stays_within_the_cache_limit() {
    let dir = tempfile::tempdir().unwrap();
    let content = content();
    let (path, bucket, pack) = begin(dir.path(), "memory:///room", "");
    bucket.put(&pack.name(), content.clone(), &|| true).unwrap();

    let max_bytes = 16 * BLOCK;
    for n in 0..400 {
        let at = n * 7919 % 40 * BLOCK;
        assert_eq!(
            read_within(&path, &bucket, Some(max_bytes), at, 5000).unwrap(),
            content[at as usize..][..5000]
        );
        let allocated = fs::File::open(data_path(&path))
            .unwrap()
            .allocated_bytes()
            .unwrap();
        // The last download may exceed the space that eviction has freed.
        assert!(allocated <= max_bytes + 12 * BLOCK, "{allocated} bytes");
    }
}

#[test]
fn reports_a_missing_object() {
    let dir = tempfile::tempdir().unwrap();
    let (path, bucket, pack) = begin(dir.path(), "memory:///missing", "");

    let error = read(&path, &bucket, 5, 10).unwrap_err().to_string();

    let expected = format!(
        "memory:///missing: fetching {} failed: the object does not exist",
        pack.name()
    );
    assert_eq!(error, expected);
}

thread_local! {
    static STOP: Cell<bool> = const { Cell::new(false) };
}

#[test]
fn a_reader_is_interrupted() {
    let dir = tempfile::tempdir().unwrap();
    // This server accepts connections and never answers.
    let server = TcpListener::bind(("127.0.0.1", 0)).unwrap();
    let options = format!(
        r#"{{"endpoint": "http://{}", "region": "r", "access_key_id": "a", "secret_access_key": "s"}}"#,
        server.local_addr().unwrap()
    );
    let (path, bucket, _) = begin(dir.path(), "s3://bucket/silent", &options);
    IS_INTERRUPTED.get_or_init(|| || STOP.get());
    STOP.set(true);

    let error = read(&path, &bucket, 5, 10).unwrap_err().to_string();
    assert_eq!(error, "reading pages from object storage was interrupted");
}
