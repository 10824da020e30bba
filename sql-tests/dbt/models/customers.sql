WITH orders AS (SELECT * FROM {{ ref('orders') }}),
totals AS (SELECT name, count(*) AS n, max(order_id) AS latest, sum(paid) AS paid FROM orders GROUP BY 1)
SELECT name, city, coalesce(n, 0) AS order_count, latest, paid
FROM {{ ref('stg_customers') }} LEFT JOIN totals USING (name)
