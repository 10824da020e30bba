# The materialization `maniac_view` for dbt-duckdb. See docs/guides/recipes.md.
name: maniac
macro-paths: [macros]
