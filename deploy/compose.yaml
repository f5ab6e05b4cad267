# Three members on one machine, which form an encrypted cluster from one secret. See docs/operating/install.md.
name: zmesh

x-member: &member
  image: zmesh:0.5.0
  pull_policy: never
  environment:
    ZMESH_CLUSTER_SECRET: ${ZMESH_CLUSTER_SECRET:?generate it into deploy/.env, see docs/operating/install.md}
    # Each member's name is its host name.
    ZMESH_PEERS: n1@tcp://n1:7700,n2@tcp://n2:7700,n3@tcp://n3:7700
  # The ports are published only on the host's loopback interface. Add certificates before you change that.
  command: [serve, --http, "*:7780", --redis, "*:6379", --require-tokens, --allow-plaintext]
  healthcheck:
    # The image has no HTTP client.
    test:
      - CMD
      - bash
      - -c
      - exec 3<>/dev/tcp/127.0.0.1/7780 && printf 'GET /readyz HTTP/1.0\r\n\r\n' >&3 && grep -q '^HTTP/1.. 200' <&3
    interval: 5s
    start_period: 5m
  restart: unless-stopped
  # Allows time to transfer leadership and close the WAL.
  stop_grace_period: 15s
  # zmesh reads this limit and plans within it: see docs/operating/size.md.
  mem_limit: 6g
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

services:
  n1:
    <<: *member
    hostname: n1
    ports: ["127.0.0.1:7780:7780", "127.0.0.1:6379:6379"]
    volumes: ["n1:/data"]
  n2:
    <<: *member
    hostname: n2
    ports: ["127.0.0.1:7781:7780", "127.0.0.1:6380:6379"]
    volumes: ["n2:/data"]
  n3:
    <<: *member
    hostname: n3
    ports: ["127.0.0.1:7782:7780", "127.0.0.1:6381:6379"]
    volumes: ["n3:/data"]

volumes:
  n1:
  n2:
  n3:
