// Routes queries from Node. The case `node` of routing.py provides the package, a store and a mirror.
const assert = require('node:assert/strict')
const maniac = require(`${process.cwd()}/index.js`)

const driver = require(process.argv[2])
const connect = (options) => maniac.connect(driver.DatabaseSync ?? driver, 'shop.maniac', options)
assert.throws(() => connect({ analytic: 'external' }), /unknown option analytic;/)
assert.throws(() => connect({ analytics: true }), /must be 'external'/)

function results(db) {
  const report = db.prepare('/*+ mirror */ SELECT k, count(*) FROM t WHERE n > ? GROUP BY k LIMIT ?')
  const rows = report.all(7, 5)
  if (driver.DatabaseSync) report.setReadBigInts(true)
  else report.pluck().raw().safeIntegers()
  const named = db.prepare('/*+ mirror */ SELECT count(*) FROM t WHERE k = :k')
  return [rows, report.get(7, 5), named.get({ k: 1 }), report.expand?.().get(7, 5)]
}

const routed = connect({ analytics: 'external' })
assert.deepEqual(results(routed), results(connect()))
assert.equal(routed.prepare("SELECT count(*) AS n FROM maniac_route_log WHERE route = 'mirror'").get().n, 3)
