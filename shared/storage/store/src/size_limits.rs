//! The limits on the disk space that history may take. See docs/design/checkpoints.md#size-limits.

use maniac_disk::Space;

/// By default, history may take this many bytes, or twice the size of the database if that is more.
const DEFAULT_MAX_BYTES: u64 = 10_000_000_000;
/// By default, a twentieth of the file system is kept free, but no more than this.
const DEFAULT_MIN_FREE_BYTES: u64 = 2_000_000_000;
/// The bytes of one encoded limit: a flag and a value.
const LIMIT_BYTES: usize = 9;

/// Limits that end the retention early. `None` selects the default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SizeLimits {
    /// The maximum size of the history in bytes.
    pub max_bytes: Option<u64>,
    /// History is pruned while the file system has fewer free bytes than this.
    pub min_free_bytes: Option<u64>,
}

impl SizeLimits {
    /// The length of the encoding.
    pub(crate) const BYTES: usize = 2 * LIMIT_BYTES;

    /// Returns the maximum size of the history, given the bytes of the newest checkpoint.
    pub(crate) fn max_bytes_for(self, database_bytes: u64) -> u64 {
        self.max_bytes
            .unwrap_or(DEFAULT_MAX_BYTES.max(database_bytes.saturating_mul(2)))
    }

    pub(crate) fn min_free_bytes_of(self, space: Space) -> u64 {
        self.min_free_bytes
            .unwrap_or(DEFAULT_MIN_FREE_BYTES.min(space.total / 20))
    }

    /// Returns the size to which a history of `bytes` must shrink to satisfy both limits. It is at
    /// least `bytes` if they are satisfied.
    ///
    /// If even the whole history would not restore the minimum of free space, it gives way only to
    /// the `next_checkpoint_bytes`.
    pub(crate) fn allowance(
        self,
        bytes: u64,
        database_bytes: u64,
        space: Space,
        next_checkpoint_bytes: u64,
    ) -> u64 {
        // Some file systems report no capacity at all. Treat them as unlimited.
        let free = if space.total == 0 {
            u64::MAX
        } else {
            space.free
        };
        let reachable = bytes.saturating_add(free);
        let min_free = self.min_free_bytes_of(space);
        let kept_free = if reachable >= min_free {
            min_free
        } else {
            next_checkpoint_bytes
        };
        self.max_bytes_for(database_bytes)
            .min(reachable.saturating_sub(kept_free))
    }

    /// Encodes each limit as a flag that is 1 if it is set (u8), and its value (u64).
    pub(crate) fn encode(self) -> Vec<u8> {
        let mut out = Vec::with_capacity(SizeLimits::BYTES);
        for limit in [self.max_bytes, self.min_free_bytes] {
            out.push(u8::from(limit.is_some()));
            out.extend_from_slice(&limit.unwrap_or(0).to_le_bytes());
        }
        out
    }

    /// Decodes what `encode` has written. Returns `None` if it is malformed.
    pub(crate) fn decode(bytes: &[u8]) -> Option<SizeLimits> {
        let ([max, min_free], []) = bytes.as_chunks::<LIMIT_BYTES>() else {
            return None;
        };
        // The outer `None` is an invalid flag, and the inner one a limit that is not set.
        let decode = |[is_set, value @ ..]: &[u8; LIMIT_BYTES]| match is_set {
            0 => Some(None),
            1 => Some(Some(u64::from_le_bytes(*value))),
            _ => None,
        };
        Some(SizeLimits {
            max_bytes: decode(max)?,
            min_free_bytes: decode(min_free)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GB: u64 = 1_000_000_000;

    #[test]
    fn the_stricter_limit_applies() {
        let allowance = |database, total, free| {
            SizeLimits::default().allowance(3 * GB, database, Space { total, free }, 0)
        };
        assert_eq!(allowance(GB, 1000 * GB, 500 * GB), 10 * GB);
        assert_eq!(allowance(100 * GB, 1000 * GB, 500 * GB), 200 * GB);
        assert_eq!(allowance(GB, 1000 * GB, GB), 2 * GB);
        assert_eq!(allowance(GB, 20 * GB, GB), 3 * GB);
        assert_eq!(allowance(GB, 0, 0), 10 * GB);
    }

    #[test]
    fn a_history_that_cannot_restore_the_free_space_gives_way_only_to_a_checkpoint() {
        let allowance = |free| {
            let total = 1000 * GB;
            SizeLimits::default().allowance(1000, GB, Space { total, free }, 100)
        };
        assert!(allowance(GB) >= 1000);
        assert_eq!(allowance(100), 1000);
        assert_eq!(allowance(40), 940);
    }

    #[test]
    fn limits_round_trip() {
        for limits in [
            SizeLimits::default(),
            SizeLimits {
                max_bytes: Some(u64::MAX),
                min_free_bytes: Some(0),
            },
        ] {
            assert_eq!(SizeLimits::decode(&limits.encode()), Some(limits));
        }
        assert_eq!(
            [&[2; SizeLimits::BYTES][..], &[0; 9]].map(SizeLimits::decode),
            [None, None]
        );
    }
}
