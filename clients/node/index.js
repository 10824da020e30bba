'use strict'

const fs = require('node:fs')
const path = require('node:path')

const loadablePath = path.join(__dirname, 'lib', process.platform === 'darwin' ? 'maniac.dylib' : 'maniac.so')
const duckdbPath = path.join(__dirname, 'lib', 'maniac.duckdb_extension')

// A connection with the extension for each driver's class.
const loaders = new Map()

// Both drivers ignore options that they do not know.
const BETTER_SQLITE3_OPTIONS = ['readonly', 'fileMustExist', 'timeout', 'verbose', 'nativeBinding']
const NODE_SQLITE_OPTIONS = [
  'open', 'readOnly', 'timeout', 'allowExtension', 'enableForeignKeyConstraints', 'enableDoubleQuotedStringLiterals',
  'readBigInts', 'returnArrays', 'allowBareNamedParameters', 'allowUnknownNamedParameters', 'defensive', 'limits',
]
// The methods that configure a statement, in either driver.
const SETTERS = [
  'bind', 'expand', 'pluck', 'raw', 'safeIntegers',
  'setAllowBareNamedParameters', 'setAllowUnknownNamedParameters', 'setReadBigInts', 'setReturnArrays',
]
// A statement that belongs in SQLite bypasses the router for this long.
const BYPASS_MS = 1000

function load(database) {
  database.loadExtension(loadablePath)
  // better-sqlite3 takes no URIs, so the name of a store has to select the VFS.
  database.exec('SELECT maniac_default_vfs()')
}

function connect(Database, name, { branch, at, keyfile, analytics, ...options } = {}) {
  const known = 'pragma' in Database.prototype ? BETTER_SQLITE3_OPTIONS : NODE_SQLITE_OPTIONS
  const unknown = Object.keys(options).find((option) => !known.includes(option))
  if (unknown) {
    throw new Error(`maniac: input: unknown option ${unknown}; use branch, at, keyfile, analytics, ${known.join(', ')}`)
  }
  if (analytics && analytics !== 'external') {
    throw new Error("maniac: input: analytics must be 'external' in Node; attach a mirror with routing := true")
  }
  if (!loaders.has(Database)) {
    const loader = new Database(':memory:', { allowExtension: true })
    load(loader)
    loaders.set(Database, loader)
  }
  const follow = fs.statSync(name, { throwIfNoEntry: false })?.isFile() ? path.resolve(name) : null
  if (follow) {
    const { store } = loaders.get(Database).prepare('SELECT _maniac_store_of(?) AS store').get(follow)
    if (!store) {
      throw new Error(`maniac: not found: ${name} has no store beside it: create one with \`maniac follow ${name}\``)
    }
    name = store
  }
  if (!/\.maniac\/*$/.test(name) && !fs.existsSync(path.join(name, 'log'))) {
    throw new Error(`maniac: input: ${name} is not a store, and the name of a new one must end in .maniac`)
  }
  const given = Object.entries({ quiet: 1, branch, at: at instanceof Date ? at.toISOString() : at, keyfile, follow })
  const query = given.filter(([, value]) => value != null).map(([key, value]) => `${key}=${escape(value)}`)
  try {
    const database = new Database(`${path.resolve(name)}?${query.join('&')}`, options)
    return analytics ? withRouting(database) : database
  } catch (error) {
    if (/unable to open|disk I\/O|malformed/.test(error.message)) {
      error.message = loaders.get(Database).prepare('SELECT maniac_last_error() AS reason').get().reason ?? error.message
    }
    throw error
  }
}

// Replaces a method of one object, if it has the method. `body` gets the original one first.
function override(object, name, body) {
  const original = object[name]?.bind(object)
  if (original) {
    Object.defineProperty(object, name, { value: (...given) => body(original, ...given), configurable: true })
  }
}

function withRouting(database) {
  // An authorizer can hide values, which a mirror would show.
  let hasAuthorizer = false
  override(database, 'setAuthorizer', (set, authorizer) => {
    set(authorizer)
    hasAuthorizer = authorizer != null
  })
  override(database, 'prepare', (prepare, sql, ...options) => {
    let bypassedUntil = 0
    return routeStatement(prepare(sql, ...options), () => {
      if (hasAuthorizer || performance.now() < bypassedUntil) return null
      const [rewritten] = Object.values(prepare('SELECT maniac_route_sql(?)').get(sql))
      if (rewritten === null) bypassedUntil = performance.now() + BYPASS_MS
      return rewritten === null || rewritten === sql ? null : prepare(rewritten, ...options)
    })
  })
  return database
}

// Lets `get` and `all` run the statement that `prepareRouted` returns, if there is one.
function routeStatement(statement, prepareRouted) {
  const settings = new Map()
  for (const name of SETTERS) {
    override(statement, name, (set, ...given) => {
      const result = set(...given)
      // `pluck` and `raw` cancel each other.
      if (given[0] !== false) settings.delete({ pluck: 'raw', raw: 'pluck' }[name])
      settings.set(name, given)
      return result
    })
  }
  for (const name of ['get', 'all']) {
    override(statement, name, (run, ...parameters) => {
      // `expand` needs the table of each column.
      const routed = !settings.has('expand') && prepareRouted()
      if (routed) {
        settings.forEach((given, setter) => routed[setter](...given))
        try {
          return routed[name](...parameters)
        } catch (error) {
          if (!error.message.includes('maniac: stale: ')) throw error
        }
      }
      return run(...parameters)
    })
  }
  return statement
}

const escape = (value) => encodeURIComponent(String(value))

async function loadDuckDB(connection) {
  const allowed = await connection.runAndReadAll("SELECT current_setting('allow_unsigned_extensions')")
  if (!allowed.getRows()[0][0]) {
    throw new Error(
      'DuckDB loads only extensions that its makers have signed. Open the database with ' +
        "DuckDBInstance.create(path, { allow_unsigned_extensions: 'true' }).",
    )
  }
  await connection.run(`LOAD '${duckdbPath.replaceAll("'", "''")}'`)
}

module.exports = { connect, duckdbPath, load, loadDuckDB, loadablePath }
