# Everything that a stack may have, in long and in short.
version: "3.12"

x-logging: &logging
  logging: {driver: json-file, options: {max-size: 10m, max-file: 3}}

services:
  web:
    <<: *logging
    image: mesh/whoami:1
    entrypoint: /bin/sh -c
    command: serve --name "a shop" 'it''s' a\ b "c\"d"
    hostname: "{{.Node.Hostname}}"
    user: "1000:1000"
    working_dir: /srv
    init: true
    tty: true
    stdin_open: true
    read_only: true
    restart: unless-stopped
    stop_signal: SIGINT
    stop_grace_period: 1m30s
    env_file: full.env
    environment:
      RATE: 1.10
      OCTAL: 0440
      EMPTY_SET: ""
      MESHCTL_SURELY_UNSET:
      PRICE: $$5
      GREETING: ${MESHCTL_SURELY_UNSET:-hello} ${MESHCTL_SURELY_UNSET}
    labels: [tier=front, plain]
    ports:
      - "8080:80"
      - "5300-5302:53/udp"
      - "9000-9001:90"
      - 3000
      - {target: 443, published: 8443, protocol: tcp, mode: host}
    volumes:
      - data:/data
      - ./conf:/etc/conf:ro,rslave
      - shared:/shared:nocopy
      - /cache
      - {type: tmpfs, target: /tmp, tmpfs: {size: 1000000}}
      - {type: volume, source: outside, target: /outside, read_only: true, volume: {nocopy: true}}
    networks:
      front: {aliases: [www, shop]}
      partner:
    secrets:
      - key
      - {source: given, target: /etc/given, uid: "5", gid: "6", mode: 0400}
    configs:
      - {source: app, target: /etc/app.conf}
    extra_hosts: ["db:192.0.2.1", "six=[2001:db8::1]"]
    dns: 192.0.2.53
    dns_search: [example.org, example.com]
    sysctls: {net.core.somaxconn: 1024}
    cap_add: [net_admin, CAP_SYS_TIME]
    cap_drop: [ALL]
    ulimits:
      nproc: 65535
      nofile: {soft: 1024, hard: 4096}
    healthcheck:
      test: curl -f http://localhost/
      interval: 10s
      timeout: 500ms
      retries: 3
      start_period: 1m
      start_interval: 1s
    deploy:
      replicas: 3
      endpoint_mode: vip
      labels: {mesh.drain: 30s}
      placement:
        constraints: [node.role == worker, "node.labels.zone != a"]
        preferences: [{spread: node.labels.zone}]
        max_replicas_per_node: 2
      update_config:
        {parallelism: 2, delay: 3s, order: start-first, failure_action: rollback, monitor: 6s, max_failure_ratio: 0.3}
      rollback_config: {parallelism: 0}
      restart_policy: {condition: on-failure, delay: 2s, max_attempts: 3, window: 1m}
      resources:
        limits: {cpus: "0.50", memory: 64M, pids: 100}
        reservations:
          cpus: "0.25"
          memory: 32m
          generic_resources: [{discrete_resource_spec: {kind: gpu, value: 2}}]
  agent:
    image: mesh/whoami:1
    healthcheck: {disable: true}
    deploy: {mode: global}
  once:
    image: mesh/whoami:1
    command: [run, "twice and more"]
    restart: "on-failure:4"
    deploy: {mode: replicated-job, replicas: 3}

networks:
  front:
    driver_opts: {com.docker.network.driver.mtu: 1400}
    ipam: {config: [{subnet: 10.90.0.0/24}]}
    attachable: true
    internal: true
    labels: {tier: front}
  partner: {external: true, name: partner-net}
  unused:

volumes:
  data: {driver: local, driver_opts: {type: nfs, o: "addr=192.0.2.9"}, labels: {keep: "yes"}}
  shared:
  outside: {external: true}

secrets:
  key: {file: ./full.env}
  given: {external: true}

configs:
  app: {file: full.env, name: app-v2, template_driver: golang}
