-- Completes the database of docs/guides/recipes.md, which also has this project's dbt_project.yml.
CREATE TABLE customers(name TEXT PRIMARY KEY, city TEXT);
CREATE TABLE payments(id INTEGER PRIMARY KEY, order_id INTEGER, method TEXT, cents INTEGER);
INSERT INTO customers VALUES ('ada', 'london'), ('grace', 'new york'), ('edsger', NULL);
INSERT INTO payments VALUES (1, 1, 'card', 1500), (2, 1, 'cash', 500), (3, 2, 'card', 3550);
