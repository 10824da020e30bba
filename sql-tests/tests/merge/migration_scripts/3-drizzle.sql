DROP VIEW totals;--> statement-breakpoint
DROP TABLE search;--> statement-breakpoint
PRAGMA foreign_keys=OFF;--> statement-breakpoint
CREATE TABLE fresh(id INTEGER PRIMARY KEY, name TEXT, since DEFAULT CURRENT_TIMESTAMP);
INSERT INTO fresh(id, name) SELECT id, name FROM person;
DROP TABLE person;
ALTER TABLE fresh RENAME TO person;
PRAGMA foreign_keys=ON;--> statement-breakpoint
CREATE TABLE fresh(id INTEGER PRIMARY KEY, signature TEXT);
INSERT INTO fresh SELECT post.id, name FROM post LEFT JOIN person ON person.id = author;
DROP TABLE post;
ALTER TABLE fresh RENAME TO post;
