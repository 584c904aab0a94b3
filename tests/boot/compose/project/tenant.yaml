# `netpipe network add` has created the tenant.
networks:
  front: !override { name: app_front, external: true }
  back: !override { name: app_back, external: true }
