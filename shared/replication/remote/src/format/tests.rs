//! Round trips and malformed input for the root and the index.

use maniac_base::{Version, with_checksum};
use maniac_store::{LogPosition, LogSlice};

use super::*;

fn example() -> (Root, Index) {
    let slice = LogSlice {
        segment: Version(1),
        start: 0,
        end: 5,
        last: Version(7),
        time_ms: 9,
    };
    let stored = StoredSlice {
        slice,
        checksum: 11,
        compressed_bytes: Some(3),
        encoding: Encoding::Plain,
    };
    let pack = StoredPack {
        number: 1,
        length: 96,
        checksum: 5,
        fingerprint: 6,
        encoding: Encoding::Zstd,
    };
    let checkpoint = StoredCheckpoint {
        version: Version(4),
        time_ms: 8,
        segment: Version(1),
        length: 100,
        checksum: 3,
        packs: vec![pack],
    };
    let index = Index {
        key: vec![9; 120],
        archives: vec![Archive {
            checksum: 12,
            checkpoints: 0,
            slices: 0,
        }],
        checkpoints: vec![checkpoint],
        slices: vec![stored],
        garbage: vec![(2, "log/1/2".into())],
    };
    let root = Root {
        store: 1 << 100,
        writer: 2,
        number: 3,
        written_ms: 4,
        end: LogPosition {
            version: Version(7),
            segment: Version(1),
            offset: 5,
        },
        time_ms: 9,
        last: [1; 8],
        index: Some((3, 4)),
        key: vec![9; 120],
        slices: vec![stored],
        inline: Some((slice, vec![1, 2, 3, 4, 5])),
        inline_sent: 18,
    };
    (root, index)
}

#[test]
fn reads_what_it_wrote() {
    let (root, index) = example();
    assert_eq!(Root::decode(&root.encode()).unwrap(), root);
    assert_eq!(
        Index::decode(&index.encode(root.store)).unwrap(),
        (root.store, index)
    );
}

#[test]
fn other_formats_are_refused() {
    let (root, index) = example();
    let mismatch = || DecodeError::Corrupt("it does not match its checksum");
    for (format, has_checksum, expected) in [
        (1, true, DecodeError::OtherFormat(1, 4)),
        (3, true, DecodeError::OtherFormat(3, 4)),
        (0, false, mismatch()),
        (3, false, mismatch()),
        (5, true, DecodeError::OtherFormat(5, 4)),
        (5, false, DecodeError::OtherFormat(5, 4)),
    ] {
        let [root, index] = [root.encode(), index.encode(root.store)].map(|mut bytes| {
            bytes[4] = format;
            if has_checksum {
                with_checksum(bytes[..bytes.len() - 8].to_vec())
            } else {
                bytes
            }
        });
        assert_eq!(Root::decode(&root).unwrap_err(), expected);
        assert_eq!(Index::decode(&index).unwrap_err(), expected);
    }
}

#[test]
fn other_indexes_have_other_names() {
    let (root, index) = example();
    let sums = [
        index.encode(root.store),
        Index::default().encode(root.store),
    ]
    .map(|bytes| own_checksum(&bytes));
    assert_ne!(sums[0], sums[1]);
}

/// A decoder must not trust a length field, even if the checksum is valid.
#[test]
fn decoders_survive_arbitrary_bytes() {
    let (root, index) = example();
    for whole in [root.encode(), index.encode(root.store)] {
        let body = &whole[..whole.len() - 8];
        for at in 0..body.len() {
            assert!(Root::decode(&whole[..at]).is_err());
            for byte in [0, 1, 0x7f, 0xff] {
                let mut changed = body.to_vec();
                changed[at] = byte;
                let changed = with_checksum(changed);
                // Any result will do, as long as neither decoder panics.
                let _ = Root::decode(&changed);
                let _ = Index::decode(&changed);
            }
            let cut = with_checksum(body[..at].to_vec());
            assert!(Root::decode(&cut).is_err());
            assert!(Index::decode(&cut).is_err());
        }
    }
}
