#!/usr/bin/env bash
# help.sh EXAMPLE…: runs examples of the help beside a Docker with the ordinary containers web, db and api-1,
# and names those that fail. tests/it/docs/help_examples.rs finds the examples.
# shellcheck source=tests/pages/lib.bash
. "$(dirname "$0")/lib.bash"
# shellcheck source=tests/pages/docker-hosts.bash
. "$ROOT/tests/pages/docker-hosts.bash"

host_without_docker h1 198.18.0.1/24
[[ ! ${NETPIPE_TEST_ETCD35-} ]] || ln -s "$NETPIPE_TEST_ETCD35/etcdctl" h1/bin
on h1 netpipe setup >/dev/null
mkdir -p h1/etc/docker
echo '{"features": {"cdi": true}}' >h1/etc/docker/daemon.json # the default from Docker 28.2
start_docker h1
on h1 docker import "$WORK/image.tar" busybox >/dev/null
for name in web db api-1; do on h1 docker run -d --name $name busybox httpd -f -p 5432 >/dev/null; done
read -ra pids < <(on h1 docker inspect -f '{{.State.Pid}}' web db api-1 | xargs)

failures=0
for example; do
  if ! on h1 unshare --net --mount --uts "$ROOT/tests/pages/help-example.bash" "$example" "${pids[@]}" &>output; then
    printf 'FAIL %s\n%s\n' "$example" "$(tail -n 20 output)"
    failures=$((failures + 1))
  fi
done
((failures == 0))
