//! Running containers keep their DNS through an upgrade and a rollback, and return to Docker's after an uninstall.

use super::requests::{
    AGENTLESS_CLIENTS, ALL_CLIENTS, LOCAL_BACKEND_IP, PUBLIC_DNS_NAME, ResponseGrade,
    WILDCARD_DNS_ADDRESS,
};
use super::scene::SiteUnderLoad;
use super::{STOP_AGENT, VICTIMS, restarts_and_kills};
use crate::machine::Machine;
use crate::release::Release;
use crate::ssh::set_up_ssh;

const OF_DOCKER: [&str; 3] = ["glibc", "glibc-tcp", "musl"];

/// Asserts that no netpipe server runs, and that a local name and a public one still resolve.
#[track_caller]
fn docker_answers(host: &Machine, local: (&str, &str)) {
    host.until("! pgrep -af 'netpipe ([a]gent|[d]ns-server)'");
    for client in OF_DOCKER {
        for (name, address) in [local, (PUBLIC_DNS_NAME, WILDCARD_DNS_ADDRESS)] {
            assert_eq!(host.sh(&format!("site ask {client} {name}")), address);
        }
    }
}

fn names_resolve_without_the_agent(site: &SiteUnderLoad) {
    let h1 = &site.hosts[0];
    site.run_and_grade_requests(ResponseGrade::Right, "a stopped agent", AGENTLESS_CLIENTS, || {
        h1.sh(STOP_AGENT);
    });
    h1.sh("systemctl is-active netpipe-agent && exit 1; systemctl start netpipe-agent");
}

#[test]
fn running_containers_follow_an_upgrade_a_rollback_and_an_uninstall() {
    let (old, release) = (Release::previous(), Release::current());
    let site = SiteUnderLoad::start(&old.program_path(), "");
    let [h1, h2] = &site.hosts;
    set_up_ssh(&site.hosts);
    h1.until("netpipe fabric status");
    site.run_and_grade_requests(ResponseGrade::Right, "the upgrade", ALL_CLIENTS, || {
        release.install(h1);
        let upgraded = h1.run("netpipe fabric upgrade").status(0);
        upgraded.stdout_has("upgraded: h1").stdout_has("upgraded: h2");
    });
    site.wait_until_healthy();
    names_resolve_without_the_agent(&site);
    site.wait_until_healthy();
    restarts_and_kills(&site, &VICTIMS, 1);

    old.install(h1);
    h1.sh("netpipe setup");
    site.wait_until_healthy();
    names_resolve_without_the_agent(&site);

    release.install(h1);
    h1.sh("netpipe setup");
    site.wait_until_healthy();
    h1.sh("netpipe setup --undo");
    docker_answers(h1, ("near", LOCAL_BACKEND_IP));

    // An uninstall disconnects the containers from `shop`.
    h1.sh("netpipe setup; docker network create --subnet 172.30.0.0/24 plain
        docker run -d --name other --network plain --ip 172.30.0.9 busybox");
    for client in OF_DOCKER {
        h1.sh(&format!("docker network connect plain {client}"));
    }
    site.wait_until_healthy();
    for host in [h2, h1] {
        host.sh("netpipe setup --undo --all --yes");
    }
    docker_answers(h1, ("other", "172.30.0.9"));
    h1.assert_no_failed_units();
    site.assert_no_failures();
}
