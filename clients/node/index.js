'use strict'

const fs = require('node:fs')
const path = require('node:path')

const loadablePath = path.join(__dirname, 'lib', 'maniac.so')
const duckdbPath = path.join(__dirname, 'lib', 'maniac.duckdb_extension')

// A connection with the extension for each driver's class.
const loaders = new Map()

function load(database) {
  database.loadExtension(loadablePath)
  // better-sqlite3 takes no URIs, so the name of a store has to select the VFS.
  database.exec('SELECT maniac_default_vfs()')
}

function connect(Database, name, { branch, at, keyfile, ...options } = {}) {
  if (!loaders.has(Database)) {
    const loader = new Database(':memory:', { allowExtension: true })
    load(loader)
    loaders.set(Database, loader)
  }
  const follow = fs.statSync(name, { throwIfNoEntry: false })?.isFile() ? path.resolve(name) : null
  if (follow) {
    const { store } = loaders.get(Database).prepare('SELECT maniac_store_of(?) AS store').get(follow)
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
    return new Database(`${path.resolve(name)}?${query.join('&')}`, options)
  } catch (error) {
    if (/unable to open|disk I\/O|malformed/.test(error.message)) {
      error.message = loaders.get(Database).prepare('SELECT maniac_last_error() AS reason').get().reason ?? error.message
    }
    throw error
  }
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
