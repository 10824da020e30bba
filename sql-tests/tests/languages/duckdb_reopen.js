// Opens a DuckDB file, commits a row and closes everything, many times in one process.
// Arguments: the package, the extension, and statements to run after LOAD.
const [name, extension, statements] = process.argv.slice(2);
const { DuckDBInstance } = require(name);
const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

async function open() {
  for (;;) {
    try {
      return await DuckDBInstance.create(`${name}.db`, { allow_unsigned_extensions: "true" });
    } catch (error) {
      // The previous instance has the file until the extension has noticed its close.
      if (!error.message.includes("Could not set lock")) throw error;
      await sleep(10);
    }
  }
}

async function job(sql) {
  const instance = await open();
  const connection = await instance.connect();
  const rows = (await connection.runAndReadAll(sql)).getRows();
  connection.closeSync();
  instance.closeSync();
  return String(rows);
}

(async () => {
  for (let i = 0; i < 10; i++) {
    await job(`LOAD '${extension}'; CREATE TABLE IF NOT EXISTS own(i INT); ${statements}; INSERT INTO own VALUES (${i})`);
  }
  // The closed instances end in the background.
  const fs = require("fs");
  const target = (fd) => { try { return fs.readlinkSync(`/proc/self/fd/${fd}`); } catch { return ""; } };
  do {
    gc();
    await sleep(50);
  } while (fs.readdirSync("/proc/self/fd").some((fd) => target(fd).endsWith(`${name}.db`)));
  console.log(await job("FROM own ORDER BY i"));
})();
