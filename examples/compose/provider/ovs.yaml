# Beside a compose.yaml, for bridges of Open vSwitch: its database's socket for the sidecar, at the
# path that it has on the host, for the records name it.
#   docker compose -f compose.yaml -f ../ovs.yaml up -d
services:
  netpipe:
    environment: [OVS_RUNDIR]
    volumes:
      - ${OVS_RUNDIR:-/var/run/openvswitch}:${OVS_RUNDIR:-/var/run/openvswitch}
