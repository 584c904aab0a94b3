//! Compose projects whose networks share a tenant.

use super::absence::kill_agent_and_dns;
use super::entry_points::run_script;
use super::tenant_names::{start_agent, start_fixture_with_docker};
use crate::checkout::require_env_var;

const PROJECT: &str = r#"
set -x
compose() {
  "$compose" -p "$1" -f - "${@:2}" <<END
x-all: &all {image: local/busybox, stop_signal: SIGKILL}
services:
  app: *all
  other: {<<: *all, profiles: [tools]}
  api: {<<: *all, profiles: [tools], labels: {netpipe.service: orders}}
  db:
    <<: *all
    hostname: $1
    command: httpd -f -h /etc
    labels: {netpipe.in: '80 from app, 80 from orders'}
    networks: {default: {aliases: [sql]}}
networks:
  default: {name: $1, external: true}
END
}
soon() { local end=$((SECONDS + 40)); until "$@"; do ((SECONDS < end)) || return; sleep 0.1; done; }
never() { if "$@"; then false; fi; }
gets() { test "$(docker exec "$1" timeout 2 wget -qO- "$2/hostname")" = "$3"; }
finds() { docker exec "$1" timeout 5 nslookup -type=a "$2.netpipe.internal." | grep ^Name; }
is_gone() { never finds test-app-1 db.test; }
"#;

const STOPS: &str = r#"
for name in live test edge; do $netpipe network add $name --tenant acme; soon docker network inspect $name; done
compose live up -d
compose test create
compose test run --rm -T app sh -c '! nslookup -type=a db.netpipe.internal.'
compose test start app
soon gets test-app-1 db.live live
never finds test-app-1 db
compose edge up -d app
soon gets edge-app-1 db live

compose test start db
soon gets test-app-1 sql test
for service in app api; do
  compose test run -d --name job-$service $service
  soon gets job-$service db test
done
test "$($netpipe dns app | grep -cw test)" = 1
$netpipe exec app.test -- true
compose test run -d --name job-other other
docker commit job-app forged
docker run -d --name forger --network test forged
soon finds forger forger
for client in job-other forger; do never gets $client db test; done

compose test rm -sf db
soon is_gone
for name in db sql; do never finds test-app-1 $name; never finds forger $name; done
"#;

const RESTARTED: &str = r#"
soon gets test-app-1 db.live live
never finds test-app-1 sql
compose live up -d api
never sh -c "$netpipe status | grep 'Compose project'"
compose test up -d api
soon sh -c "$netpipe status | grep '^warning.*live.*test.*service .orders'"
"#;

fn projects_keep_their_names(docker: &str) {
    let site = start_fixture_with_docker(Some(require_env_var(docker)));
    let start = format!("compose={}{PROJECT}", require_env_var("NETPIPE_TEST_COMPOSE"));
    let mut first = start_agent(&site);
    run_script(&site, &[&start, STOPS].concat());
    kill_agent_and_dns(&site, &mut first);
    let _second = start_agent(&site);
    run_script(&site, &[&start, RESTARTED].concat());
}

#[test]
fn names_are_scoped_to_their_project_and_jobs_get_their_services_access() {
    projects_keep_their_names("NETPIPE_TEST_DOCKER28");
}

#[test]
fn names_are_scoped_to_their_project_before_docker_28() {
    projects_keep_their_names("NETPIPE_TEST_DOCKER20");
}
