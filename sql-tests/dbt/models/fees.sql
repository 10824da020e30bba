{{ config(meta={'refresh': '1 hour'}) }}
SELECT sum(paid * fee) AS cents FROM {{ ref('stg_payments') }} JOIN {{ ref('rates') }} USING (method)
