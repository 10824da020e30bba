// Runs each of its arguments after the first, which is the package, in a new instance of one file.
const [name, ...scripts] = process.argv.slice(2);
const { DuckDBInstance } = require(name);

async function open() {
  for (;;) {
    try {
      return await DuckDBInstance.create("reports.duckdb", { allow_unsigned_extensions: "true" });
    } catch (error) {
      // The previous instance has the file until the extension has noticed its close.
      if (!error.message.includes("Could not set lock")) throw error;
      await new Promise((resolve) => setTimeout(resolve, 10));
    }
  }
}

(async () => {
  for (const script of scripts) {
    const instance = await open();
    const connection = await instance.connect();
    await connection.run(script);
    connection.closeSync();
    instance.closeSync();
  }
})();
