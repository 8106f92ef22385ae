# Each service prints one line. `slow` becomes healthy only after it has used up its retries and `seed` has called it.
x-base: &base {image: "probe:1", stop_grace_period: 1s, networks: [app.net]}
networks: {app.net: {attachable: "${ATTACHABLE:-false}"}}
services:
  web:
    <<: *base
    container_name: box
    entrypoint:
      - sh
      - -ec
      # httpd takes only a numeric address, so wget resolves the name.
      - set -- $$(wget http://web/ 2>&1 | grep -oE '[0-9.]+:80'); httpd -p $$1 -h /www; echo web bound; exec sleep 1d
    healthcheck: {test: "wget -qO- http://web/ && wget -qO- http://box/", interval: 1s, retries: 60}
    restart: "no"
  slow:
    <<: *base
    entrypoint:
      - sh
      - -c
      - until grep -qs xxx /checks; do sleep 0.1; done; echo slow waited; exec httpd -fvv -h /www 2>/requests
    healthcheck: {test: "printf x >>/checks; grep -q url /requests", interval: 200ms, retries: 1}
  seed:
    <<: *base
    entrypoint: []
    command: [sh, -c, 'until wget -qO/page http://slow/ 2>/error; do sleep 0.2; done; echo "seed $$NAME"']
    environment: {NAME: "${RELEASE:-1}.{{ .Ext }}"}
    depends_on: {web: {condition: service_healthy}, slow: {condition: service_started}}
  cleared: {<<: *base, entrypoint: [], depends_on: [seed]}
