//! Running containers move from the agent of 0.4.0 to the DNS server, and back to Docker's.

use super::requests::{ALL, Grade, NEAR, PUBLIC, STAND_IN};
use super::scene::LoadedSite;
use super::{STOP_AGENT, names_resolve_without_the_agent, restarts_and_kills};
use crate::checkout::provided;
use crate::machine::Machine;
use crate::release::Release;
use crate::ssh::connect;

const OF_DOCKER: [&str; 3] = ["glibc", "glibc-tcp", "musl"];

/// Claims that no server of netpipe's runs, and that a local name and a public one resolve all the same.
#[track_caller]
fn docker_answers(host: &Machine, local: (&str, &str)) {
    host.until("! pgrep -af 'netpipe ([a]gent|[d]ns-server)'");
    for client in OF_DOCKER {
        for (name, address) in [local, (PUBLIC, STAND_IN)] {
            assert_eq!(host.sh(&format!("site ask {client} {name}")), address);
        }
    }
}

#[test]
fn running_containers_follow_an_upgrade_a_rollback_and_an_uninstall() {
    let (old, release) = (provided("NETPIPE_TEST_RELEASE_0_4"), Release::current());
    let site = LoadedSite::start(&old, "");
    let [h1, h2] = &site.hosts;
    connect(&site.hosts);
    h1.until("netpipe fabric status");
    // The old agent's sockets and rules end with it, so this part only gives figures.
    site.allows(Grade::Leaked, "the upgrade from 0.4.0", ALL, || {
        release.install(h1);
        let upgraded = h1.run("netpipe fabric upgrade").status(0);
        upgraded
            .stdout_has("upgraded: h1")
            .stdout_has("upgraded: h2");
    });
    site.becomes_whole();
    names_resolve_without_the_agent(&site);
    site.becomes_whole();
    restarts_and_kills(&site, &super::VICTIMS, ALL, 1);
    h1.until("netpipe fabric status");
    site.allows(Grade::Right, "the next upgrade", ALL, || {
        // One more byte makes them other programs.
        h1.sh("cd /usr/local/bin
            for it in netpipe{,-member}; do { cat $it; echo; } | install /dev/stdin new; mv new $it; done");
        let upgraded = h1.run("netpipe fabric upgrade").status(0);
        upgraded.stdout_has("upgraded: h1").stdout_has("upgraded: h2");
    });

    for suffix in ["", "-member"] {
        h1.copy(
            format!("{old}{suffix}"),
            &format!("/usr/local/bin/netpipe{suffix}"),
        );
    }
    h1.sh("netpipe setup");
    site.becomes_whole();
    h1.sh(STOP_AGENT);
    docker_answers(h1, ("near", NEAR));

    release.install(h1);
    h1.sh("netpipe setup");
    site.becomes_whole();
    h1.sh("netpipe setup --undo");
    docker_answers(h1, ("near", NEAR));

    // An uninstall disconnects the containers from `shop`.
    h1.sh(
        "netpipe setup; docker network create --subnet 172.30.0.0/24 plain
        docker run -d --name other --network plain --ip 172.30.0.9 busybox",
    );
    for client in OF_DOCKER {
        h1.sh(&format!("docker network connect plain {client}"));
    }
    site.becomes_whole();
    for host in [h2, h1] {
        host.sh("netpipe setup --undo --all --yes");
    }
    docker_answers(h1, ("other", "172.30.0.9"));
    h1.no_unit_has_failed();
    site.finish();
}
