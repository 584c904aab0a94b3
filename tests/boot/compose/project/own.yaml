# The project creates its tenant itself.
x-network: &network
  driver: netpipe
  driver_opts: { tenant: app }
  ipam: { driver: netpipe }

networks:
  front: *network
  back: *network
