# Three nodes on one Docker host. Build the image first (cluster/Dockerfile), then:
#   FIRST_START=new docker compose -f cluster/compose.yaml up --detach --wait    # only to form the cluster
#   docker compose -f cluster/compose.yaml up --detach --wait
name: raftkv

x-node: &node
  image: raftkv:local
  pull_policy: never  # there is no published image
  environment:
    RAFTKV_DATA_DIR: /var/lib/raftkv/data
    RAFTKV_LISTEN_CLIENT: 0.0.0.0:2379
    RAFTKV_LISTEN_PEER: 0.0.0.0:2380
    RAFTKV_INITIAL_CLUSTER: n1=n1:2380,n2=n2:2380,n3=n3:2380
    # With `existing`, a node without data waits for the cluster and never forms a new one.
    RAFTKV_INITIAL_CLUSTER_STATE: ${FIRST_START:-existing}
    RAFTKV_REJOIN: "true"
  restart: unless-stopped
  stop_grace_period: 30s
  healthcheck:
    test: [CMD, raftkv, endpoint, health]
    interval: 10s
    timeout: 10s
    start_period: 1m
    start_interval: 1s
  # Each node gets a volume on /tmp, where `lost-writes` and `snapshot status -` make copies that may not fit in memory.
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

services:
  n1:
    <<: *node
    command: [node, --name, n1, --advertise-client, "n1:2379", --advertise-peer, "n1:2380"]
    volumes: ["n1:/var/lib/raftkv", "n1-tmp:/tmp"]
    ports: ["127.0.0.1:2379:2379"]
  n2:
    <<: *node
    command: [node, --name, n2, --advertise-client, "n2:2379", --advertise-peer, "n2:2380"]
    volumes: ["n2:/var/lib/raftkv", "n2-tmp:/tmp"]
    ports: ["127.0.0.1:2381:2379"]
  n3:
    <<: *node
    command: [node, --name, n3, --advertise-client, "n3:2379", --advertise-peer, "n3:2380"]
    volumes: ["n3:/var/lib/raftkv", "n3-tmp:/tmp"]
    ports: ["127.0.0.1:2383:2379"]

volumes:
  n1:
  n2:
  n3:
  # These have names, because each `docker compose down` would leave anonymous volumes behind.
  n1-tmp:
  n2-tmp:
  n3-tmp:
