x-service: &service
  build:
    # `make dist` writes the wheel there.
    context: ../../../dist/packages/x86_64-unknown-linux-gnu
    dockerfile_inline: |
      FROM python:3.12-slim
      COPY *.whl /tmp/
      RUN pip install /tmp/*.whl duckdb-cli==2.0.0 && duckdb -c "INSTALL ducklake; INSTALL postgres"
  init: true
  restart: unless-stopped

x-node: &node
  <<: *service
  command: maniac serve /etc/maniac/node.toml
  healthcheck: { test: maniac status /var/lib/maniac/shop.maniac, interval: 5s }

x-replica: &replica
  <<: *service
  command: maniac serve /etc/maniac/lake.toml
  environment: { PGPASSWORD: "${LAKE_PASSWORD:?choose a password for the lake's catalog}" }
  depends_on: [catalog]
  # The replicas share only the lake's files. Each rebuilds the rest when its container is replaced.
  volumes: ["lake-files:/var/lib/maniac/lake_files", "./lake.toml:/etc/maniac/lake.toml:ro", "./tls:/etc/maniac/tls:ro"]

services:
  a:
    <<: *node
    environment: { MANIAC_NODE: a }
    networks: { default: { ipv4_address: 10.77.0.11 } }
    volumes: ["a-data:/var/lib/maniac", "./node.toml:/etc/maniac/node.toml:ro", "./tls:/etc/maniac/tls:ro"]
  b:
    <<: *node
    environment: { MANIAC_NODE: b }
    networks: { default: { ipv4_address: 10.77.0.12 } }
    volumes: ["b-data:/var/lib/maniac", "./node.toml:/etc/maniac/node.toml:ro", "./tls:/etc/maniac/tls:ro"]
  c:
    <<: *node
    environment: { MANIAC_NODE: c }
    networks: { default: { ipv4_address: 10.77.0.13 } }
    volumes: ["c-data:/var/lib/maniac", "./node.toml:/etc/maniac/node.toml:ro", "./tls:/etc/maniac/tls:ro"]
  lake-1:
    <<: *replica
    networks: { default: { ipv4_address: 10.77.0.14 } }
  lake-2:
    <<: *replica
    networks: { default: { ipv4_address: 10.77.0.16 } }
  catalog:
    image: postgres:17
    restart: unless-stopped
    environment: { POSTGRES_USER: maniac, POSTGRES_DB: lake, POSTGRES_PASSWORD: "${LAKE_PASSWORD}" }
    networks: { default: { ipv4_address: 10.77.0.15 } }
    volumes: ["catalog-data:/var/lib/postgresql/data"]

networks:
  default: { ipam: { config: [{ subnet: 10.77.0.0/24 }] } }

volumes: { a-data: {}, b-data: {}, c-data: {}, lake-files: {}, catalog-data: {} }
