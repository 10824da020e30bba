{{ config(meta={'deferred': true, 'refresh': '1 hour'}) }}
SELECT median(amount) AS amount FROM {{ ref('stg_orders') }}
