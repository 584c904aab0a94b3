#!/bin/bash
# The service `proxy`: a UDP echo server and nginx. The container ends when nginx does.
socat -b 65000 UDP6-RECVFROM:7,ipv6only=0,fork PIPE &
nginx -c /project/proxy.conf
