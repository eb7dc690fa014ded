# Three brokers behind a load balancer, a name server, Prometheus and Grafana on one machine, for
# evaluation. There is no authentication, so all ports are published on the loopback interface only.
# docs/guides/install.md explains how to build the image.
#
#   docker compose --file deploy/compose/compose.yaml up --wait
#
#   RocketMQ 5 clients  127.0.0.1:8081        console     http://127.0.0.1:8184
#   RocketMQ 4 clients  127.0.0.1:9876        Grafana     http://127.0.0.1:3000
#   JMS, AMQP 1.0       127.0.0.1:5672        Prometheus  http://127.0.0.1:9090
#
# Port 8184 belongs to broker-1. The other brokers serve the console on ports 8284 and 8384.
name: raftmq

x-raftmq: &raftmq
  image: ${IMAGE:-raftmq:0.5.0}
  # No image is published, so an image with this name in a registry is somebody else's.
  pull_policy: never
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  restart: unless-stopped

x-server: &server
  <<: *raftmq
  network_mode: service:network
  # A restart of `network` creates a new namespace, which the servers must join.
  depends_on:
    network: {condition: service_started, restart: true}

x-broker: &broker
  <<: *server
  command: [broker]
  stop_grace_period: 30s
  healthcheck:
    # The alias does not resolve in a namespace that a restart of `network` has left behind.
    test: [CMD-SHELL, "raftmq cluster status --admin raftmq:$${RAFTMQ_ADMIN_LISTEN#*:}"]
    interval: 5s
    start_period: 1m

x-broker-environment: &broker-environment
  RAFTMQ_DATA_DIR: /data
  RAFTMQ_MEMBERS: 1=127.0.0.1:8182,2=127.0.0.1:8282,3=127.0.0.1:8382
  RAFTMQ_NAME_SERVERS: 127.0.0.1:8081
  RAFTMQ_LOAD_BALANCER: 127.0.0.1:10911
  # Enable access control before you publish a port on another interface.
  RAFTMQ_ALLOW_ANONYMOUS: "true"
  RAFTMQ_OPEN_CONSOLE: "true"

services:
  # This file defines no named listener, so the same addresses serve clients on the host and the other
  # servers. All servers therefore share the network namespace of this idle container, in which
  # 127.0.0.1 has the same ports as on the host. Each server can still be stopped on its own.
  network:
    <<: *raftmq
    entrypoint: [sh, -c, "trap exit TERM; read -r line"]
    stdin_open: true
    networks:
      default:
        aliases: [raftmq]
    ports:
      - 127.0.0.1:8081:8081 # name server: gRPC clients
      - 127.0.0.1:9876:9876 # remoting clients
      - 127.0.0.1:10911:10911 # load balancer: remoting and gRPC clients
      - 127.0.0.1:10909:10909 # VIP channel of remoting clients
      - 127.0.0.1:5672:5672 # JMS and AMQP clients
      - 127.0.0.1:8181:8181 # broker-1: gRPC clients
      - 127.0.0.1:8183-8184:8183-8184 # admin commands, console
      - 127.0.0.1:8281:8281 # broker-2: gRPC clients
      - 127.0.0.1:8283-8284:8283-8284 # admin commands, console
      - 127.0.0.1:8381:8381 # broker-3: gRPC clients
      - 127.0.0.1:8383-8384:8383-8384 # admin commands, console

  namesrv:
    <<: *server
    command: [namesrv]
    environment:
      RAFTMQ_LISTEN: 0.0.0.0:8081
      RAFTMQ_REMOTING_LISTEN: 0.0.0.0:9876
      RAFTMQ_HTTP_LISTEN: 0.0.0.0:8080
      # Brokers register without a certificate.
      RAFTMQ_ALLOW_PLAINTEXT: all

  load-balancer:
    <<: *server
    image: haproxy:3.4-alpine
    pull_policy: missing
    # The image's own signal waits for the clients to disconnect.
    stop_signal: SIGTERM
    volumes: ["./haproxy.cfg:/usr/local/etc/haproxy/haproxy.cfg:ro"]

  broker-1:
    <<: *broker
    environment:
      <<: *broker-environment
      RAFTMQ_NODE_ID: 1
      RAFTMQ_CLIENT_LISTEN: 0.0.0.0:8181
      RAFTMQ_CLIENT_ADVERTISE: 127.0.0.1:8181
      RAFTMQ_PEER_LISTEN: 127.0.0.1:8182
      RAFTMQ_ADMIN_LISTEN: 0.0.0.0:8183
      RAFTMQ_HTTP_LISTEN: 0.0.0.0:8184
    volumes: ["broker-1:/data"]

  broker-2:
    <<: *broker
    environment:
      <<: *broker-environment
      RAFTMQ_NODE_ID: 2
      RAFTMQ_CLIENT_LISTEN: 0.0.0.0:8281
      RAFTMQ_CLIENT_ADVERTISE: 127.0.0.1:8281
      RAFTMQ_PEER_LISTEN: 127.0.0.1:8282
      RAFTMQ_ADMIN_LISTEN: 0.0.0.0:8283
      RAFTMQ_HTTP_LISTEN: 0.0.0.0:8284
    volumes: ["broker-2:/data"]

  broker-3:
    <<: *broker
    environment:
      <<: *broker-environment
      RAFTMQ_NODE_ID: 3
      RAFTMQ_CLIENT_LISTEN: 0.0.0.0:8381
      RAFTMQ_CLIENT_ADVERTISE: 127.0.0.1:8381
      RAFTMQ_PEER_LISTEN: 127.0.0.1:8382
      RAFTMQ_ADMIN_LISTEN: 0.0.0.0:8383
      RAFTMQ_HTTP_LISTEN: 0.0.0.0:8384
    volumes: ["broker-3:/data"]

  prometheus:
    image: prom/prometheus:v3.17.0
    restart: unless-stopped
    ports: ["127.0.0.1:9090:9090"]
    volumes:
      - ./prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ../../grafana/alerts.yml:/etc/prometheus/alerts.yml:ro
      - prometheus:/prometheus

  grafana:
    image: grafana/grafana:13.2.3
    restart: unless-stopped
    ports: ["127.0.0.1:3000:3000"]
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/dashboards/overview.json
    volumes:
      - ./grafana-datasource.yml:/etc/grafana/provisioning/datasources/raftmq.yml:ro
      - ./grafana-dashboards.yml:/etc/grafana/provisioning/dashboards/raftmq.yml:ro
      - ../../grafana/dashboards:/etc/grafana/dashboards:ro
      - grafana:/var/lib/grafana

volumes:
  broker-1:
  broker-2:
  broker-3:
  prometheus:
  grafana:
