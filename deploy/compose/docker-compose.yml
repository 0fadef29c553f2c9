# Three controllers and three workers on one machine; README.md shows what to do with them. Needs Compose 1.29 or later.

x-drigs: &drigs
  image: drigs
  restart: unless-stopped
  networks: [cluster]
  depends_on:
    token:
      condition: service_completed_successfully
  logging: &logging
    driver: json-file
    options: {max-size: 10m, max-file: "3"}

# What every container knows, so that `docker-compose exec controller-1 drigs jobs` needs no flags. The names are those of
# the containers: unlike a service's, they are found again after `docker network disconnect` and `connect`.
x-environment: &environment
  DRIGS_CONTROLLERS: drigs-controller-1:7070,drigs-controller-2:7070,drigs-controller-3:7070
  DRIGS_TOKEN_FILE: /run/drigs/token

x-controller: &controller
  <<: *drigs
  command: [controller]
  healthcheck:
    test: [CMD, drigs, status, --stale, --controllers, "127.0.0.1:7070"]
    interval: 5s
    timeout: 3s
    retries: 3
    start_period: 10s

x-controller-environment: &controller-environment
  <<: *environment
  DRIGS_PEERS: 1=drigs-controller-1:7070,2=drigs-controller-2:7070,3=drigs-controller-3:7070
  DRIGS_LISTEN: 0.0.0.0:7070
  DRIGS_HTTP: 0.0.0.0:8000

x-worker: &worker
  <<: *drigs
  command:
    - worker
    # The image has no root, and this lab is for all of its users.
    - --run-as=agent
    - --cpus=${DRIGS_LAB_CPUS:-4}
    - --memory=${DRIGS_LAB_MEMORY:-4G}
    - --gpus=${DRIGS_LAB_GPUS:-simulated:2xT4}
  environment:
    <<: *environment
    DRIGS_JOIN: drigs-controller-1:7070,drigs-controller-2:7070,drigs-controller-3:7070
  # Reaps what the agent inherits when a supervisor of jobs ends.
  init: true

services:
  # Makes the cluster's secret once, or takes yours, of at least 20 characters: DRIGS_TOKEN=… docker-compose up -d
  token:
    image: drigs
    build: ../..
    container_name: drigs-token
    network_mode: none
    environment:
      DRIGS_TOKEN: ${DRIGS_TOKEN:-}
    entrypoint: [/bin/sh, -euc]
    command:
      - |
        umask 077
        cd /run/drigs
        if [ -n "$$DRIGS_TOKEN" ]; then
          printf '%s\n' "$$DRIGS_TOKEN" > token.new
        elif [ ! -s token ]; then
          od -An -vtx1 -N32 /dev/urandom | tr -d ' \n' > token.new
        fi
        [ ! -s token.new ] || mv token.new token
    volumes: ["token:/run/drigs"]
    logging: *logging

  controller-1:
    <<: *controller
    container_name: drigs-controller-1
    hostname: controller-1
    environment: {<<: *controller-environment, DRIGS_ID: "1", DRIGS_GATEWAY_URL: "https://127.0.0.1:61001"}
    volumes: ["token:/run/drigs:ro", "controller-1:/var/lib/drigs"]
    ports: ["127.0.0.1:7071:7070", "127.0.0.1:8001:8000", "127.0.0.1:61001:61000"]

  controller-2:
    <<: *controller
    container_name: drigs-controller-2
    hostname: controller-2
    environment: {<<: *controller-environment, DRIGS_ID: "2", DRIGS_GATEWAY_URL: "https://127.0.0.1:61002"}
    volumes: ["token:/run/drigs:ro", "controller-2:/var/lib/drigs"]
    ports: ["127.0.0.1:7072:7070", "127.0.0.1:8002:8000", "127.0.0.1:61002:61000"]

  controller-3:
    <<: *controller
    container_name: drigs-controller-3
    hostname: controller-3
    environment: {<<: *controller-environment, DRIGS_ID: "3", DRIGS_GATEWAY_URL: "https://127.0.0.1:61003"}
    volumes: ["token:/run/drigs:ro", "controller-3:/var/lib/drigs"]
    ports: ["127.0.0.1:7073:7070", "127.0.0.1:8003:8000", "127.0.0.1:61003:61000"]

  worker-1:
    <<: *worker
    container_name: drigs-worker-1
    hostname: worker-1
    volumes: ["token:/run/drigs:ro", "worker-1:/var/lib/drigs"]

  worker-2:
    <<: *worker
    container_name: drigs-worker-2
    hostname: worker-2
    volumes: ["token:/run/drigs:ro", "worker-2:/var/lib/drigs"]

  worker-3:
    <<: *worker
    container_name: drigs-worker-3
    hostname: worker-3
    volumes: ["token:/run/drigs:ro", "worker-3:/var/lib/drigs"]

networks:
  cluster:
    name: drigs

volumes:
  token:
  controller-1:
  controller-2:
  controller-3:
  worker-1:
  worker-2:
  worker-3:
