{{ config(materialized='ephemeral') }}
SELECT name, upper(city) AS city FROM {{ source('app', 'customers') }}
