# Laid over the other file.
version: "3.12"
services:
  web:
    image: mesh/whoami:2
    command: other
    environment: {RATE: 2, ADDED: x}
    ports: ["8080:8000", "81:81"]
    volumes: ["newer:/data"]
    networks: {front: {aliases: [store]}, back: }
    secrets: [{source: key, target: renamed}]
    dns: [192.0.2.54]
    ulimits: {nproc: 100}
    labels: {tier: back}
    deploy: {replicas: 0, update_config: {parallelism: 5}, placement: {constraints: [node.hostname != n3]}}
  extra: {image: "mesh/whoami:1", networks: [back]}
networks: {back: {driver: overlay}}
volumes: {newer: }
