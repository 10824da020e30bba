//! Receives the file events of all captures of a process, on one thread.
//!
//! A WAL or a journal may exist for less than a millisecond, so this thread opens it at once, and
//! does little else. It has two queues. `ordered` has all changes, and is not waited for during a
//! burst, because each wakeup would slow the writer. `urgent` wakes the thread for new files, for
//! requests, and for the checkpoint of a file whose capture reads commits in batches.
//!
//! A caller that waits for a capture signals its request by closing the store's status file.

use std::collections::{BTreeMap, VecDeque};
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use maniac_disk::os::{
    Change, ChangeQueue, Interest, Os, ProcessLocal, WatchId, shorten_time_slice,
};
use maniac_disk::{Disk, threads};
use parking_lot::Mutex;

use crate::files::app_file::{AppFile, FileRole};
use crate::scheduler::{Urgency, Waker};

/// The time for which writes do not wake the thread again.
const BURST_INTERVAL: Duration = Duration::from_millis(5);
/// The time between two polls of a capture that reads commits in batches. A version gets the time
/// of its poll, which must be right to a tenth of a second.
pub(crate) const BATCH_INTERVAL: Duration = Duration::from_millis(90);
/// A capture that lags by more open files or events loses the later ones.
const MAX_OPEN_FILES: usize = 128;
const MAX_EVENTS: usize = 1 << 16;

pub(crate) enum Event {
    /// The handle is `None` if the file was unreadable, or was deleted before it could be opened.
    Created(FileRole, Option<Box<AppFile>>),
    Removed(FileRole),
    Written(FileRole),
    Closed(FileRole),
    /// The database was replaced, or later events are missing.
    Lost,
}

impl Event {
    fn of(role: FileRole, change: Change) -> Event {
        match change {
            Change::Written => Event::Written(role),
            Change::Closed => Event::Closed(role),
            Change::Created if role != FileRole::Database => Event::Created(role, None),
            Change::Removed if role != FileRole::Database => Event::Removed(role),
            // The database itself was created or removed, so it is another file now.
            _ => Event::Lost,
        }
    }
}

/// The events that one capture has not taken yet.
#[derive(Default)]
pub(crate) struct Inbox {
    pub events: Vec<Event>,
    /// The files that have had an event, including the events that were not queued.
    pub touched: [bool; FileRole::ALL.len()],
    /// The newest event is a write to the database. A writer with a journal ends with that instead.
    pub ends_with_write: Option<bool>,
    open_files: usize,
}

/// A capture that receives the events of its files.
struct Subscriber {
    database: PathBuf,
    watches: Watches,
    waker: Waker,
    inbox: Inbox,
    is_queuing: bool,
    /// The database in `urgent`, while writes to the WAL do not wake the capture.
    batching: Option<WatchId>,
}

/// The kernel's watches for one subscriber. Subscribers of the same directory or store share them.
#[derive(Clone, Copy)]
struct Watches {
    /// All changes of the directory, in `ordered`.
    changes: WatchId,
    /// New files in the directory, in `urgent`.
    creations: WatchId,
    /// Closes of the status file, in `urgent`.
    requests: WatchId,
}

/// A file that was created, and that the watcher has yet to open.
struct UnopenedFile {
    subscriber: u64,
    role: FileRole,
    /// The position of its event in the subscriber's inbox.
    index: usize,
}

impl Subscriber {
    /// Queues an event. Returns its index if it is the creation of a file, which must be opened.
    fn push(&mut self, event: Event) -> Option<usize> {
        let inbox = &mut self.inbox;
        let is_full = inbox.open_files >= MAX_OPEN_FILES || inbox.events.len() >= MAX_EVENTS;
        let event = if is_full { Event::Lost } else { event };
        // Consecutive writes to one file prove no more than a single one.
        let is_repeated = match (&event, inbox.events.last()) {
            (Event::Written(new), Some(Event::Written(old))) => new == old,
            _ => false,
        };
        if !self.is_queuing || is_repeated {
            return None;
        }
        // No event can follow a loss, so stop queuing until the capture restarts.
        self.is_queuing = !matches!(event, Event::Lost);
        let index = matches!(event, Event::Created(..)).then_some(inbox.events.len());
        inbox.events.push(event);
        index
    }
}

#[derive(Default)]
struct Routes {
    subscribers: BTreeMap<u64, Subscriber>,
    /// The subscribers of each file name in each watched directory.
    names: BTreeMap<WatchId, BTreeMap<OsString, Vec<(u64, FileRole)>>>,
    unopened: VecDeque<UnopenedFile>,
    /// The subscribers to wake.
    due: BTreeMap<u64, Urgency>,
}

impl Routes {
    fn subscriber(&mut self, id: u64) -> &mut Subscriber {
        self.subscribers
            .get_mut(&id)
            .expect("a subscription is registered until it is dropped")
    }

    /// Moves the queue's events to the inboxes of their subscribers.
    fn distribute(&mut self, queue: &ChangeQueue) {
        let Routes {
            subscribers,
            names,
            unopened,
            due,
        } = self;
        let is_complete = queue.read(|watch, name, change| {
            let Some(recipients) = names.get(&watch).and_then(|names| names.get(name)) else {
                // The file belongs to no followed database.
                return;
            };
            for &(id, role) in recipients {
                let subscriber = subscribers.get_mut(&id).expect("a name has its subscriber");
                if change != Change::Closed {
                    subscriber.inbox.touched[role as usize] = true;
                    subscriber.inbox.ends_with_write =
                        Some((role, change) == (FileRole::Database, Change::Written));
                }
                if let Some(index) = subscriber.push(Event::of(role, change)) {
                    unopened.push_back(UnopenedFile {
                        subscriber: id,
                        role,
                        index,
                    });
                }
                // A subscriber that reads in batches is not woken for each commit.
                let is_commit = (role, change) == (FileRole::Wal, Change::Written);
                if subscriber.batching.is_none() || !is_commit {
                    due.entry(id).or_insert(Urgency::Paced);
                }
            }
        });

        // The kernel has dropped events, which may have concerned any subscriber.
        if !is_complete {
            for (id, subscriber) in subscribers {
                subscriber.push(Event::Lost);
                subscriber.inbox.ends_with_write = Some(false);
                due.entry(*id).or_insert(Urgency::Paced);
            }
        }
    }

    /// Distributes the events, and opens the files that were created.
    fn drain(&mut self, queue: &ChangeQueue) {
        self.distribute(queue);
        while let Some(UnopenedFile {
            subscriber: id,
            role,
            index,
        }) = self.unopened.pop_front()
        {
            if let Some(file) = self.open(queue, id, role, index) {
                let inbox = &mut self.subscriber(id).inbox;
                inbox.events[index] = Event::Created(role, Some(Box::new(file)));
                inbox.open_files += 1;
            }
        }
    }

    /// Returns `None` unless the handle is certainly the file of the event, and not a later one.
    fn open(
        &mut self,
        queue: &ChangeQueue,
        id: u64,
        role: FileRole,
        index: usize,
    ) -> Option<AppFile> {
        // Counts the later creations and removals of this file. A loss may hide both.
        let later_events = |routes: &mut Routes| {
            let weights = routes.subscriber(id).inbox.events[index + 1..]
                .iter()
                .map(|event| match event {
                    Event::Created(other, _) | Event::Removed(other) => usize::from(*other == role),
                    Event::Lost => 2,
                    _ => 0,
                });
            weights.sum::<usize>()
        };
        // The result is `None` after an error, and if the file is gone.
        let file = AppFile::open(&self.subscriber(id).database, role).ok()??;
        self.distribute(queue);
        if later_events(self) == 0 {
            return Some(file);
        }
        // A file is visible before its creation is reported, but cannot be deleted before that. If
        // the handle's file is deleted and only one event follows, that event is its removal.
        let is_deleted = !file.is_in_place();
        self.distribute(queue);
        (is_deleted && later_events(self) == 1).then_some(file)
    }
}

struct Watcher {
    ordered: ChangeQueue,
    urgent: ChangeQueue,
    routes: Mutex<Routes>,
}

impl Watcher {
    fn get() -> io::Result<Arc<Watcher>> {
        static WATCHER: ProcessLocal<Mutex<Option<Arc<Watcher>>>> =
            ProcessLocal::new(Mutex::default);
        let mut shared = WATCHER.lock();
        if let Some(watcher) = shared.as_ref() {
            return Ok(watcher.clone());
        }
        let ordered = ChangeQueue::new()?;
        let urgent = ChangeQueue::new()?;
        let watcher = Arc::new(Watcher {
            ordered,
            urgent,
            routes: Mutex::default(),
        });
        let running = watcher.clone();
        Os.spawn(
            "maniac-watch",
            Box::new(threads::restarting(move || running.run())),
        )?;
        Ok(shared.insert(watcher).clone())
    }

    fn run(&self) {
        // This thread must run soon after an event, to open a file before it is deleted.
        shorten_time_slice();
        loop {
            ChangeQueue::wait([&self.urgent, &self.ordered], None);
            // A creation may reach `ordered` slightly later than `urgent`, so no pause follows it.
            if let Some(pause) = self.with_routes(|routes| self.receive_urgent(routes)) {
                ChangeQueue::wait([&self.urgent], Some(pause));
            }
        }
    }

    /// Schedules the subscribers of the urgent events. If there were none, returns the time for
    /// which the other events may accumulate.
    fn receive_urgent(&self, routes: &mut Routes) -> Option<Duration> {
        let mut is_urgent = false;
        // After an overflow, the periodic check finds a request.
        self.urgent.read(|watch, _, change| {
            is_urgent = true;
            // A creation only wakes this thread. It is distributed from `ordered`.
            if change == Change::Created {
                return;
            }
            for (id, subscriber) in &mut routes.subscribers {
                // A write to the database ends the batching, and needs a poll at once.
                let is_checkpoint = subscriber
                    .batching
                    .take_if(|batching| *batching == watch)
                    .is_some();
                if is_checkpoint || subscriber.watches.requests == watch {
                    routes.due.insert(*id, Urgency::Immediate);
                }
            }
        });
        if is_urgent {
            return None;
        }
        let mut subscribers = routes.subscribers.values();
        if subscribers.all(|subscriber| subscriber.batching.is_some()) {
            Some(BATCH_INTERVAL)
        } else {
            Some(BURST_INTERVAL)
        }
    }

    /// Calls `call` after distributing all events, and then wakes their subscribers.
    fn with_routes<T>(&self, call: impl FnOnce(&mut Routes) -> T) -> T {
        let mut routes = self.routes.lock();
        routes.drain(&self.ordered);
        let result = call(&mut routes);
        let due = std::mem::take(&mut routes.due).into_iter();
        let due: Vec<_> = due
            .map(|(id, urgency)| (routes.subscriber(id).waker.clone(), urgency))
            .collect();
        // Wake the subscribers only after the lock is released.
        drop(routes);
        for (waker, urgency) in due {
            waker(urgency);
        }
        result
    }
}

/// The registration of one database with the process's watcher.
pub(crate) struct Subscription {
    watcher: Arc<Watcher>,
    id: u64,
}

impl Subscription {
    /// Has `waker` called for each change of the database's files, and when `status_file` is
    /// closed.
    pub(crate) fn new(
        database: &Path,
        status_file: &Path,
        waker: Waker,
    ) -> io::Result<Subscription> {
        let watcher = Watcher::get()?;
        let directory = database.parent().unwrap_or(database);
        let id = watcher.with_routes(|routes| {
            let requests = watcher.urgent.watch(status_file, Interest::Closes)?;
            let creations = watcher.urgent.watch(directory, Interest::Creations)?;
            let changes = watcher.ordered.watch(directory, Interest::All)?;
            let watches = Watches {
                changes,
                creations,
                requests,
            };

            let id = routes
                .subscribers
                .last_key_value()
                .map_or(0, |(id, _)| id + 1);
            for role in FileRole::ALL {
                let name = role
                    .path(database)
                    .file_name()
                    .unwrap_or_default()
                    .to_owned();
                routes
                    .names
                    .entry(changes)
                    .or_default()
                    .entry(name)
                    .or_default()
                    .push((id, role));
            }
            let database = database.to_owned();
            let inbox = Inbox::default();
            routes.subscribers.insert(
                id,
                Subscriber {
                    database,
                    watches,
                    waker,
                    inbox,
                    is_queuing: false,
                    batching: None,
                },
            );
            Ok::<_, io::Error>(id)
        })?;
        Ok(Subscription { watcher, id })
    }

    /// Starts queuing events. The existing files count as just created.
    pub(crate) fn start(&self) {
        self.watcher.with_routes(|routes| {
            routes.subscriber(self.id).is_queuing = true;
            for role in [FileRole::Wal, FileRole::Index, FileRole::Journal] {
                let subscriber = routes.subscriber(self.id);
                if Os.stat(&role.path(&subscriber.database)).is_ok()
                    && let Some(index) = subscriber.push(Event::Created(role, None))
                {
                    routes.unopened.push_back(UnopenedFile {
                        subscriber: self.id,
                        role,
                        index,
                    });
                }
            }
            routes.drain(&self.watcher.ordered);
        });
    }

    /// Stops queuing events, whose open files would keep disk space allocated.
    pub(crate) fn stop(&self) {
        self.watcher.routes.lock().subscriber(self.id).is_queuing = false;
    }

    /// Keeps writes to the WAL from waking the capture, until the database is written or
    /// [`Subscription::end_batching`] is called. Returns false if the database cannot be watched.
    pub(crate) fn begin_batching(&self) -> bool {
        let mut routes = self.watcher.routes.lock();
        let subscriber = routes.subscriber(self.id);
        if subscriber.batching.is_none() {
            // An earlier write to the database is in `ordered`, and wakes the capture from there.
            let urgent = &self.watcher.urgent;
            subscriber.batching = urgent.watch(&subscriber.database, Interest::NextWrite).ok();
        }
        subscriber.batching.is_some()
    }

    /// Lets each event wake the capture again, including those that it has not taken yet.
    pub(crate) fn end_batching(&self) {
        let mut routes = self.watcher.routes.lock();
        let subscriber = routes.subscriber(self.id);
        let Some(watch) = subscriber.batching.take() else {
            return;
        };
        let has_events = !subscriber.inbox.events.is_empty();
        let waker = subscriber.waker.clone();
        // Two captures of one file share the watch, so only the last one removes it.
        let mut subscribers = routes.subscribers.values();
        if subscribers.all(|other| other.batching != Some(watch)) {
            self.watcher.urgent.unwatch(watch);
        }
        drop(routes);
        if has_events {
            waker(Urgency::Paced);
        }
    }

    /// Returns the events of all system calls that have ended since the last call.
    pub(crate) fn take(&self) -> Inbox {
        self.watcher
            .with_routes(|routes| std::mem::take(&mut routes.subscriber(self.id).inbox))
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.end_batching();
        let Watcher {
            ordered,
            urgent,
            routes,
            ..
        } = &*self.watcher;
        let mut routes = routes.lock();
        let Some(Subscriber { watches, .. }) = routes.subscribers.remove(&self.id) else {
            return;
        };

        // Remove the watches that no other subscriber shares.
        let others = || routes.subscribers.values().map(|other| other.watches);
        if others().all(|other| other.changes != watches.changes) {
            ordered.unwatch(watches.changes);
        }
        if others().all(|other| other.creations != watches.creations) {
            urgent.unwatch(watches.creations);
        }
        if others().all(|other| other.requests != watches.requests) {
            urgent.unwatch(watches.requests);
        }

        routes.names.retain(|_, names| {
            names.retain(|_, subscribers| {
                subscribers.retain(|(id, _)| *id != self.id);
                !subscribers.is_empty()
            });
            !names.is_empty()
        });
    }
}
