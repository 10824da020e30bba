WITH raw AS (SELECT * FROM {{ source('app', 'orders') }})
SELECT id AS order_id, customer AS name, amount FROM raw -- A model may end with a comment.
