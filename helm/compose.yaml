# One Heliograph server with automatic HTTPS. See docs/guides/one-server.md.
#
#   echo DOMAIN=relay.example.org > .env
#   docker compose up --detach
name: heliograph

services:
  heliograph:
    image: heliograph
    # No image is published, so never pull one of this name from a registry.
    pull_policy: never
    build:
      context: ..
      dockerfile: helm/Dockerfile
    command: [serve, --domain, "${DOMAIN:?write DOMAIN=relay.example.org into the file .env}"]
    # Set any other configuration key here, as HELIOGRAPH_SECTION__KEY.
    environment:
      HELIOGRAPH_CLIENT__LISTEN: 0.0.0.0:443
      # The host cannot reach the container's loopback address. `ports` keeps the console private.
      HELIOGRAPH_ADMIN__LISTEN: 0.0.0.0:7401
      HELIOGRAPH_ADMIN__ALLOW_PLAINTEXT: "true"
    ports:
      - "443:443"
      - "127.0.0.1:7401:7401"
    volumes:
      - data:/var/lib/heliograph
    working_dir: /var/lib/heliograph
    restart: unless-stopped
    # Longer than the default `shutdown.timeout` of 20 s.
    stop_grace_period: 30s
    healthcheck:
      test: [CMD, /usr/bin/heliograph, cluster, status]
      start_period: 2m
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    sysctls:
      # Lets the image's unprivileged user listen on port 443 inside the container.
      net.ipv4.ip_unprivileged_port_start: 443

volumes:
  data:
