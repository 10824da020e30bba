WITH payments AS (
    SELECT
        p.order_id,
        {% for method in ['card', 'cash'] %}
        sum(CASE method WHEN '{{ method }}' THEN paid ELSE 0 END) AS by_{{ method }},
        {% endfor %}
        sum(paid) AS paid
    FROM {{ ref('stg_payments') }} p
    GROUP BY 1
)
SELECT stg_orders.*, by_card, by_cash, paid
FROM {{ ref('stg_orders') }}
LEFT JOIN payments ON payments.order_id = stg_orders.order_id
