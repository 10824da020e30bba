"""Collects a script on an empty copy of the schema, which also answers the tool's introspection."""

from __future__ import annotations

import re
import sqlite3
from collections.abc import Mapping
from typing import Any

NEEDS_ROWS = "its Python code reads or writes rows"
_COMMENT = r"--[^\n]*|/\*.*?(?:\*/|\Z)"
_TOKEN = re.compile(rf"""{_COMMENT}|'[^']*'|"[^"]*"|`[^`]*`|\[[^]]*]|[?:@$]?\w+|\S""", re.S)
#: The results of these functions depend on the connection. EXPLAIN names a function as `name(n)`.
_CONNECTION_FUNCTIONS = ("changes(", "last_insert_rowid(", "maniac_", "total_changes(")
#: The pragmas of a connection that affect the result of a script.
SETTINGS = ("foreign_keys", "legacy_alter_table")
#: The root page of the table `sqlite_master`.
_SCHEMA_ROOT_PAGE = 1


class NeedsDatabase(Exception):
    """A statement cannot run on the empty copy. The message is the reason, for the user."""


def words_of(sql: str) -> list[str]:
    """Returns the tokens of a statement in lower case, without quotes, comments and semicolons."""
    return [
        word.strip("'\"`[]").lower()
        for word in _TOKEN.findall(sql)
        if not word.startswith(("--", "/*", ";"))
    ]


def query(db: sqlite3.Connection, sql: str, *parameters: Any) -> list[Any]:
    """Returns tuples, whatever cursors and rows the application has chosen."""
    return sqlite3.Cursor(db).execute(sql, parameters).fetchall()


class PendingScript:
    """Statements that have not run on `db` yet. Only the table `bookkeeping` has its rows here."""

    def __init__(self, db: sqlite3.Connection, bookkeeping: str) -> None:
        self.statements: list[str] = []
        self._db = db
        self._bookkeeping = bookkeeping
        self._origin = self._read_origin()
        attached = {name for _, name, _ in query(db, "PRAGMA database_list")} - {"main", "temp"}
        if attached or query(db, "SELECT 1 FROM sqlite_temp_master"):
            raise NeedsDatabase("the connection has temporary tables or attached databases")

        self._copy = sqlite3.connect(":memory:", isolation_level=None)
        self._copy.row_factory = db.row_factory
        self._unusable_functions = _CONNECTION_FUNCTIONS + self._declare_functions()
        schema, rows = self._origin
        self._create_schema(schema)
        for row in rows:
            placeholders = ", ".join("?" * len(row))
            query(self._copy, f"INSERT INTO {bookkeeping} VALUES ({placeholders})", *row)

        self._settings = [
            f"PRAGMA {name} = {query(db, f'PRAGMA {name}')[0][0]}" for name in SETTINGS
        ]
        self._copy.executescript(";".join(self._settings))

    def close(self) -> None:
        self._copy.close()

    def script(self) -> str:
        """Returns the connection's settings and the statements, as one script."""
        # A statement may end in a comment, so its semicolon then goes on the next line.
        return "".join(
            sql + ("\n;\n" if "--" in sql else ";\n") for sql in self._settings + self.statements
        )

    def check_origin(self) -> None:
        """Raises `OperationalError` if the statements were written for another state of `db`."""
        if self._read_origin() != self._origin:
            raise sqlite3.OperationalError(
                f"Another connection has changed the schema or {self._bookkeeping} during this migration, "
                "which was not applied. Run the command again."
            )

    def read(self, sql: str, parameters: Any) -> sqlite3.Cursor:
        """Runs a query that reads nothing but the schema. Raises `NeedsDatabase` for any other."""
        for _, opcode, _, root_page, *_ in self._program(sql, parameters):
            writes_table = opcode in ("OpenWrite", "Clear")
            uses_virtual_table = opcode in ("VOpen", "VUpdate")
            reads_table = opcode in ("OpenRead", "ReopenIdx") and root_page != _SCHEMA_ROOT_PAGE
            if writes_table or uses_virtual_table or reads_table:
                raise NeedsDatabase(NEEDS_ROWS)
        return self._copy.execute(sql, parameters)

    def add(self, sql: str, rows: list[Any]) -> sqlite3.Cursor:
        """Adds a statement once for each row of parameters. After an error, none is added."""
        cursor = self._copy.cursor()
        statements = [self._with_literals(sql, row) for row in rows]
        for statement in statements:
            self._program(statement, ())
            cursor.execute(statement)
        if query(self._copy, "SELECT 1 FROM sqlite_temp_master"):
            raise NeedsDatabase("it creates a temporary object")
        self.statements += statements
        return cursor

    def _read_origin(self) -> tuple[list[Any], list[Any]]:
        """Returns the current schema of `db`, and the rows of its bookkeeping table."""
        schema = query(
            self._db, "SELECT type, name, sql FROM sqlite_master WHERE name NOT GLOB 'sqlite_*'"
        )
        # An expression has no declared type, so the application's converters leave its values alone.
        columns = ", ".join(
            f'+"{row[1]}"' for row in query(self._db, f"PRAGMA table_info({self._bookkeeping})")
        )
        if not columns:
            return schema, []  # The tool has not created its table yet.
        return schema, query(self._db, f"SELECT {columns} FROM {self._bookkeeping}")

    def _declare_functions(self) -> tuple[str, ...]:
        """Declares the application's functions and collations, which its schema may mention.

        They are only stubs. Returns the functions' names, in the form of `_CONNECTION_FUNCTIONS`.
        """
        collations = "SELECT name FROM pragma_collation_list"
        for (name,) in set(query(self._db, collations)) - set(query(self._copy, collations)):
            self._copy.create_collation(name, lambda *_: 0)

        functions = "SELECT name, narg, builtin FROM pragma_function_list"
        missing_functions = set(query(self._db, functions)) - set(query(self._copy, functions))
        for name, arguments, _ in missing_functions:
            self._copy.create_function(name, arguments, lambda *_: None, deterministic=True)
        return tuple(f"{name.lower()}(" for name, _, _ in missing_functions)

    def _create_schema(self, schema: list[Any]) -> None:
        # A virtual table creates its own shadow tables. So create virtual tables first, and skip
        # the objects that exist by then.
        virtual_first = sorted(schema, key=lambda row: not row[2].startswith("CREATE VIRTUAL"))
        exists = "SELECT 1 FROM sqlite_master WHERE type = ? AND name = ?"
        for kind, name, sql in virtual_first:
            if not query(self._copy, exists, kind, name):
                self._create(name, sql)

    def _create(self, name: str, sql: str) -> None:
        try:
            self._copy.execute(sql)
        except sqlite3.OperationalError:
            if not sql.startswith("CREATE VIRTUAL"):
                raise
            # The copy lacks the table's module. Write the table into the schema directly, so that
            # it is still listed, and any use of it fails.
            self._copy.execute("PRAGMA writable_schema = ON")
            query(
                self._copy,
                "INSERT INTO sqlite_master VALUES ('table', ?, ?, 0, ?)",
                name,
                name,
                sql,
            )
            self._copy.execute("PRAGMA writable_schema = RESET")

    def _program(self, sql: str, parameters: Any) -> list[Any]:
        """Compiles a statement, and checks that it calls only functions that every connection has."""
        cursor = sqlite3.Cursor(self._copy)
        # EXPLAIN shows blob operands as text, which need not be UTF-8, so decode it leniently.
        self._copy.text_factory = lambda text: text.decode(errors="replace")
        program = cursor.execute(f"EXPLAIN {sql}", parameters).fetchall()
        self._copy.text_factory = str

        for _, opcode, _, _, _, operand, *_ in program:
            is_call = opcode in ("Function", "PureFunc")
            if is_call and operand.lower().startswith(self._unusable_functions):
                raise NeedsDatabase(
                    f"it calls {operand.split('(')[0]}(), which needs the application's connection"
                )
        return program

    def _with_literals(self, sql: str, parameters: Any) -> str:
        """Replaces each `?` in a statement by a literal, because a script has no parameters."""
        if not parameters:
            return sql
        if isinstance(parameters, Mapping) or _TOKEN.findall(sql).count("?") != len(parameters):
            raise NeedsDatabase("a statement has named or numbered parameters")
        literals = map(self._literal, parameters)
        return _TOKEN.sub(lambda token: next(literals) if token[0] == "?" else token[0], sql)

    def _literal(self, value: Any) -> str:
        """Returns the SQL literal of a value. Raises `NeedsDatabase` if it is not exact."""
        ((literal,),) = query(self._copy, "SELECT quote(?)", value)
        if query(self._copy, f"SELECT {literal} IS ?", value) != [(1,)]:
            raise NeedsDatabase("a parameter cannot be written as an SQL literal")
        return f" {literal} "
