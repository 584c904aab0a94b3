# The recipe of docs/compose-networks.md: a tenant for each network.
networks:
  default:
    driver: netpipe
    driver_opts: {tenant: "${COMPOSE_PROJECT_NAME}_default"}
    ipam: {driver: netpipe}
  back:
    driver: netpipe
    driver_opts: {tenant: "${COMPOSE_PROJECT_NAME}_back"}
    ipam: {driver: netpipe}
