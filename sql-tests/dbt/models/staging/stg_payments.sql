WITH raw AS (SELECT * FROM {{ source('app', 'payments') }})
SELECT order_id, method, cents / 100 AS paid FROM raw
