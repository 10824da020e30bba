#!/bin/sh
# In DuckDB 1.5.5 and 2.0.1, duckdb_register_table_function reports success for a second function of
# the same name with other parameters, but only the first one can be called. The C API therefore has
# no table function with an optional positional parameter.
# Maniac's handling: maniac_status takes the mirror's name as mirror := '...'.
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
for version in 1.5.5 2.0.1; do
    python3 -m pip install -q --no-deps --target $version duckdb==$version
    python3 - $version >>seen <<'PYTHON'
import ctypes, glob, sys

Pointer = ctypes.c_void_p
VARCHAR = 17
library = ctypes.CDLL(glob.glob(f"./{sys.argv[1]}/_duckdb*.so")[0])
library.duckdb_create_table_function.restype = Pointer
library.duckdb_create_logical_type.restype = Pointer
database, connection = Pointer(), Pointer()
library.duckdb_open(None, ctypes.byref(database))
library.duckdb_connect(database, ctypes.byref(connection))
text = Pointer(library.duckdb_create_logical_type(VARCHAR))


@ctypes.CFUNCTYPE(None, Pointer)
def bind(info):
    library.duckdb_bind_add_result_column(Pointer(info), b"a", text)


initialize = ctypes.CFUNCTYPE(None, Pointer)(lambda info: None)
scan = ctypes.CFUNCTYPE(None, Pointer, Pointer)(lambda info, output: None)
outcomes = []
for has_parameter in (False, True):
    function = Pointer(library.duckdb_create_table_function())
    library.duckdb_table_function_set_name(function, b"f")
    if has_parameter:
        library.duckdb_table_function_add_parameter(function, text)
    library.duckdb_table_function_set_bind(function, bind)
    library.duckdb_table_function_set_init(function, initialize)
    library.duckdb_table_function_set_function(function, scan)
    outcomes.append(library.duckdb_register_table_function(connection, function))
for query in (b"FROM f()", b"FROM f('a')"):
    outcomes.append(library.duckdb_query(connection, query, None))
words = ["error" if outcome else "ok" for outcome in outcomes]
print("{}: first {}, second {}, f() {}, f('a') {}".format(sys.argv[1], *words))
PYTHON
done
diff - seen <<'EXPECTED'
1.5.5: first ok, second ok, f() ok, f('a') error
2.0.1: first ok, second ok, f() ok, f('a') error
EXPECTED
