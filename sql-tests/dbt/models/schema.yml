sources:
  - name: app
    tables: [{name: customers}, {name: orders}, {name: payments}]
models:
  - name: customers
    columns:
      - {name: name, data_tests: [unique, not_null]}
