CREATE TABLE runs (what text);
INSERT INTO runs VALUES ('initdb');
