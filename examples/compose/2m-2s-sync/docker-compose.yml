# Two name servers, and two masters with a synchronous slave each: an acknowledged message is on two brokers.
#
#   docker compose up -d --wait  # the console is at http://localhost:8080/
#   docker compose run --rm rocketctl cluster list
#   docker compose run --rm rocketctl send --topic hello --body world --count 3
#   docker compose run --rm rocketctl consume --topic hello --from-first --count 3
#   docker compose down          # -v deletes the volumes, and with them the messages
#
# Build the images mqnamesrv, mqbroker and rocketctl in the repository's root directory, or set IMAGES and TAG:
# docker build --target mqnamesrv -t rocketcluster/mqnamesrv:dev .
#
# The name servers for a client
# - in a container of the network "rocketmq": namesrv-0:9876;namesrv-1:9876
# - on a Linux host: 172.29.76.11:9876;172.29.76.12:9876
# - elsewhere: HOST:9876;HOST:9886, after a start with ADVERTISED_IP set to this host's address

x-after-name-servers: &after-name-servers
  namesrv-0: {condition: service_healthy}
  namesrv-1: {condition: service_healthy}

x-namesrv: &namesrv
  image: ${IMAGES:-rocketcluster}/mqnamesrv:${TAG:-dev}
  command: [-c, /etc/rocketmq/namesrv.conf]
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-broker: &broker
  image: ${IMAGES:-rocketcluster}/mqbroker:${TAG:-dev}
  command: [-c, /etc/rocketmq/broker.properties]
  environment:
    # The address for clients outside this network; empty: the container's own address.
    ROCKETMQ_BROKER_IP1: ${ADVERTISED_IP:-}
  depends_on: *after-name-servers
  restart: unless-stopped
  stop_grace_period: 90s # the broker refuses sends, lets its slave copy the last messages, and flushes
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

services:
  namesrv-0:
    <<: *namesrv
    ports: ["9876:9876"]
    volumes: [./conf/namesrv.conf:/etc/rocketmq/namesrv.conf:ro, namesrv-0:/data]
    networks: {rocketmq: {ipv4_address: 172.29.76.11}}
  namesrv-1:
    <<: *namesrv
    ports: ["9886:9876"]
    volumes: [./conf/namesrv.conf:/etc/rocketmq/namesrv.conf:ro, namesrv-1:/data]
    networks: {rocketmq: {ipv4_address: 172.29.76.12}}

  # Published ports: the main port, the VIP channel port (two below it), and the replication port (one above it).
  broker-a:
    <<: *broker
    ports: ["10909:10909", "10911:10911", "10912:10912"]
    volumes: [./conf/broker-a.properties:/etc/rocketmq/broker.properties:ro, broker-a:/data]
    networks: {rocketmq: {ipv4_address: 172.29.76.21}}
  broker-a-s:
    <<: *broker
    ports: ["10919:10919", "10921:10921", "10922:10922"]
    volumes: [./conf/broker-a-s.properties:/etc/rocketmq/broker.properties:ro, broker-a-s:/data]
    networks: {rocketmq: {ipv4_address: 172.29.76.22}}
  broker-b:
    <<: *broker
    ports: ["10929:10929", "10931:10931", "10932:10932"]
    volumes: [./conf/broker-b.properties:/etc/rocketmq/broker.properties:ro, broker-b:/data]
    networks: {rocketmq: {ipv4_address: 172.29.76.23}}
  broker-b-s:
    <<: *broker
    ports: ["10939:10939", "10941:10941", "10942:10942"]
    volumes: [./conf/broker-b-s.properties:/etc/rocketmq/broker.properties:ro, broker-b-s:/data]
    networks: {rocketmq: {ipv4_address: 172.29.76.24}}

  # Like the brokers, it asks for no password.
  console:
    image: ${IMAGES:-rocketcluster}/rocketctl:${TAG:-dev}
    command: [console, "--namesrv=namesrv-0:9876;namesrv-1:9876", "--listen=0.0.0.0:8080", --allow-changes]
    ports: ["8080:8080"]
    depends_on: *after-name-servers
    restart: unless-stopped
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    networks: {rocketmq: {ipv4_address: 172.29.76.31}}

  # For single commands: docker compose run --rm rocketctl COMMAND
  rocketctl:
    image: ${IMAGES:-rocketcluster}/rocketctl:${TAG:-dev}
    profiles: [tools]
    environment: {NAMESRV_ADDR: "namesrv-0:9876;namesrv-1:9876"}
    networks: [rocketmq]

networks:
  rocketmq:
    name: rocketmq
    # Fixed addresses, because message ids contain them: a broker keeps its address when its container is created again.
    ipam: {config: [{subnet: 172.29.76.0/24}]}

volumes:
  namesrv-0:
  namesrv-1:
  broker-a:
  broker-a-s:
  broker-b:
  broker-b-s:
