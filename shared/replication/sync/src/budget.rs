//! Decides without a request whether a new clone still costs at most twice the download of the
//! data.
//!
//! A new clone downloads the origin's snapshot and all later commits. When the [`Budget`] is spent,
//! a push measures both sizes, and may write a new snapshot.

use std::cell::Cell;
use std::sync::Arc;

use maniac_disk::{read_whole, replace_whole};
use maniac_store::Store;

use crate::format::{Header, Position};

const NAME: &str = "SYNC_BUDGET";
const MAX_FILE_BYTES: u64 = 64;

/// The budget after one commit. The file stores it as a JSON array of the two numbers.
#[derive(Clone, Copy, PartialEq)]
struct Balance {
    commit_id: u64,
    bytes: u64,
}

/// The number of compressed bytes by which a new clone's download may still grow before it is twice
/// the size of the data, estimated from below. It is saved when dropped. Losing it only makes the
/// next push measure both sizes.
pub(crate) struct Budget {
    store: Arc<Store>,
    saved: Balance,
    current: Cell<Balance>,
}

impl Budget {
    pub(crate) fn load(store: &Arc<Store>) -> Budget {
        let file = read_whole(&**store.disk(), &store.path().join(NAME), MAX_FILE_BYTES)
            .unwrap_or_default();
        let [commit_id, bytes]: [u64; 2] = serde_json::from_slice(&file).unwrap_or_default();
        let saved = Balance { commit_id, bytes };
        Budget {
            store: store.clone(),
            saved,
            current: Cell::new(saved),
        }
    }

    pub(crate) fn is_spent(&self, position: Position) -> bool {
        self.after(position.id) == 0
    }

    /// Returns the budget after a commit, or 0 if it is unknown.
    fn after(&self, commit_id: u64) -> u64 {
        let balance = self.current.get();
        if balance.commit_id == commit_id {
            balance.bytes
        } else {
            0
        }
    }

    pub(crate) fn set(&self, position: Position, bytes: u64) {
        self.current.set(Balance {
            commit_id: position.id,
            bytes,
        });
    }

    /// Accounts for a commit or snapshot of `bytes`, which follows a state of `old_page_count`
    /// pages.
    pub(crate) fn spend(&self, header: &Header, old_page_count: u32, bytes: u64) {
        let truncated = u64::from(old_page_count.saturating_sub(header.page_count))
            * u64::from(header.page_size);
        // A commit adds its size to a clone's cost, and may erase as much data.
        let rest = self
            .after(header.parent_id)
            .saturating_sub(bytes + 2 * (bytes + truncated));
        // A first commit or a snapshot has no parent. It is both the data and the whole cost, which
        // leaves a budget of its own size.
        self.set(
            header.position,
            if header.parent_id == 0 { bytes } else { rest },
        );
    }
}

impl Drop for Budget {
    fn drop(&mut self) {
        let balance = self.current.get();
        if balance == self.saved {
            return;
        }
        let text = format!("[{}, {}]", balance.commit_id, balance.bytes);
        let path = self.store.path().join(NAME);
        let written = replace_whole(&**self.store.disk(), &path, |file| {
            file.write_all_at(text.as_bytes(), 0)
        });
        if let Err(error) = written {
            tracing::warn!(path = %path.display(), %error, "cannot save the estimate of a clone's cost");
        }
    }
}
