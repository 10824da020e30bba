SELECT cents, amount FROM {{ ref('fees') }}, {{ ref('typical_order') }}
EXCEPT
SELECT 2 * sum(by_card), median(amount) FROM {{ ref('orders') }}
