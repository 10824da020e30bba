//! A store's directory, made again from its bucket: as it was last, or at an older moment.
//!
//! ```text
//!   newest checkpoint before the moment + log behind it ──> .shop.maniac.restore/ ──every byte checked, rename──> shop.maniac
//! ```
//!
//! What has arrived stays when this is interrupted, and is not fetched again.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use maniac_base::Version;
use maniac_disk::Disk;
use maniac_disk::os::Os;
use maniac_log::{LogError, segment_path, shorten};
use maniac_store::{LogPiece, Moment, ORIGIN, OpenOptions, Store, StoreError, Task, TaskLock, TimeSearch, time_text};

use crate::bring::{Whole, begin_missing, bring, manifest_path};
use crate::bucket::{Bucket, GoOn};
use crate::error::{RemoteError, io};
use crate::index::unreadable;
use crate::known::Known;
use crate::partial::{self, PartialPack, Progress, origin};
use crate::place::WhenToFetch;
use crate::root::{ROOT_NAME, StoredCheckpoint, StoredPack, StoredPiece, Unreadable};
use crate::salvage::{Salvaged, salvage};

/// The file in which a store that follows a bucket has `Known::generation`.
pub const GENERATION: &str = "GENERATION";

/// Makes the store that a URL has anew at `target`, where nothing is or an empty directory, and gives the version that it
/// shows. All its branches are there. It is on disk when this returns.
pub fn restore(
    url: &str,
    options: &str,
    target: &Path,
    at: Option<&Moment>,
    progress: Progress<'_>,
) -> Result<Version, RemoteError> {
    let bucket = Arc::new(Bucket::open(url, options)?);
    let fetch = bucket.when_to_fetch();
    let Some(Moment::Tag(name)) = at else { return make(&bucket, target, at, fetch, false, progress) };
    let version = version_of_tag(&bucket, target, name, progress)?;
    let made = make(&bucket, target, Some(&Moment::Version(version)), fetch, false, progress);
    made.map_err(|error| match error {
        RemoteError::NotThere { url, oldest, .. } => {
            let reason = format!(
                "tag \"{name}\" is of version {version}, and the log in the bucket begins at version {oldest}; restore \
                 the newest version, and open it with &at={name}"
            );
            RemoteError::BadOptions { url, reason }
        }
        error => error,
    })
}

/// The version that has a tag, as the newest version of the store in a bucket knows it.
fn version_of_tag(
    bucket: &Arc<Bucket>,
    target: &Path,
    name: &str,
    progress: Progress<'_>,
) -> Result<Version, RemoteError> {
    let beside = partial_of(target)?.with_extension("tags");
    let remove = || match fs::remove_dir_all(&beside) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(io(&beside, "remove")(error)),
        _ => Ok(()),
    };
    remove()?;
    make(bucket, &beside, None, WhenToFetch::OnDemand, false, progress)?;
    let tags = Store::open(&beside, OpenOptions::default()).and_then(|store| store.tags());
    remove()?;
    let tags = tags?;
    let names: Vec<&str> = tags.iter().map(|tag| tag.name.as_str()).collect();
    let known = || if names.is_empty() { "there are none".to_owned() } else { names.join(", ") };
    let found = tags.iter().find(|tag| tag.name == name).map(|tag| tag.version);
    Ok(found.ok_or_else(|| StoreError::NoSuchTag {
        path: bucket.url().into(),
        name: name.to_owned(),
        known: known(),
    })?)
}

/// The same; a store that `follows` the bucket is only read here.
pub fn make(
    bucket: &Arc<Bucket>,
    target: &Path,
    at: Option<&Moment>,
    fetch: WhenToFetch,
    follows: bool,
    progress: Progress<'_>,
) -> Result<Version, RemoteError> {
    let (mut known, lost_end) = what_is_there(bucket, follows, &|| progress(0, 0))?;
    let partial = partial_of(target)?;
    choose(bucket, &known, at)?;
    let _alone = begin(&partial, target)?;
    // What is lost there is done without: a checkpoint with the help of an older one, and a piece of the log with all behind it.
    let (mut earlier, mut loss) = (None, None);
    let version = loop {
        let error = match gather(bucket, &known, &partial, earlier.as_ref().or(at), fetch, follows, progress) {
            Ok((_, Some(needed))) if go_back_to(needed, bucket, &mut known, earlier.as_ref().or(at)) => continue,
            Ok((version, _)) => break version,
            Err(error) => error,
        };
        let checkpoints = known.index.checkpoints.len();
        let is_whole = |at: &StoredCheckpoint| {
            !at.packs.iter().map(StoredPack::name).chain([at.name()]).any(|name| error.is_loss_of(&name))
        };
        known.index.checkpoints.retain(is_whole);
        let before = known
            .pieces()
            .take_while(|stored| !error.is_loss_of(&stored.name()))
            .last()
            .map(|stored| stored.piece.last);
        let before =
            before.filter(|_| known.pieces().any(|stored| error.is_loss_of(&stored.name()))).map(Moment::Version);
        if before.is_some() && before != earlier {
            earlier = before;
        } else if known.index.checkpoints.len() == checkpoints {
            return Err(if matches!(error, RemoteError::NotThere { .. }) { loss.unwrap_or(error) } else { error });
        }
        loss = Some(error);
    };
    if let (Some(_), Some(cause)) = (earlier, loss) {
        return Err(RemoteError::Incomplete { cause: cause.into(), whole: version });
    }
    if let Some(cause) = lost_end.filter(|_| version == known.root.end.version && at != Some(&Moment::Version(version)))
    {
        return Err(RemoteError::Incomplete { cause: cause.into(), whole: version });
    }
    if let (Some(Moment::Time(ms)), Version(0)) = (at, version) {
        fs::remove_dir_all(&partial).map_err(io(&partial, "remove"))?;
        let (url, newest) = (bucket.url().to_owned(), known.root.end.version);
        return Err(RemoteError::NotThere { url, asked: time_text(*ms), oldest: Version(1), newest });
    }
    fs::rename(&partial, target).map_err(io(target, "put the store in place"))?;
    let parent = partial.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    File::open(parent).and_then(|dir| dir.sync_all()).map_err(io(parent, "fsync"))?;
    Ok(version)
}

/// Leaves out the checkpoints behind a version, if a restore can do without them.
fn go_back_to(version: Version, bucket: &Bucket, known: &mut Known, at: Option<&Moment>) -> bool {
    let all = &mut known.index.checkpoints;
    let later = all.split_off(all.partition_point(|checkpoint| checkpoint.version <= version));
    let is_possible = !later.is_empty() && choose(bucket, known, at).is_ok();
    if !is_possible {
        known.index.checkpoints.extend(later);
    }
    is_possible
}

/// Takes the directory where files gather, which no other restore may use meanwhile.
fn begin(partial: &Path, target: &Path) -> Result<TaskLock, RemoteError> {
    fs::create_dir_all(partial).map_err(io(partial, "create the directory"))?;
    let busy = || StoreError::BadTarget { path: target.to_owned(), reason: "another restore is under way".into() };
    let lock = TaskLock::take(&Os, partial, Task::Upload)?.ok_or_else(busy)?;
    // Another one may just have ended.
    partial_of(target).inspect_err(|_| drop(fs::remove_dir_all(partial)))?;
    Ok(lock)
}

/// What a bucket has, and why there may have been more. Whoever `follows` it can't do without root and index.
fn what_is_there(bucket: &Bucket, follows: bool, go_on: GoOn<'_>) -> Result<(Known, Option<RemoteError>), RemoteError> {
    let url = bucket.url().to_owned();
    let damage = match Known::read(bucket, go_on) {
        Ok(Some(known)) => return Ok((known, None)),
        Ok(None) => None,
        Err(error @ RemoteError::Damaged { .. }) => Some(error),
        Err(error) => return Err(error),
    };
    match if follows { Ok(None) } else { salvage(bucket, go_on) } {
        Ok(Some(Salvaged { known, has_all })) => {
            let missing = || unreadable(bucket, ROOT_NAME, Unreadable::Damaged("it is missing"));
            Ok((known, (!has_all).then(|| damage.unwrap_or_else(missing))))
        }
        Err(error @ RemoteError::Interrupted { .. }) => Err(error),
        // The credentials may not allow a list.
        _ => Err(damage.unwrap_or(RemoteError::Empty { url })),
    }
}

/// Makes a store of a directory that may have some of it already. Gives what `finish` does.
fn gather(
    bucket: &Arc<Bucket>,
    known: &Known,
    partial: &Path,
    at: Option<&Moment>,
    fetch: WhenToFetch,
    follows: bool,
    progress: Progress<'_>,
) -> Result<(Version, Option<Version>), RemoteError> {
    let chosen = choose(bucket, known, at)?;
    for dir in ["log", "chunks", "catalog"].map(|name| partial.join(name)) {
        fs::create_dir_all(&dir).map_err(io(&dir, "create the directory"))?;
    }
    remove_left_over(partial, &chosen)?;
    let mut wholes: Vec<Whole> = Vec::new();
    for stored in &chosen.pieces {
        wholes.push(Whole::piece(stored, segment_path(partial, stored.piece.segment)));
    }
    wholes.extend(
        chosen.checkpoint.map(|checkpoint| Whole::manifest(checkpoint, manifest_path(partial, checkpoint.version))),
    );
    let packs = begin_packs(partial, chosen.checkpoint.map_or(&[], |checkpoint| &checkpoint.packs))?;
    let fetches_all = fetch == WhenToFetch::Now;
    bring(bucket, &wholes, &packs, fetches_all, progress)?;
    if fetches_all {
        partial::finish(bucket, &packs)?;
    } else if follows || !packs.is_empty() {
        origin::remember(bucket);
        origin::write(partial, bucket, follows)?;
    }
    if let Some((piece, bytes)) = known.root.tail.as_ref().filter(|_| chosen.with_tail) {
        let path = segment_path(partial, piece.segment);
        let file = File::options().create(true).truncate(false).write(true).open(&path);
        file.and_then(|file| file.write_all_at(bytes, piece.start)).map_err(io(&path, "write"))?;
    }
    if !known.root.key.is_empty() {
        let path = partial.join("KEY");
        fs::write(&path, &known.root.key).and_then(|()| File::open(&path)?.sync_all()).map_err(io(&path, "write"))?;
    }
    if follows {
        let path = partial.join(GENERATION);
        fs::write(&path, known.generation()).map_err(io(&path, "write"))?;
    }
    match at {
        Some(Moment::Time(ms)) => match version_at(partial, known, &chosen, *ms)? {
            Version(0) => Ok((Version(0), None)),
            version => gather(bucket, known, partial, Some(&Moment::Version(version)), fetch, follows, progress),
        },
        _ => finish(partial, &chosen, at),
    }
}

/// Searches the downloaded log for the version at a time.
fn version_at(partial: &Path, known: &Known, chosen: &Chosen<'_>, time_ms: i64) -> Result<Version, StoreError> {
    let start = chosen.checkpoint.map_or((Version(0), time_ms), |at| (at.version, at.time_ms));
    // The commit at the checkpoint may have stepped back, which only an earlier one shows.
    let earlier = known.log().filter(|piece| (piece.segment..start.0).contains(&piece.last)).last();
    let mut search = TimeSearch::new(time_ms, earlier.map_or(start, |piece| (piece.last, piece.time_ms)));
    search.visit(start.0, start.1);
    for segment in BTreeSet::from_iter(chosen.pieces.iter().map(|stored| stored.piece.segment).chain([chosen.last])) {
        shorten(&Os, partial, segment, |header| {
            if header.version > start.0 {
                search.visit(header.version, header.time_ms);
            }
            true
        })?;
    }
    search.finish(Os.now_ms())
}

/// Returns the version up to which the log must be read to find the version at a time.
fn search_limit(known: &Known, time_ms: i64) -> Version {
    let pieces: Vec<_> = known.log().filter(|piece| piece.last >= piece.segment).collect();
    let first = pieces.iter().rposition(|piece| piece.time_ms <= time_ms);
    let mut search = TimeSearch::new(time_ms, (Version(0), first.map_or(time_ms, |first| pieces[first].time_ms)));
    let last = pieces[first.unwrap_or(0)..].iter().find(|piece| {
        search.visit(piece.last, piece.time_ms);
        search.is_complete()
    });
    last.map_or(known.root.end.version, |piece| piece.last)
}

/// Where files gather until they are a store.
fn partial_of(target: &Path) -> Result<PathBuf, RemoteError> {
    let bad = |reason: &str| StoreError::BadTarget { path: target.to_owned(), reason: reason.to_owned() };
    let name = target.file_name().ok_or_else(|| bad("it is not the name of a directory"))?;
    let is_free = match fs::read_dir(target) {
        Ok(mut names) => names.next().is_none(),
        Err(error) => error.kind() == std::io::ErrorKind::NotFound,
    };
    if !is_free {
        return Err(bad("there is something already").into());
    }
    Ok(target.with_file_name(format!(".{}.restore", name.to_string_lossy())))
}

/// What is needed of a bucket.
struct Chosen<'a> {
    checkpoint: Option<&'a StoredCheckpoint>,
    pieces: Vec<StoredPiece>,
    with_tail: bool,
    /// The segment that the log ends in.
    last: Version,
}

fn choose<'a>(bucket: &Bucket, known: &'a Known, at: Option<&Moment>) -> Result<Chosen<'a>, RemoteError> {
    let end = known.root.end;
    let first = known.index.checkpoints.first();
    let tail = known.root.tail.as_ref().map(|(piece, _)| *piece);
    let begins = known.log().next().map_or(Version(1), |piece| piece.segment);
    let not_there = |asked: String| RemoteError::NotThere {
        url: bucket.url().to_owned(),
        asked,
        oldest: first.map_or(begins, |checkpoint| checkpoint.version),
        newest: end.version,
    };
    let (limit, time_ms, asked) = match at {
        None => (Version(u64::MAX), i64::MAX, "any version yet".into()),
        Some(Moment::Version(asked)) if *asked > end.version => return Err(not_there(format!("version {asked}"))),
        Some(Moment::Version(asked)) => (*asked, i64::MAX, format!("version {asked}")),
        Some(Moment::Time(ms)) => (search_limit(known, *ms), *ms, time_text(*ms)),
        Some(Moment::Tag(_)) => unreachable!("a tag stands for a version"),
    };
    // The log has to go on behind it.
    let fits = |at: &&StoredCheckpoint| at.version <= limit && at.time_ms <= time_ms && at.segment <= end.segment;
    let checkpoint = known.index.checkpoints.iter().rfind(fits);
    let from = match checkpoint {
        Some(checkpoint) => checkpoint.segment,
        None if begins == Version(1) => begins,
        None => return Err(not_there(asked)),
    };
    // A piece is needed if its first entry is.
    let mut pieces = Vec::new();
    let mut reached = from;
    for stored in known.pieces().filter(|stored| stored.piece.segment >= from) {
        if pieces.is_empty() || reached < limit {
            pieces.push(*stored);
        }
        reached = stored.piece.last;
    }
    let with_tail = tail.is_some_and(|tail| tail.segment >= from && (pieces.is_empty() || reached < limit));
    let last = if with_tail { tail } else { pieces.last().map(|stored| stored.piece) };
    let last = last.ok_or_else(|| not_there(asked))?.segment;
    Ok(Chosen { checkpoint, pieces, with_tail, last })
}

/// Removes what an earlier attempt has left and this one doesn't want: it may have been about another version, or store.
fn remove_left_over(partial: &Path, chosen: &Chosen<'_>) -> Result<(), RemoteError> {
    for path in ["HEAD", "KEY"].map(|name| partial.join(name)) {
        if path.exists() {
            fs::remove_file(&path).map_err(io(&path, "remove"))?;
        }
    }
    // Where the pieces of each segment end. What follows them is the tail, which comes with the root.
    let mut ends = BTreeMap::from([(segment_path(partial, chosen.last), 0)]);
    for LogPiece { segment, end, .. } in chosen.pieces.iter().map(|stored| stored.piece) {
        ends.insert(segment_path(partial, segment), end);
    }
    let manifest = chosen.checkpoint.map(|checkpoint| manifest_path(partial, checkpoint.version));
    for dir in ["log", "catalog"].map(|name| partial.join(name)) {
        for name in fs::read_dir(&dir).map_err(io(&dir, "list"))? {
            let path = name.map_err(io(&dir, "list"))?.path();
            match ends.get(&path) {
                Some(end) => {
                    let file = File::options().write(true).open(&path).map_err(io(&path, "open"))?;
                    let length = file.metadata().map_err(io(&path, "look at"))?.len().min(*end);
                    file.set_len(length).map_err(io(&path, "truncate"))?;
                }
                None if manifest.as_ref() == Some(&path) => (),
                None => fs::remove_file(&path).map_err(io(&path, "remove"))?,
            }
        }
    }
    Ok(())
}

/// Makes room for packs, and gives those that are not here yet. What an earlier attempt was about goes.
fn begin_packs(partial: &Path, packs: &[StoredPack]) -> Result<Vec<Arc<PartialPack>>, RemoteError> {
    let (dir, origin) = (partial.join("chunks"), partial.join(ORIGIN));
    if origin.exists() {
        fs::remove_file(&origin).map_err(io(&origin, "remove"))?;
    }
    for name in fs::read_dir(&dir).map_err(io(&dir, "list"))? {
        let path = name.map_err(io(&dir, "list"))?.path();
        let is_wanted = |name: &str| packs.iter().any(|pack| name.starts_with(&format!("{:08x}.", pack.number)));
        if !path.file_name().and_then(|name| name.to_str()).is_some_and(is_wanted) {
            fs::remove_file(&path).map_err(io(&path, "remove"))?;
        }
    }
    begin_missing(partial, packs)
}

/// Ends the log where it should, and brings everything to disk. Gives its version, and the oldest that it needs and lacks.
fn finish(partial: &Path, chosen: &Chosen<'_>, at: Option<&Moment>) -> Result<(Version, Option<Version>), RemoteError> {
    let version = shorten(&Os, partial, chosen.last, |header| match at {
        Some(Moment::Version(asked)) => header.version <= *asked,

        _ => true,
    });
    let version = version.map_err(StoreError::from)?;
    let failed = |path: &Path| io(path, "fsync");
    for dir in ["log", "chunks", "catalog"].map(|name| partial.join(name)) {
        for name in fs::read_dir(&dir).map_err(failed(&dir))? {
            let path = name.map_err(failed(&dir))?.path();
            File::open(&path).and_then(|file| file.sync_all()).map_err(failed(&path))?;
        }
        File::open(&dir).and_then(|dir| dir.sync_all()).map_err(failed(&dir))?;
    }
    File::open(partial).and_then(|dir| dir.sync_all()).map_err(failed(partial))?;
    // Whoever has no key can restore an encrypted store, and not look into it.
    match Store::open(partial, OpenOptions::default()) {
        Ok(store) => {
            store.refresh()?;
            let start = store.log_start()?;
            Ok((version, store.needed_before_checkpoint().filter(|_| start > Version(0))))
        }
        Err(StoreError::Log(LogError::KeyMissing { .. } | LogError::WrongKey { .. })) => Ok((version, None)),
        Err(error) => Err(error.into()),
    }
}
