-- Quack calls this macro for each statement of a client. It accepts one SELECT that only reads
-- tables and the catalog. See docs/design/services.md#quack.
CREATE MACRO maniac_quack.main.is_allowed(connection_id, statement_text) AS (
    WITH parsed AS (SELECT json_serialize_sql(statement_text::VARCHAR) AS tree),
    nodes AS (
        SELECT node.key, node.path, lower(node.atom ->> '$') AS name
        FROM parsed, json_tree(tree) AS node
        WHERE node.key IN ('function_name', 'table_name')
    )
    SELECT coalesce(json_array_length(tree, '$.statements') = 1, false) AND NOT EXISTS (
        FROM nodes WHERE CASE
            -- The views of settings and logs, and the database's own file.
            WHEN key = 'table_name' THEN regexp_matches(name, 'pg_settings|duckdb_logs|duckdb$')
            -- Table functions can change state, or run a text as SQL.
            WHEN path LIKE '%.function' THEN name NOT IN (
                'range', 'generate_series', 'unnest', 'json_each', 'json_tree', 'duckdb_columns',
                'duckdb_constraints', 'duckdb_schemas', 'duckdb_tables', 'duckdb_views',
                'maniac_status', 'maniac_views'
            )
            ELSE regexp_matches(name, 'maniac|quack|serialize|sleep') OR name IN (
                'current_setting', 'getenv', 'getvariable', 'nextval', 'setseed', 'write_log'
            )
        END
    )
    FROM parsed
)
