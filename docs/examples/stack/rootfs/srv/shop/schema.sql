CREATE TABLE orders (
    id bigserial PRIMARY KEY,
    item text NOT NULL,
    reported boolean NOT NULL DEFAULT false
);
CREATE INDEX orders_unreported ON orders (id) WHERE NOT reported;
