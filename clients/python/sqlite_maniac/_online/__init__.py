"""Runs the migrations of Django and Alembic online. See docs/design/migrations.md.

- `pending` collects statements on an empty copy of the schema.
- `engine` calls the SQL functions for online migrations.
- `step` chooses where each statement runs, and `connection` gives it the interface of `sqlite3`.
- `django` and `alembic` put each migration of their tool into a step.
"""
