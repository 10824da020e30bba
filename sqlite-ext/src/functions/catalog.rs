//! Declares the scalar functions, for registration and for `maniac_functions`.

use super::function::{Access, Function};
use super::{
    cluster, drill, erase, follow, history, key, merge, migration, process, remote, route, storage,
    sync, transfer, undo,
};

/// Builds a [`Function`] from each description, SQL signature, [`Access`] and implementation.
macro_rules! functions {
    ($($(#[doc = $line:literal])+ $name:ident($($parameter:tt),*): $access:ident => $run:path;)*) => {
        &[$(Function {
            name: stringify!($name),
            description: concat!($($line),+).trim_ascii_start(),
            parameters: &[$(stringify!($parameter)),*],
            access: Access::$access,
            run: |call| $run(call).map(Into::into),
        }),*]
    };
}

pub(crate) static FUNCTIONS: &[Function] = functions! {
    // The extension

    /// Returns the version of this extension.
    maniac_version(): Read => process::version;

    /// Returns the message of this connection's last error, or NULL.
    maniac_last_error(): Read => process::last_error;

    /// Makes this process open names that end in .maniac as stores.
    maniac_default_vfs(): WriteExternal => process::default_vfs;

    // Versions, branches and tags

    /// Returns the version that this connection sees.
    maniac_head(): Read => history::head;

    /// Waits until the branch has a commit after a version, and returns its head.
    maniac_wait_commit(version, [timeout]): Read => history::wait_commit;

    /// Returns the name of this connection's branch.
    maniac_branch(): Read => history::branch;

    /// Creates a branch, and returns the version at which it starts.
    maniac_branch_create(name, [parent], [at]): Write => history::branch_create;

    /// Drops a branch, and returns its name.
    maniac_branch_drop(name): DirectOnly => history::branch_drop;

    /// Creates a branch that exists only in this process, until this connection closes. Returns
    /// its name.
    maniac_temporary_branch([parent], [at]): DirectOnly => history::temporary_branch;

    /// Turns a temporary branch into an ordinary one, and returns that branch's head.
    maniac_branch_keep(temporary, name): Write => history::branch_keep;

    /// Renames a branch, and returns the new name.
    maniac_branch_rename(old_name, new_name): Write => history::branch_rename;

    /// Tags a version so that it is retained, and returns that version.
    maniac_tag(name, [at]): Write => history::tag;

    /// Removes a tag, and returns its name.
    maniac_untag(name): Write => history::untag;

    /// Returns the net changes between two versions as a session changeset.
    maniac_changeset(from_version, to_version): Read => history::changeset;

    // Merges

    /// Applies a session changeset, and returns the number of changed rows.
    maniac_apply(changeset, [on_conflict]): Write => merge::apply;

    /// Merges a branch into this one, and returns a JSON summary.
    maniac_merge(source, [on_conflict], [renames]): Write => merge::merge;

    /// Declares how merges treat a column or a table. NULL removes its rules.
    maniac_merge_rule(target, rule): Write => merge::rule;

    /// Undoes one transaction in a new version, and returns a JSON summary.
    maniac_revert(version, [on_conflict]): Write => merge::revert;

    /// Undoes versions in this branch or in a followed file, or merges a branch into that file.
    maniac_undo(request): WriteExternal => undo::undo;

    /// Gives this branch the content of a branch, a tag or its own past, and returns the new
    /// version.
    maniac_reset(at): Write => merge::reset;

    // Online migrations

    /// Runs a script on a branch, and replays later commits until the cutover is quick. Returns the
    /// state.
    maniac_migration_start(name, sql): Write => migration::start;

    /// Switches the source branch to the migrated database, and returns the version of the switch.
    maniac_migration_cutover(name): Write => migration::cutover;

    /// Cancels a migration or undoes its cutover, and returns the source branch's version.
    maniac_migration_rollback(name): Write => migration::rollback;

    /// Forgets a migration, frees what a rollback would need, and returns its name.
    maniac_migration_drop(name): Write => migration::drop;

    // Clones

    /// Creates a store from an origin, and returns its version.
    maniac_clone(url, path, [options]): WriteExternal => sync::clone;

    /// Merges the origin's new commits into main, and returns a JSON summary.
    maniac_pull([on_conflict], [renames]): Write => sync::pull;

    /// Uploads main's changes to the origin, which a URL sets, and returns a JSON summary.
    maniac_push([url], [options]): Write => sync::push;

    /// Pulls and pushes at an interval while this connection is open. NULL stops it.
    maniac_sync(interval, [on_conflict]): Write => sync::background;

    // Query routing

    /// Returns as JSON where a statement should run, why, and its cost in the store and in a
    /// mirror.
    maniac_route(sql, [parameters]): DirectOnly => route::explain;

    /// Returns an equivalent statement that runs in the faster engine, or NULL if that is SQLite.
    maniac_route_sql(sql): DirectOnly => route::rewrite;

    // Copies and maintenance

    /// Compares the store with its file and with a restored copy, and returns a JSON summary.
    maniac_verify([directory]): Write => drill::verify;

    /// Replaces this branch's content with an SQLite file, and returns the new version.
    maniac_import(path): Write => transfer::import;

    /// Records a plain SQLite file's commits in main, and returns main's version. NULL stops it.
    maniac_follow(path, [replace]): Write => follow::follow;

    /// Writes this connection's snapshot to an SQLite file, and returns its size in bytes.
    maniac_export(path): Copy => transfer::export;

    /// Copies the whole store, and returns the latest version in the copy.
    maniac_backup(path): Copy => transfer::backup;

    /// Writes a checkpoint and compresses the log. Returns its version, or NULL if none was needed.
    maniac_checkpoint(): Write => storage::checkpoint;

    /// Deletes obsolete files and lists them as JSON. With 'dry run', only lists them.
    maniac_gc([dry_run]): Write => storage::gc;

    /// Rebuilds corrupt checkpoint files, of the store at path if given, and returns their number.
    maniac_rebuild([path]): DirectOnly => storage::rebuild;

    /// Sets or returns how much history is kept: a duration or a number of versions, and its size
    /// limits.
    maniac_retain([retention], [max_size], [min_free]): Setting => storage::retain;

    /// Sets or returns the compression of checkpointed pages.
    maniac_compress([method], [level]): Setting => storage::compress;

    /// Sets this process's encryption key, and returns its id. NULL clears the key.
    maniac_key(key): DirectOnly => key::set;

    /// Changes the store's encryption key, and returns the new key's id.
    maniac_rekey(key): Write => key::rekey;

    /// Erases the history before a version, also in the bucket, and lists what remains as JSON.
    maniac_erase(before, [mode]): Write => erase::erase;

    // Object storage

    /// Starts uploading the store to object storage. NULL stops it.
    maniac_remote(url, [options], [replace]): Write => remote::connect;

    /// Tests that a bucket supports uploads, and returns its warnings as JSON.
    maniac_remote_probe(url, [options]): WriteExternal => remote::probe;

    /// Waits until a version is uploaded, and returns the latest uploaded version.
    maniac_wait_remote([version], [timeout]): Read => remote::wait;

    /// Checks and repairs the uploaded objects, and returns a JSON summary.
    maniac_remote_verify([quick]): Write => remote::verify;

    /// Restores a store from object storage, and returns its version.
    maniac_restore(url, path, [at], [options]): WriteExternal => remote::restore;

    /// Downloads the rest of a partly restored store, and returns the number of bytes.
    maniac_fetch(): Write => remote::fetch;

    /// Deletes obsolete objects and lists them as JSON. With 'dry run', only lists them.
    maniac_gc_remote([dry_run]): Write => remote::gc;

    // Clusters

    /// Creates a cluster with this store as its only node, and returns the node's id.
    maniac_cluster_create(options): Write => cluster::create;

    /// Runs this store as a node of an existing cluster, and returns the node's id.
    maniac_cluster_start(options, [uri]): WriteExternal => cluster::start;

    /// Stops this store's node, and returns whether there was one to stop.
    maniac_cluster_stop([restart]): Write => cluster::stop;

    /// Adds a node to the cluster. With 'learner', the node does not vote.
    maniac_cluster_add(id, address, [learner]): Write => cluster::add;

    /// Removes a node, given by its name or its number, from the cluster.
    maniac_cluster_remove(node): Write => cluster::remove;

    /// Promotes a learner to a voter.
    maniac_cluster_promote(node): Write => cluster::promote;

    /// Transfers the leadership to a node.
    maniac_cluster_transfer_leader(node): Write => cluster::transfer_leader;

    /// Writes this node's whole log to a standalone store, and returns its latest version.
    maniac_cluster_recover(path, [uri]): WriteExternal => cluster::recover;

    /// Returns the version of an in-doubt commit, or NULL if it has not committed so far.
    maniac_committed(commit_id): DirectOnly => cluster::committed;

    /// Keeps a process that has started a node alive until it is interrupted.
    maniac_serve(): Write => cluster::serve;

    // Internal functions, which serve the command and the language packages

    /// Returns the store beside a plain file, or NULL. With 'new', the store need not exist.
    _maniac_store_of(path, [new]): DirectOnly => follow::store_of;

    /// Returns the newest version that a file at rest equals, or NULL. The file is not recorded.
    _maniac_equal_version(path): DirectOnly => follow::equal_version;

    /// Lets the stores of this process use the disk space that min_free reserves. Returns 1.
    _maniac_waive_min_free(): WriteExternal => follow::waive_min_free;

    /// Returns the bucket that a store's directory remembers as JSON, without opening the store.
    _maniac_remote_of(store): DirectOnly => remote::remembered;

    /// Returns the path of the followed file, and fails if a stock SQLite must not open it.
    _maniac_writable_file(): DirectOnly => undo::writable_file;

    /// Returns 1 if a request would undo a resync, and does not confirm that.
    _maniac_needs_confirmation(request): DirectOnly => undo::needs_confirmation;

    /// Uploads the store as a diverged history of a prefix, and returns a JSON summary.
    _maniac_remote_upload_diverged(url, [options]): Write => remote::upload_diverged;

    /// Uploads the store in place of one root's history, which is kept as replaced or diverged.
    _maniac_remote_replace(url, root_checksum, kind, [options]): Write => remote::replace_history;

    /// Acknowledges a prefix's diverged histories and unfinished owners. Returns how many were new.
    _maniac_remote_acknowledge(url, [options]): WriteExternal => remote::acknowledge;

    /// Checks the URL and the options of a bucket without a request, and returns the URL.
    _maniac_remote_check(url, [options]): DirectOnly => remote::check;

    /// Compares the store with a prefix: equal, ahead, behind, diverged or unrelated.
    _maniac_remote_compare(url, [options]): DirectOnly => remote::compare;

    /// Returns 1 if the last_error of maniac_remote is that the prefix has another writer, or other
    /// commits.
    _maniac_remote_is_fenced(): DirectOnly => remote::is_fenced;

    /// Lists the history of a prefix and its diverged histories, as JSON.
    _maniac_remote_histories(url, [options]): DirectOnly => remote::histories;

    /// Returns 1 if a store's directory was the last writer of a prefix, without opening the store.
    _maniac_remote_last_writer(url, store, [options]): DirectOnly => remote::last_writer;

    /// Returns 1 if the store's directory has written a prefix's root, even if it was rolled back
    /// since.
    _maniac_remote_is_writer(url, [options]): DirectOnly => remote::is_writer;

    /// Acquires, requests, checks or releases the lease of a prefix, and returns its status as
    /// JSON.
    _maniac_remote_lease(url, store, action, [options]): WriteExternal => remote::lease;

    /// Checks the settings and the TLS files of a node without starting it.
    _maniac_cluster_check(options): DirectOnly => cluster::check;
};
