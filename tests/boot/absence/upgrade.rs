//! Running containers move from the agent of 0.4.0 to the DNS server, and back to Docker's.

use super::requests::{
    ALL_CLIENTS, LOCAL_BACKEND_IP, PUBLIC_DNS_NAME, ResponseGrade, WILDCARD_DNS_ADDRESS,
};
use super::scene::SiteUnderLoad;
use super::{STOP_AGENT, names_resolve_without_the_agent, restarts_and_kills};
use crate::checkout::require_env_var;
use crate::machine::Machine;
use crate::release::Release;
use crate::ssh::set_up_ssh;

const OF_DOCKER: [&str; 3] = ["glibc", "glibc-tcp", "musl"];

/// Claims that no server of netpipe's runs, and that a local name and a public one resolve all the same.
#[track_caller]
fn docker_answers(host: &Machine, local: (&str, &str)) {
    host.until("! pgrep -af 'netpipe ([a]gent|[d]ns-server)'");
    for client in OF_DOCKER {
        for (name, address) in [local, (PUBLIC_DNS_NAME, WILDCARD_DNS_ADDRESS)] {
            assert_eq!(host.sh(&format!("site ask {client} {name}")), address);
        }
    }
}

#[test]
fn running_containers_follow_an_upgrade_a_rollback_and_an_uninstall() {
    let (old, release) = (
        require_env_var("NETPIPE_TEST_RELEASE_0_4"),
        Release::current(),
    );
    let site = SiteUnderLoad::start(&old, "");
    let [h1, h2] = &site.hosts;
    set_up_ssh(&site.hosts);
    h1.until("netpipe fabric status");
    // The old agent's sockets and rules end with it, so this part only gives figures.
    site.run_and_grade_requests(
        ResponseGrade::Leaked,
        "the upgrade from 0.4.0",
        ALL_CLIENTS,
        || {
            release.install(h1);
            let upgraded = h1.run("netpipe fabric upgrade").status(0);
            upgraded
                .stdout_has("upgraded: h1")
                .stdout_has("upgraded: h2");
        },
    );
    site.wait_until_healthy();
    names_resolve_without_the_agent(&site);
    site.wait_until_healthy();
    restarts_and_kills(&site, &super::VICTIMS, ALL_CLIENTS, 1);
    h1.until("netpipe fabric status");
    site.run_and_grade_requests(ResponseGrade::Right, "the next upgrade", ALL_CLIENTS, || {
        // One more byte makes them other programs.
        h1.sh("cd /usr/local/bin
            for it in netpipe{,-member}; do { cat $it; echo; } | install /dev/stdin new; mv new $it; done");
        let upgraded = h1.run("netpipe fabric upgrade").status(0);
        upgraded.stdout_has("upgraded: h1").stdout_has("upgraded: h2");
    });

    for suffix in ["", "-member"] {
        h1.copy_in(
            format!("{old}{suffix}"),
            &format!("/usr/local/bin/netpipe{suffix}"),
        );
    }
    h1.sh("netpipe setup");
    site.wait_until_healthy();
    h1.sh(STOP_AGENT);
    docker_answers(h1, ("near", LOCAL_BACKEND_IP));

    release.install(h1);
    h1.sh("netpipe setup");
    site.wait_until_healthy();
    h1.sh("netpipe setup --undo");
    docker_answers(h1, ("near", LOCAL_BACKEND_IP));

    // An uninstall disconnects the containers from `shop`.
    h1.sh(
        "netpipe setup; docker network create --subnet 172.30.0.0/24 plain
        docker run -d --name other --network plain --ip 172.30.0.9 busybox",
    );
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
