# A cluster of three members: `docker compose up --detach`. docs/using/quickstart.md describes the variables.
#
# Programs on this machine connect to the published ports, which listen only on 127.0.0.1 because authentication is off.
# Containers join the network `clients` and connect by name (n1:7379). The peer port listens only on the network `peers`,
# which has no connection to the outside.

x-hardened: &hardened
  image: ${NEZHA_IMAGE:-nezha:dev}
  # No registry has this image, and Compose would print errors before it builds.
  pull_policy: never
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  # Removes /dev/shm, so that only the volumes are writable.
  ipc: none
  # Up to 500 threads may wait for the disk.
  pids_limit: 1024
  logging:
    driver: json-file
    options: {max-size: 10m, max-file: "3"}

x-node: &node
  <<: *hardened
  restart: unless-stopped
  mem_limit: ${NEZHA_MEMORY:-2g}
  # No limit by default, because Docker refuses one that exceeds the host's CPUs.
  cpus: ${NEZHA_CPUS:-0}
  # When it stops, kvd completes requests for at most 10 s (--shutdown-timeout), and then closes its files.
  stop_grace_period: 30s

x-cluster: &cluster
  KVD_INITIAL_CLUSTER: n1=n1.peers:7380,n2=n2.peers:7380,n3=n3.peers:7380
  # Encrypts the connections between members. Certificates also authenticate them: docs/operating/security.md.
  KVD_PEER_AUTO_TLS: "true"
  # Only the members and this machine reach the network `peers`.
  KVD_INSECURE: "true"
  # After `kvctl auth enable`, the peer ports serve only those who have this file. The first member creates it.
  KVD_PEER_SECRET_FILE: /secret/peer-secret

x-tool: &tool
  <<: *hardened
  entrypoint: [kvctl]
  # Compose takes each variable without a value from its own environment.
  environment: &client
    KVCTL_ENDPOINTS: n1:7379,n2:7379,n3:7379
    KVCTL_USER:
    KVCTL_PASSWORD:
  networks: [clients]
  # Replaces the image's volume, which would remain after each run.
  tmpfs: [/data]
  mem_limit: 1g
  healthcheck: {disable: true}

services:
  n1:
    <<: *node
    # Builds the image of all services. Several services would build it concurrently.
    build: {context: ., dockerfile: deploy/Dockerfile}
    environment: {<<: *cluster, KVD_NAME: n1, KVD_LISTEN_PEER: "n1.peers:7380", KVD_ADVERTISE_CLIENT: "n1:7379"}
    networks: {clients: {}, peers: {aliases: [n1.peers]}}
    ports: ["127.0.0.1:${NEZHA_PORT_N1:-7379}:7379"]
    volumes: ["n1:/data", "secret:/secret"]

  n2:
    <<: *node
    environment: {<<: *cluster, KVD_NAME: n2, KVD_LISTEN_PEER: "n2.peers:7380", KVD_ADVERTISE_CLIENT: "n2:7379"}
    networks: {clients: {}, peers: {aliases: [n2.peers]}}
    ports: ["127.0.0.1:${NEZHA_PORT_N2:-7380}:7379"]
    volumes: ["n2:/data", "secret:/secret"]

  n3:
    <<: *node
    environment: {<<: *cluster, KVD_NAME: n3, KVD_LISTEN_PEER: "n3.peers:7380", KVD_ADVERTISE_CLIENT: "n3:7379"}
    networks: {clients: {}, peers: {aliases: [n3.peers]}}
    ports: ["127.0.0.1:${NEZHA_PORT_N3:-7381}:7379"]
    volumes: ["n3:/data", "secret:/secret"]

  # Replaces a permanently lost member, as in docs/operating/recovery.md.
  # Add it with the addresses below, and then run:
  # docker compose --profile spare up --detach --no-deps n4
  n4:
    <<: *node
    profiles: [spare]
    environment:
      KVD_NAME: n4
      KVD_LISTEN_PEER: n4.peers:7380
      KVD_ADVERTISE_CLIENT: n4:7379
      KVD_JOIN: n1.peers:7380,n2.peers:7380,n3.peers:7380
      KVD_PEER_AUTO_TLS: "true"
      KVD_INSECURE: "true"
      KVD_PEER_SECRET_FILE: /secret/peer-secret
    networks: {clients: {}, peers: {aliases: [n4.peers]}}
    ports: ["127.0.0.1:${NEZHA_PORT_N4:-7382}:7379"]
    volumes: ["n4:/data", "secret:/secret"]

  # Usage: docker compose run --rm kvctl status
  kvctl:
    <<: *tool
    profiles: [tools]

  # The continuous backup. `make up` starts it if NEZHA_BACKUP is set, from which deploy/compose.sh derives the URL or the folder.
  backup:
    <<: *tool
    profiles: [backup]
    restart: unless-stopped
    cpus: ${NEZHA_CPUS:-0}
    stop_grace_period: 30s
    tmpfs: ["/data:ro"]
    entrypoint: [kvctl, backup]
    command: [run, "${NEZHA_BACKUP_URL:-/backup}", "--retention=${NEZHA_BACKUP_RETENTION:-7d}"]
    environment:
      <<: *client
      AWS_ACCESS_KEY_ID:
      AWS_SECRET_ACCESS_KEY:
      AWS_SESSION_TOKEN:
      AWS_REGION:
      AWS_ENDPOINT:
      AWS_ALLOW_HTTP:
      AWS_TIMEOUT:
      AWS_CHECKSUM_ALGORITHM:
    # Not a named volume, which `down --volumes` would delete together with the data of the members.
    volumes: ["${NEZHA_BACKUP_FOLDER:-/dev/null}:/backup"]

  # Loads records and runs the workloads A to F. Usage: docker compose run --rm ycsb
  ycsb:
    <<: *tool
    profiles: [ycsb]
    command: >-
      bench ycsb all --threads ${YCSB_THREADS:-64} -p maxexecutiontime=${YCSB_SECONDS:-10}
      -p recordcount=${YCSB_RECORDS:-10000} -p fieldcount=1 -p fieldlength=${YCSB_BYTES:-16384}
    depends_on:
      n1: {condition: service_healthy}
      n2: {condition: service_healthy}
      n3: {condition: service_healthy}

  # Usage: docker compose --profile monitoring up --detach. Grafana is at http://127.0.0.1:3000.
  prometheus:
    image: prom/prometheus:v3.5.0
    profiles: [monitoring]
    networks: [clients]
    volumes: ["./deploy/monitoring:/etc/prometheus:ro"]

  grafana:
    image: grafana/grafana:12.1.0
    profiles: [monitoring]
    networks: [clients]
    ports: ["127.0.0.1:3000:3000"]
    environment: {GF_AUTH_ANONYMOUS_ENABLED: "true", GF_AUTH_ANONYMOUS_ORG_ROLE: Viewer}
    volumes:
      - ./deploy/monitoring/grafana.yml:/etc/grafana/provisioning/datasources/nezha.yml:ro
      - ./deploy/monitoring/dashboards.yml:/etc/grafana/provisioning/dashboards/nezha.yml:ro
      - ./deploy/monitoring/dashboard.json:/dashboards/nezha.json:ro

networks:
  clients: {}
  peers:
    internal: true
    # A fixed subnet, so that a reconnected member can get its previous address.
    ipam:
      config:
        - subnet: ${NEZHA_PEERS_SUBNET:-10.239.79.0/24}

volumes:
  n1: {}
  n2: {}
  n3: {}
  n4: {}
  secret: {}
