CREATE TABLE uploads (id serial);
