/*
 * Maniac: follow the changes of a store, transaction by transaction.
 *
 * Memory. A consumer belongs to the caller from maniac_open to maniac_close. What maniac_next_transaction and
 * maniac_next_change hand out belongs to the consumer: a transaction is valid until the next call of
 * maniac_next_transaction or maniac_close on it, a change until the next call of maniac_next_change,
 * maniac_next_transaction or maniac_close. Copy what has to live longer; free none of it. Texts are UTF-8 and end in NUL.
 * What the caller passes in is only read during the call.
 *
 * Threads. A consumer may be used by any thread, but by one at a time. Any number of consumers work side by side, of
 * one store or several. A forked child must not use a consumer of its parent. Nothing here calls back or starts a thread
 * that the caller would have to know of.
 *
 * Errors. Every call that can fail returns a maniac_status; maniac_error_message says in words what happened in the
 * last failed call of this thread. A consumer can be used on after an error: the call has done nothing.
 *
 * Delivery. Transactions come in commit order, each at least once: what has been acknowledged is not delivered again,
 * what hasn't been is, after a restart. A consumer that stores the version together with what it made of the changes,
 * in one transaction of its own, and opens with that version as `from`, sees each of them exactly once.
 */

#ifndef MANIAC_H
#define MANIAC_H

#include <stdarg.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>

/*
 The result of a call.
 */
typedef enum maniac_status {
  MANIAC_OK = 0,
  /*
   The transaction has no further change, or the branch has no further transaction yet.
   */
  MANIAC_DONE = 1,
  /*
   The timeout expired.
   */
  MANIAC_TIMEOUT = 2,
  /*
   An argument is invalid.
   */
  MANIAC_MISUSE = 3,
  /*
   No such store, branch or version.
   */
  MANIAC_NOT_FOUND = 4,
  /*
   An I/O error occurred. A retry may succeed.
   */
  MANIAC_IO = 5,
  /*
   The store is corrupt. A retry will not succeed.
   */
  MANIAC_CORRUPT = 6,
  /*
   A defect of this library.
   */
  MANIAC_INTERNAL = 7,
  /*
   Another version of Maniac wrote the store or has it open; use that one.
   */
  MANIAC_NEWER_FORMAT = 8,
  /*
   The call conflicted with another client and should be retried.
   */
  MANIAC_RETRY = 9,
} maniac_status;

/*
 The kind of a row change.
 */
typedef enum maniac_op {
  /*
   The changes of this table cannot be decoded, for example because `PRAGMA writable_schema`
   left its definition malformed. `new_values` holds the reason, and `key` is NULL. The
   transaction that makes the table readable again contains all changes in between.
   */
  MANIAC_UNREADABLE = 0,
  MANIAC_DELETE = 9,
  MANIAC_INSERT = 18,
  MANIAC_UPDATE = 23,
} maniac_op;

/*
 Reads the transactions of a branch in commit order.
 */
typedef struct maniac_consumer maniac_consumer;

/*
 One committed transaction.
 */
typedef struct maniac_transaction {
  uint64_t version;
  /*
   Milliseconds since 1970-01-01 UTC.
   */
  int64_t time_ms;
  /*
   All changed rows, in the changeset format that sqlite3changeset_apply accepts.
   */
  const uint8_t *changeset;
  size_t changeset_len;
  /*
   The changed rows of sqlite_schema in the same format. The length is 0 if there are none.
   */
  const uint8_t *schema;
  size_t schema_len;
  /*
   The reasons why changes could not be decoded, or NULL. Each affected table has a change of
   kind MANIAC_UNREADABLE. If there is no such change, the whole database is unreadable: both
   changesets are empty, and the next readable transaction contains their changes.
   */
  const char *unreadable;
} maniac_transaction;

/*
 One changed row. Keys and values are JSON objects by column name.
 */
typedef struct maniac_change {
  enum maniac_op op;
  const char *table;
  /*
   The primary key's columns, or `_rowid_`; NULL for MANIAC_UNREADABLE.
   */
  const char *key;
  /*
   The deleted row, or the old values of the updated columns. NULL for an INSERT.
   */
  const char *old_values;
  /*
   The inserted row, or the new values of the updated columns. NULL for a DELETE.
   */
  const char *new_values;
  /*
   The virtual table, such as FTS5, of which `table` is a shadow table. Otherwise NULL.
   */
  const char *shadow_of;
} maniac_change;

#ifdef __cplusplus
extern "C" {
#endif // __cplusplus

/*
 Opens a branch of the store at `path`. The consumer starts after version `from` or after the
 version in `cursor_file`, whichever is newer. A NULL `branch` means "main". With a NULL
 `cursor_file`, maniac_acknowledge fails. The first acknowledgement creates a missing cursor
 file. Consumers must not share a cursor file.

 # Safety
 Strings are NUL-terminated, and `out` is valid for a write.
 */
enum maniac_status maniac_open(const char *path,
                               const char *branch,
                               const char *cursor_file,
                               uint64_t from,
                               struct maniac_consumer **out);

/*
 Closes a consumer. NULL is allowed.

 # Safety
 The consumer came from maniac_open and is not used again.
 */
void maniac_close(struct maniac_consumer *consumer);

/*
 The next transaction in commit order; MANIAC_DONE if there is none yet.

 # Safety
 The consumer is open and used by this thread alone; `out` is valid for a write.
 */
enum maniac_status maniac_next_transaction(struct maniac_consumer *consumer,
                                           const struct maniac_transaction **out);

/*
 The next changed row of the current transaction; MANIAC_DONE after the last.

 # Safety
 As for maniac_next_transaction.
 */
enum maniac_status maniac_next_change(struct maniac_consumer *consumer,
                                      const struct maniac_change **out);

/*
 Waits at most `timeout_ms` milliseconds for an undelivered transaction. A negative timeout waits
 indefinitely. Returns MANIAC_OK or MANIAC_TIMEOUT.

 # Safety
 The consumer is open and used by this thread alone.
 */
enum maniac_status maniac_wait(struct maniac_consumer *consumer, int64_t timeout_ms);

/*
 Durably records in the cursor file that all transactions up to `version` have been processed. A
 consumer that later opens this file starts after that version. The version must have been
 delivered. Acknowledging an older version has no effect.

 # Safety
 The consumer is open and used by this thread alone.
 */
enum maniac_status maniac_acknowledge(struct maniac_consumer *consumer, uint64_t version);

/*
 The newest version of the branch.

 # Safety
 The consumer is open and used by this thread alone; `out` is valid for a write.
 */
enum maniac_status maniac_head(struct maniac_consumer *consumer, uint64_t *out);

/*
 Returns the message of this thread's last failed call, or an empty string. The pointer is valid
 until another call fails on this thread.
 */
const char *maniac_error_message(void);

#ifdef __cplusplus
}  // extern "C"
#endif  // __cplusplus

#endif  /* MANIAC_H */
