CREATE TABLE IF NOT EXISTS orders (
    id bigserial PRIMARY KEY,
    item text NOT NULL,
    reported boolean NOT NULL DEFAULT false
);
CREATE INDEX IF NOT EXISTS orders_unreported ON orders (id) WHERE NOT reported;
