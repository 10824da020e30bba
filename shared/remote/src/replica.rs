//! A store that is read from its bucket, and follows what is written there.
//!
//! ```text
//!   root, once a second ──> log behind ours, its newest checkpoint ──> a store in this machine's cache ──> readers
//! ```
//!
//! Of several processes one follows. All of them read the same store, which nobody else may change. When the bucket has
//! another writer or key, its files are others: the store is removed, and its readers open the bucket again.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock, Weak};
use std::time::Duration;

use maniac_base::{Kind, Version, checksum};
use maniac_disk::os::Os;
use maniac_disk::{Disk, Locks};
use maniac_store::{GivenKey, KeyChoice, LogPiece, LogPlace, OpenOptions, Store, StoreError, Task, TaskLock};
use parking_lot::Mutex;

use crate::bring::{Piece, Whole, begin_missing, bring, manifest_path};
use crate::bucket::{Bucket, GoOn};
use crate::error::{RemoteError, io};
use crate::fetch::{Part, fetch};
use crate::known::Known;
use crate::partial::{PartialPack, disk_to_follow};
use crate::place::WhenToFetch;
use crate::restore::{GENERATION, make};
use crate::root::{StoredCheckpoint, StoredPack};

/// How often somebody looks whether there is more.
const LOOK: Duration = Duration::from_secs(1);
/// How often a thread looks whether the store is still read.
const PAUSE: Duration = Duration::from_millis(50);
/// Checkpoints that stay: whoever opens the store meanwhile may have begun with the one before.
const CHECKPOINTS: usize = 2;
/// Bytes of a request.
const RANGE: u64 = 8 << 20;

/// Whether a name is that of a bucket, and not a path.
pub fn is_url(name: &str) -> bool {
    ["s3://", "gs://", "az://", "file://", "memory://"].iter().any(|scheme| name.starts_with(scheme))
}

/// The buckets that this process follows, by their URLs.
static FOLLOWED: LazyLock<Mutex<BTreeMap<String, Weak<Store>>>> = LazyLock::new(Mutex::default);

/// The store that a URL has, as it is now and will be. It can only be read.
pub fn replica(url: &str, key: &KeyChoice) -> Result<Arc<Store>, RemoteError> {
    let url = url.trim_end_matches('/');
    FOLLOWED.lock().retain(|_, store| store.strong_count() > 0);
    let followed = || {
        let known = FOLLOWED.lock().get(url).and_then(Weak::upgrade);
        known.filter(|store| store.is_in_place() && store.check_process().is_ok())
    };
    let open = || Bucket::open(url, r#"{"fetch": "on_demand"}"#);
    let (path, bucket) = match followed() {
        Some(store) => (store.path().to_owned(), None),
        None => open().and_then(|bucket| Ok((place_of(&bucket)?, Some(bucket))))?,
    };
    let alone = lock(&path)?;
    if let Some(_open) = followed() {
        // That one, if the key is right.
        return Ok(Store::open_with(&path, OpenOptions::default(), key)?);
    }
    let bucket = Arc::new(bucket.map_or_else(open, Ok)?);
    let given = key.find().map_err(|reason| StoreError::BadKey { path: url.into(), reason })?;
    let mut follower = Follower { bucket, path: path.clone(), key: given, lock: None, store: None, known: None };
    // Where the bucket can't be reached, readers have what is here.
    let away = |error: RemoteError| if error.kind() == Kind::Unavailable { Ok(true) } else { Err(error) };
    if !Store::is_at(&path) || !follower.look(&|| true).or_else(away)? {
        // Nobody has been here, or the store was encrypted anew, or another one has taken its place.
        (follower.lock, follower.store) = (None, None);
        if path.exists() {
            fs::remove_dir_all(&path).map_err(io(&path, "remove"))?;
        }
        make(&follower.bucket, &path, None, WhenToFetch::OnDemand, true, &|_, _| true)?;
        let _ = fs::remove_file(failure_path(&path));
    }
    let store = Store::open_with(&path, OpenOptions::default(), key)?;
    drop(alone);
    FOLLOWED.lock().insert(url.to_owned(), Arc::downgrade(&store));
    let reader = Arc::downgrade(&store);
    // Where there can be no more threads, the store stays as it is now.
    let _ = std::thread::Builder::new().name("maniac-follow".into()).spawn(move || follower.run(&reader));
    Ok(store)
}

/// Why the last look at its bucket has failed, in whichever process, if it has.
pub fn replica_failure(replica: &Store) -> Option<String> {
    fs::read_to_string(failure_path(replica.path())).ok()
}

fn failure_path(store: &Path) -> PathBuf {
    store.with_extension("failure")
}

/// Keeps all others from making, opening or removing the store at a path.
fn lock(store: &Path) -> Result<Box<dyn Locks>, RemoteError> {
    let path = store.with_extension("lock");
    let locks = Os.locks(&path).map_err(io(&path, "open"))?;
    locks.lock(0).map_err(io(&path, "lock"))?;
    Ok(locks)
}

/// Where a bucket's store is on this machine.
fn place_of(bucket: &Bucket) -> Result<PathBuf, RemoteError> {
    let variable = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let cache = variable("MANIAC_CACHE")
        .or_else(|| Some(variable("XDG_CACHE_HOME")?.join("maniac")))
        .or_else(|| Some(variable("HOME")?.join(".cache/maniac")))
        .unwrap_or_else(|| std::env::temp_dir().join("maniac"));
    fs::create_dir_all(&cache).map_err(io(&cache, "create the directory"))?;
    Ok(cache.join(format!("{:016x}.maniac", checksum(bucket.address().as_bytes()))))
}

struct Follower {
    bucket: Arc<Bucket>,
    path: PathBuf,
    key: Option<GivenKey>,
    /// The store as it is changed, while this process is the one that does so.
    store: Option<Arc<Store>>,
    lock: Option<TaskLock>,
    known: Option<Known>,
}

impl Follower {
    fn run(mut self, reader: &Weak<Store>) {
        let is_read = || reader.upgrade().is_some_and(|store| store.is_in_place());
        let mut passed = Duration::ZERO;
        while is_read() {
            if passed < LOOK {
                std::thread::sleep(PAUSE);
                passed += PAUSE;
                continue;
            }
            passed = Duration::ZERO;
            // What can't be reached now may be there the next time, and until then readers have what is here.
            if matches!(self.look(&is_read), Ok(false)) {
                // If this fails, it is tried again.
                let _ = lock(&self.path).map(|_alone| is_read().then(|| fs::remove_dir_all(&self.path)));
            }
        }
    }

    /// Follows, and tells the readers of all processes how that went.
    fn look(&mut self, go_on: GoOn<'_>) -> Result<bool, RemoteError> {
        let followed = self.follow(go_on);
        if self.lock.is_some() && go_on() {
            // Readers do without it.
            let _ = match &followed {
                Ok(_) => fs::remove_file(failure_path(&self.path)),
                Err(error) => fs::write(failure_path(&self.path), error.to_string()),
            };
        }
        followed
    }

    /// Takes in what is new in the bucket, unless another process is at it. False if what is there can't go on what is here.
    fn follow(&mut self, go_on: GoOn<'_>) -> Result<bool, RemoteError> {
        if self.lock.is_none() {
            self.lock = TaskLock::take(&Os, &self.path, Task::Follow)?;
        }
        let known = self.lock.as_ref().map(|_| Known::read_since(&self.bucket, self.known.as_ref(), go_on));
        let Some(known) = known.transpose()?.flatten() else { return Ok(true) };
        if fs::read_to_string(self.path.join(GENERATION)).ok() != Some(known.generation()) {
            return Ok(false);
        }
        if self.store.is_none() {
            let disk = disk_to_follow(&self.bucket);
            self.store = Some(Store::open_on_with(disk, &self.path, OpenOptions::default(), self.key.as_ref())?);
        }
        let store = self.store.as_ref().expect("it is open");
        let checkpoint = known.index.checkpoints.last();
        // The first one of a new writer, who numbers packs as the one before did.
        let is_other = |pack: &StoredPack| {
            PartialPack::open(&store.pack_path(pack.number)).is_ok_and(|here| here.object() != pack.name())
        };
        if checkpoint.is_some_and(|checkpoint| checkpoint.packs.iter().any(is_other)) {
            return Ok(false);
        }
        if !self.take_log(store, &known, go_on)? {
            // The bucket's log doesn't reach back so far any more. Where it has no checkpoint yet, one is on its way.
            let skipped = checkpoint.map_or(Ok(false), |checkpoint| self.skip_to(store, &known, checkpoint, go_on))?;
            if !skipped || !self.take_log(store, &known, go_on)? {
                return Ok(true);
            }
        }
        let anywhere = LogPlace { version: Version(u64::MAX), segment: Version(u64::MAX), offset: 0 };
        let newest = store.newest_checkpoint(anywhere)?.map_or(Version(0), |newest| newest.version);
        if let Some(checkpoint) = checkpoint.filter(|at| at.version > newest && at.version <= store.head()) {
            self.take_checkpoint(checkpoint, go_on)?;
            store.keep_newest(CHECKPOINTS)?;
        }
        self.known = Some(known);
        Ok(true)
    }

    /// Appends what the bucket has behind the log's end. False if there is a gap.
    fn take_log(&self, store: &Store, known: &Known, go_on: GoOn<'_>) -> Result<bool, RemoteError> {
        for (piece, source) in sources(known) {
            let end = store.log().head().end();
            let LogPiece { segment, start, .. } = piece;
            if segment < end.segment || segment == end.segment && piece.end <= end.position {
                continue;
            }
            let from = if segment == end.segment { end.position } else { 0 };
            if start > from || segment > end.segment && segment != end.version.next() {
                return Ok(false);
            }
            store.log().take_in(segment, from, piece.end, |path| self.write(piece, &source, from, path, go_on))?;
        }
        Ok(true)
    }

    /// Goes on behind a gap, with a checkpoint and the segment that the log goes on in behind that. False if the bucket does
    /// not have all of it yet.
    fn skip_to(
        &self,
        store: &Store,
        known: &Known,
        checkpoint: &StoredCheckpoint,
        go_on: GoOn<'_>,
    ) -> Result<bool, RemoteError> {
        let pieces: Vec<_> = sources(known).filter(|(piece, _)| piece.segment == checkpoint.segment).collect();
        let (Some((first, _)), Some((last, _))) = (pieces.first(), pieces.last()) else { return Ok(false) };
        if first.start > 0 || last.last < checkpoint.version {
            return Ok(false);
        }
        self.take_checkpoint(checkpoint, go_on)?;
        store.log().skip_to(checkpoint.segment, last.end, |path| {
            pieces.iter().try_for_each(|(piece, source)| self.write(*piece, source, piece.start, path, go_on))
        })?;
        store.keep_newest(1)?;
        Ok(true)
    }

    /// Writes what a piece has from an offset in its segment on to the segment's file.
    fn write(
        &self,
        piece: LogPiece,
        source: &Source<'_>,
        from: u64,
        path: &Path,
        go_on: GoOn<'_>,
    ) -> Result<(), RemoteError> {
        let (start, end) = (from - piece.start, piece.end - piece.start);
        let file = File::options().write(true).open(path).map_err(io(path, "open"))?;
        let object = match source {
            Source::Root(bytes) => {
                return file.write_all_at(&bytes[start as usize..], from).map_err(io(path, "write"));
            }
            Source::Object(name) => name,
        };
        let to = Arc::new(Piece { file, start: piece.start });
        let ranges = (start..end).step_by(RANGE as usize).map(|at| at..(at + RANGE).min(end));
        let parts = ranges.map(|range| Part { object: object.clone(), range, to: to.clone() }).collect();
        fetch(&self.bucket, "following the bucket", parts, &Arc::default(), go_on)
    }

    /// Puts a checkpoint into the catalog. It counts as soon as the log has its version.
    fn take_checkpoint(&self, checkpoint: &StoredCheckpoint, go_on: GoOn<'_>) -> Result<(), RemoteError> {
        let packs = begin_missing(&self.path, &checkpoint.packs)?;
        let path = manifest_path(&self.path, checkpoint.version);
        let partial = path.with_extension("new");
        let manifest = Whole::manifest(checkpoint, partial.clone());
        bring(&self.bucket, &[manifest], &packs, false, &|_, _| go_on())?;
        fs::rename(&partial, &path).map_err(io(&path, "put in place"))
    }
}

/// Where the bytes of a piece are.
enum Source<'a> {
    Object(String),
    /// In the root itself.
    Root(&'a [u8]),
}

/// The log that a bucket has, in order.
fn sources(known: &Known) -> impl Iterator<Item = (LogPiece, Source<'_>)> {
    let tail = known.root.tail.as_ref().map(|(piece, bytes)| (*piece, Source::Root(bytes)));
    known.pieces().map(|stored| (stored.piece, Source::Object(stored.name()))).chain(tail)
}
