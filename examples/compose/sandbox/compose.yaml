# A sandbox that reaches one API and nothing else: no other site, no machine of the LAN, no other container,
# and no other DNS name. Set API to the name and port of yours.
#
#   netpipe network add sandbox --tenant sandbox --subnet 10.9.0.0/24 --in none --out none
#   docker compose up -d
#   docker compose exec sandbox wget -qO- https://api.github.com/zen
#   docker compose exec sandbox wget -qO- https://example.com     # fails: bad address
#   netpipe denied                                                # shows example.com
services:
  sandbox:
    image: ${IMAGE:-busybox}
    command: sleep infinity
    stop_signal: SIGKILL
    labels:
      # This replaces the network's `out`. The network's `in` keeps other containers out.
      netpipe.out: ${API:-api.github.com:443}

networks:
  default: { name: sandbox, external: true }
