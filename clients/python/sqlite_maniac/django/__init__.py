"""A Django database backend: set ENGINE to "sqlite_maniac.django", and NAME to a store."""
