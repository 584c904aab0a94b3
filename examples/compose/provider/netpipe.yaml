# The sidecar that Compose projects extend: its hooks run netpipe, on the host's network and
# among the host's processes. It needs
#   NET_ADMIN   to make links and addresses
#   SYS_ADMIN   to enter the network namespaces of the other containers
#   SYS_PTRACE  to open those of containers that have more capabilities than it has
#   NET_RAW     to announce new addresses to the neighbours
# and nothing else. netpipe writes settings below /proc/sys/net, which Docker keeps read-only in
# a container (systempaths), and AppArmor's profile for containers lets nobody do any of it.
services:
  netpipe:
    image: ${NETPIPE_IMAGE:-busybox}
    # Waits for the last hook, and then undoes the hooks that the project no longer has.
    command:
      - sh
      - -c
      - echo $$$$ >/run/sidecar/pid && NETPIPE_SIDECAR=main /usr/local/bin/netpipe wait -i lo && exec tail -f /dev/null
    tmpfs: [/run/sidecar]
    network_mode: host
    pid: host
    init: true
    cap_drop: [ALL]
    cap_add: [NET_ADMIN, SYS_ADMIN, SYS_PTRACE, NET_RAW]
    security_opt: [systempaths=unconfined, apparmor=unconfined]
    volumes:
      # The program is static, so the image needs only a shell for the hooks.
      - type: bind
        source: ${NETPIPE_PROGRAM:-/usr/local/bin/netpipe}
        target: /usr/local/bin/netpipe
        read_only: true
      # It comes first on the PATH, and reports a hook's failure.
      - { type: bind, source: ./netpipe-hook, target: /usr/local/sbin/netpipe, read_only: true }
      - ${DOCKER_SOCK:-/var/run/docker.sock}:/var/run/docker.sock
      # The settings and the records of the host's own netpipe, the provider above all.
      - ${NETPIPE_SETUP_ROOT:-}/etc/netpipe:/etc/netpipe:ro
      - ${NETPIPE_STATE_DIR:-/var/lib/netpipe}:${NETPIPE_STATE_DIR:-/var/lib/netpipe}
    # Taken over from the shell, if they are set there: what netpipe on the host knows as well. A
    # container on the host's network has the host's name by itself.
    environment: [NETPIPE_STATE_DIR, NETPIPE_HOST, NETPIPE_LOG]
