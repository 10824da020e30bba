# The materialization `maniac_view` for dbt-duckdb. See docs/recipes.md.
name: maniac
macro-paths: [macros]
