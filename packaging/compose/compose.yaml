# A cluster of three with JetStream:
#
#   ADMIN_PASSWORD=... docker compose -f packaging/compose/compose.yaml up
#
# Clients connect to localhost:4222, 4223 or 4224; the status page is at http://localhost:8222. The system user is `admin`.
# For the console, uncomment the last line of cluster.conf, and add "127.0.0.1:8280:8280" to the ports of n1.

x-admin: &admin
  ADMIN_PASSWORD: ${ADMIN_PASSWORD:?choose a password for the system user}

x-server: &server
  image: nats-server
  build: { context: ../.., dockerfile: packaging/docker/Dockerfile }
  command: [--config, /etc/nats/cluster.conf, --store_dir, /data]
  configs: [{ source: cluster, target: /etc/nats/cluster.conf }]
  restart: unless-stopped

services:
  n1:
    <<: *server
    environment: { <<: *admin, SERVER_NAME: n1 }
    ports: ["127.0.0.1:4222:4222", "127.0.0.1:8222:8222"]
    volumes: ["n1:/data"]
  n2:
    <<: *server
    environment: { <<: *admin, SERVER_NAME: n2 }
    ports: ["127.0.0.1:4223:4222"]
    volumes: ["n2:/data"]
  n3:
    <<: *server
    environment: { <<: *admin, SERVER_NAME: n3 }
    ports: ["127.0.0.1:4224:4222"]
    volumes: ["n3:/data"]

configs:
  cluster: { file: cluster.conf }

volumes: { n1: {}, n2: {}, n3: {} }
