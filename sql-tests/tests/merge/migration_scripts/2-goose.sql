-- +goose Up
ALTER TABLE tag ADD author INTEGER;
UPDATE tag SET author = (SELECT author FROM post WHERE id = post);
CREATE VIRTUAL TABLE search USING fts5(body);

-- +goose Down
ALTER TABLE tag DROP author;
