# A Pi-hole that is a machine of the LAN, with an address from the LAN's DHCP server. Reserve that
# address there: the container keeps its MAC address. NIC is the host's interface in the LAN.
#
#   NIC=eth0 docker compose up -d
#   netpipe dhcp list
services:
  pihole:
    image: ${IMAGE:-pihole/pihole}
    container_name: pihole
    restart: unless-stopped
    network_mode: none
    devices: [netpipe/net=label]
    labels:
      # Without the shim, the host itself cannot reach a macvlan.
      netpipe.attach: macvlan:${NIC:-eth0} dhcp --host-shim
    environment:
      FTLCONF_dns_listeningMode: all
    volumes: ["pihole:/etc/pihole"]

volumes:
  pihole:
