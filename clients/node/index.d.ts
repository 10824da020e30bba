/** The path of the SQLite extension. */
export const loadablePath: string
/** The path of the DuckDB extension. */
export const duckdbPath: string

export interface StoreOptions {
  /** The branch; `main` by default. */
  branch?: string
  /** A version number, a tag or a time. The connection is then read-only. */
  at?: number | bigint | string | Date
  /** The file with the key of an encrypted store. */
  keyfile?: string
  /** Lets `get` and `all` run large queries in a mirror that has `routing := true`. */
  analytics?: 'external' | false
}

/**
 * Opens a store, and creates it if its name ends in `.maniac`. Throws the reason of a failure.
 *
 * `Database` is the class of better-sqlite3, or `DatabaseSync` of node:sqlite; a process can use
 * only one of them. `path` may also be a plain file that has been followed. The connection then
 * sees the file's later commits, or its statements throw. The driver's own options go to the
 * constructor, and any other option is an error.
 */
export function connect<Connection, Options>(
  Database: new (path: string, options?: Options) => Connection,
  path: string,
  options?: StoreOptions & Options,
): Connection

/**
 * Loads the SQLite extension. From then on, every name that ends in `.maniac` opens a store, also
 * through an ORM. node:sqlite needs a connection with `allowExtension`.
 */
export function load(database: { loadExtension(path: string): unknown; exec(sql: string): unknown }): void

/** Loads the DuckDB extension. Rejects unless the instance allows unsigned extensions. */
export function loadDuckDB(connection: {
  run(sql: string): Promise<unknown>
  runAndReadAll(sql: string): Promise<unknown>
}): Promise<void>
