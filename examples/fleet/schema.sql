-- The tables of app.py, with one large customer and five small ones.

CREATE TABLE products (
    id       serial PRIMARY KEY,
    category text NOT NULL
);

CREATE TABLE orders (
    id         serial PRIMARY KEY,
    customer   text NOT NULL,
    product_id integer NOT NULL,
    cents      integer NOT NULL
);

INSERT INTO products (category)
SELECT 'category ' || n % 10 FROM generate_series(1, 100) AS n;

INSERT INTO orders (customer, product_id, cents)
SELECT customer, 1 + n % 100, 100 + floor(random() * 10000)
FROM (VALUES ('acme', 300000), ('ada', 100), ('bob', 100), ('cleo', 100), ('dan', 100), ('eve', 100))
        AS customers (customer, orders),
    generate_series(1, orders) AS n;

ALTER TABLE orders ADD FOREIGN KEY (product_id) REFERENCES products;
CREATE INDEX ON orders (customer, id);
ANALYZE;
