//! Creates, finds and ends [`TemporaryBranch`]es. See docs/design/temporary-branches.md.

mod ending;
mod view;

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use maniac_base::{BranchId, Version};
use maniac_disk::os::ProcessLocal;
use maniac_log::ReusedIds;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};

use crate::epoch_set::SnapshotHolder;
use crate::erasure_marker::ErasureMarker;
use crate::error::StoreError;
use crate::snapshot::{Draft, Snapshot};
use crate::store::Store;
use crate::version_ref::TEMPORARY_PREFIX;

pub use ending::Ending;
pub use view::TemporaryView;

/// The temporary branches of this process that have an owner, by name.
static BRANCHES: ProcessLocal<Mutex<BTreeMap<String, Arc<TemporaryBranch>>>> =
    ProcessLocal::new(Mutex::default);

/// A private, writable copy of one version, its *base*. It exists only in this process, and
/// nothing of it reaches the store's files.
///
/// Each connection uses it through a [`TemporaryView`]. Lock order: `state`, and then the pages of
/// a view. The store is not called with either held, because it calls
/// [`SnapshotHolder::release_outdated`].
pub struct TemporaryBranch {
    name: String,
    store: Arc<Store>,
    /// The marker as it was before the base was opened.
    erasure: ErasureMarker,
    state: Mutex<Result<Live, Ending>>,
}

/// The state of a temporary branch that has not ended.
struct Live {
    /// The base with all commits.
    head: Draft,
    /// What its commits have deleted since the base. `head` shows only their net effect.
    reused_ids: ReusedIds,
    commits: u64,
    has_writer: bool,
    /// The pages of each view. The end of the branch takes them, so that its files are closed.
    views: Vec<Weak<Mutex<Option<Draft>>>>,
}

/// Keeps a temporary branch alive until it is dropped.
pub struct TemporaryOwner(Arc<TemporaryBranch>);

impl TemporaryBranch {
    /// Creates a temporary branch from a version of an ordinary branch.
    ///
    /// # Errors
    /// As for [`Store::snapshot`].
    pub fn create(
        store: &Arc<Store>,
        parent: BranchId,
        version: Version,
    ) -> Result<TemporaryOwner, StoreError> {
        // In this order, an erasure either changes the marker later, or has replaced the
        // checkpoints from which the base is read.
        let erasure = ErasureMarker::read(store.log())?;
        store.epochs().switch_if_outdated()?;
        let base = store.snapshot(parent, version)?;
        TemporaryBranch::register(Draft::new(&base), ReusedIds::new(), erasure)
    }

    /// Creates another temporary branch with this one's commits. It may outlive this one.
    ///
    /// # Errors
    /// `TemporaryBranchEnded`.
    pub fn fork(&self) -> Result<TemporaryOwner, StoreError> {
        self.check()?;
        let live = self.live()?;
        let head = live.head.fork();
        let reused_ids = live.reused_ids.clone();
        drop(live);
        TemporaryBranch::register(head, reused_ids, self.erasure.clone())
    }

    fn register(
        head: Draft,
        reused_ids: ReusedIds,
        erasure: ErasureMarker,
    ) -> Result<TemporaryOwner, StoreError> {
        let store = head.base().store().clone();
        // A random name cannot mean another branch in another process, or after a restart.
        let random = store.disk().random();
        let random = random.map_err(StoreError::io(store.path(), "name a branch of"))?;
        let live = Live {
            head,
            reused_ids,
            commits: 0,
            has_writer: false,
            views: Vec::new(),
        };
        let branch = Arc::new(TemporaryBranch {
            name: format!("{TEMPORARY_PREFIX}{:016x}", random as u64),
            store: store.clone(),
            erasure,
            state: Mutex::new(Ok(live)),
        });
        store.register_snapshot_holder(Arc::<TemporaryBranch>::downgrade(&branch));
        BRANCHES.lock().insert(branch.name.clone(), branch.clone());
        Ok(TemporaryOwner(branch))
    }

    /// Returns the temporary branch of `store` with this name.
    ///
    /// # Errors
    /// `NoTemporaryBranch` or `TemporaryBranchEnded`.
    pub fn find(store: &Arc<Store>, name: &str) -> Result<Arc<TemporaryBranch>, StoreError> {
        let branch = BRANCHES.lock().get(name).cloned();
        let Some(branch) = branch.filter(|branch| Arc::ptr_eq(&branch.store, store)) else {
            return Err(StoreError::NoTemporaryBranch {
                path: store.path().to_owned(),
                name: name.to_owned(),
            });
        };
        branch.check()?;
        Ok(branch)
    }

    /// Returns the name, which begins with [`TEMPORARY_PREFIX`].
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the store of the base.
    pub fn store(&self) -> &Arc<Store> {
        &self.store
    }

    /// Returns true if the branch is known to have ended.
    pub fn has_ended(&self) -> bool {
        self.state.lock().is_err()
    }

    /// Frees the branch's pages and closes its base, also for open transactions. If it has ended
    /// already, the earlier reason stays.
    pub fn end(&self, ending: Ending) {
        let mut state = self.state.lock();
        let Ok(live) = &*state else { return };
        for pages in live.views.iter().filter_map(Weak::upgrade) {
            *pages.lock() = None;
        }
        *state = Err(ending);
    }

    pub(crate) fn base(&self) -> Result<Snapshot, StoreError> {
        self.check()?;
        Ok(self.live()?.head.base().clone())
    }

    /// Fails if the branch has ended, or must end because of what has happened to its store.
    fn check(&self) -> Result<(), StoreError> {
        self.store.check_process()?;
        if !self.store.is_in_place() {
            self.end(Ending::StoreGone);
        } else if ErasureMarker::read(self.store.log())? != self.erasure {
            self.end(Ending::Erased);
        }
        drop(self.live()?);
        Ok(())
    }

    /// Ends the branch if that may free disk space that the store needs.
    fn yield_space(&self) -> Result<(), StoreError> {
        let head = self.live()?.head.clone();
        // The files of an older checkpoint may have been removed, and then occupy the disk only
        // because the base has them open.
        let holds_space = head.spilled_bytes() > 0 || !head.base().is_in_current_epoch();
        if holds_space && self.store.is_writable() && self.store.space_guard().is_short()? {
            self.end(Ending::LowSpace);
        }
        Ok(())
    }

    fn live(&self) -> Result<MappedMutexGuard<'_, Live>, StoreError> {
        let live = MutexGuard::try_map_or_err(self.state.lock(), |state| {
            state.as_mut().map_err(|ending| ending.clone())
        });
        live.map_err(|(_, ending)| StoreError::TemporaryBranchEnded {
            name: self.name.clone(),
            ending,
        })
    }
}

impl SnapshotHolder for TemporaryBranch {
    /// The base cannot be replaced by a newer snapshot, so it is released only with the branch.
    fn release_outdated(&self) {
        if self.has_ended() {
            return;
        }
        if let Err(error) = self.check().and_then(|()| self.yield_space()) {
            tracing::debug!(%error, "a temporary branch has failed its check");
        }
    }
}

impl TemporaryOwner {
    /// Returns the branch.
    pub fn branch(&self) -> &TemporaryBranch {
        &self.0
    }
}

impl Drop for TemporaryOwner {
    fn drop(&mut self) {
        BRANCHES.lock().remove(&self.0.name);
        self.0.end(Ending::OwnerClosed);
    }
}
