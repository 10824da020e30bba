// Takes a connection for each request, as a server does, and idles without one in between.
// Arguments: the package and the extension.
const [name, extension] = process.argv.slice(2);

(async () => {
  const instance = await require(name).DuckDBInstance.create(`${name}.db`, { allow_unsigned_extensions: "true" });
  let rows;
  for (const sql of [`LOAD '${extension}'`, "CALL maniac_attach('shop.maniac')", "SELECT state FROM maniac_wait('shop')"]) {
    const connection = await instance.connect();
    rows = (await connection.runAndReadAll(sql)).getRows();
    connection.closeSync();
    await new Promise((resolve) => setTimeout(resolve, 1000));
  }
  console.log(String(rows));
})();
