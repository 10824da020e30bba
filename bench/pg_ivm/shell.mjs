// PostgreSQL with pg_ivm inside this process, in the directory that the argument names. Each line that comes in is SQL, and is
// answered by one: the seconds that it took, and its first value; or "error" and a message.

import { createInterface } from 'node:readline';
import { PGlite } from '@electric-sql/pglite';
import { pg_ivm } from '@electric-sql/pglite-pg_ivm';

const database = await PGlite.create(process.argv[2], { extensions: { pg_ivm } });
for await (const sql of createInterface({ input: process.stdin })) {
  const start = performance.now();
  try {
    const results = await database.exec(sql);
    console.log((performance.now() - start) / 1000, Object.values(results.at(-1)?.rows[0] ?? {})[0] ?? '');
  } catch (error) {
    console.log('error', error.message.split('\n')[0]);
  }
}
await database.close();
