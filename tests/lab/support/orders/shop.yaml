# Balances the example stack by request. The stop signal ends each server at once. Rare health checks save CPU time.
x-health: &health {interval: 30s, start_period: 5m, start_interval: 1s}
x-update: &update {parallelism: 0, monitor: 100ms}

services:
  web:
    stop_signal: SIGKILL
    healthcheck: *health
    deploy: {update_config: *update, labels: {mesh.protocol: 3000/http}}
  app:
    stop_signal: SIGKILL
    healthcheck: *health
    deploy: {update_config: *update, labels: {mesh.protocol: 8000/http}}
  orders:
    stop_signal: SIGKILL
    healthcheck: *health
    deploy: {update_config: *update, labels: {mesh.protocol: 50051/grpc}}
  proxy: {healthcheck: *health}
  cache: {healthcheck: *health}
  db: {healthcheck: *health}
