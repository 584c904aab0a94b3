//! One host changes a network that has members on another.

use std::os::unix::process::ExitStatusExt;

use nix::sys::signal::Signal;

use super::Scene;
use crate::commands::network_changes::{
    ADD_SMALL_NETWORK, ENLARGE_NETWORK, has_enlarged_subnets, read_addressing,
};
use crate::commands::network_races::{DROP_IPV6, DUAL_STACK, set_gateway};
use crate::converge::agent::Agent;
use crate::support::Container;
use crate::support::poll::until;
use crate::support::server::Etcd35;

const IPV4_ONLY: &str = "network add n --bridge br0 --subnet 10.0.0.0/24 --exact";

fn create_remote_member() -> (Scene, Container) {
    let scene = Scene::new(Etcd35, 2);
    let web = scene.site(2).host.add_container("web");
    scene.netpipe(1, ADD_SMALL_NETWORK).status(0);
    scene.netpipe(2, "attach netns:web net:n").status(0);
    (scene, web)
}

#[test]
fn agent_updates_its_containers_after_a_remote_network_change() {
    let (scene, web) = create_remote_member();
    let variables = [("NETPIPE_HOST", "h2"), ("NETPIPE_KV", &scene.url())];
    let _agent = Agent::start_settled_with(&scene.site(2).host, &variables);

    scene.netpipe(1, ENLARGE_NETWORK).status(0);
    until("the member follows", || has_enlarged_subnets(&web));
}

#[test]
fn check_finds_and_repairs_a_member_that_lags() {
    let (scene, web) = create_remote_member();
    scene
        .netpipe(1, ENLARGE_NETWORK.replace("br0", "br1"))
        .stderr_has("on host `h2` is in network `n`, and would stay behind");

    // The member misses two changes.
    scene.netpipe(1, ENLARGE_NETWORK.replace("10.0.1.1", "10.0.1.2")).status(0);
    scene.netpipe(1, ENLARGE_NETWORK).status(0).stderr_has("check --repair");
    scene.netpipe(2, "check").stdout_has("its network has changed");
    scene.netpipe(2, "check --repair").status(0);
    assert!(has_enlarged_subnets(&web));
}

#[test]
fn a_member_that_starts_again_gets_the_new_settings() {
    let (scene, web) = create_remote_member();
    let host = &scene.site(2).host;
    host.remove_container(web);
    scene.netpipe(1, ENLARGE_NETWORK).status(0);

    let web = host.add_container("web");
    scene.netpipe(2, "attach netns:web net:n").status(0);
    assert!(has_enlarged_subnets(&web));
}

#[test]
fn restarted_member_gets_the_networks_current_address_families() {
    let (scene, mut web) = create_remote_member();
    let host = &scene.site(2).host;
    for (change, has_ipv6) in [(IPV4_ONLY, false), (ENLARGE_NETWORK, true)] {
        host.remove_container(web);
        scene.netpipe(1, change).status(0);

        web = host.add_container("web");
        scene.netpipe(2, "attach netns:web net:n").status(0);
        assert_eq!(read_addressing(&web).contains("fd00::"), has_ipv6);
        assert_eq!(scene.netpipe(1, "ip list n").out.contains("fd00::"), has_ipv6);
        scene.netpipe(2, "check").status(0);
    }
}

#[test]
fn the_next_agent_finishes_the_change_of_a_killed_one() {
    let (scene, web) = create_remote_member();
    let variables = [("NETPIPE_HOST", "h2"), ("NETPIPE_KV", &scene.url())];

    for point in [1, 3, 5] {
        scene.netpipe(1, IPV4_ONLY).status(0);
        scene.netpipe(2, "check --repair").status(0);
        scene.netpipe(1, ENLARGE_NETWORK).status(0);

        let mut killed =
            scene.call(2, "agent").inject_fault(&format!("kill:{point}")).spawn_piped();
        until("the agent is killed", || killed.try_wait().unwrap().is_some());
        assert_eq!(killed.wait().unwrap().signal(), Some(9));
        let record = scene.etcdctl("get --prefix /netpipe/v1/attachments/h2/");
        assert!(record.contains("replaces"), "{point}: {record}");

        let _agent = Agent::start_with(&scene.site(2).host, &variables);
        until("the member follows", || {
            has_enlarged_subnets(&web) && scene.netpipe(2, "check").code() == Some(0)
        });
        assert_eq!(scene.netpipe(1, "ip list n").out.matches("fd00::").count(), 1);
    }
}

#[test]
fn addressing_change_reads_only_the_records_of_address_owners() {
    let (scene, _web) = create_remote_member();
    // Any command that reads this malformed record fails.
    scene.etcdctl(r#"put /netpipe/v1/attachments/h3/db/eth1 {"network":"n"}"#);
    scene.netpipe(1, ENLARGE_NETWORK).status(0).stderr_has("on h2");
    scene.netpipe(1, ENLARGE_NETWORK.replace("br0", "br1")).stderr_has("h3/db/eth1");
}

#[test]
fn another_host_gives_up_the_old_gateway_of_a_network_with_nat() {
    let scene = Scene::new(Etcd35, 2);
    let host = &scene.site(2).host;
    let web = host.add_container("web");
    let add = "network add n --bridge br0 --nat --subnet 10.0.0.0/24";
    scene.netpipe(1, add).status(0);
    scene.netpipe(2, "attach netns:web net:n").status(0);

    scene.netpipe(1, format!("{add} --gateway 10.0.0.99 --exact")).status(0);
    scene.netpipe(2, "check --repair").status(0);
    assert!(read_addressing(&web).contains("default via 10.0.0.99"));
    assert!(web.eventually_reaches("10.0.0.99"));
    assert!(!host.sh("ip address").contains("10.0.0.1/"));
}

#[test]
fn an_attach_on_another_host_does_not_keep_the_old_gateway() {
    let scene = Scene::new(Etcd35, 2);
    let web = scene.site(2).host.add_container("web");
    scene.netpipe(1, set_gateway(200)).status(0);

    let attach = scene.call(2, "attach netns:web net:n").spawn_stopped(1);
    scene.netpipe(1, set_gateway(201)).status(0);
    attach.resume().status(3).stderr_has("changed network `n`");
    web.sh("! ip link show eth1");
}

#[test]
fn rollback_keeps_another_hosts_change_and_addresses() {
    let scene = Scene::new(Etcd35, 2);
    scene.netpipe(1, DUAL_STACK).status(0);
    let members = [(1, "gap", ""), (1, "web", "--subnet 10.0.0.0/24"), (2, "db", "")];
    let [_, _, db] = members.map(|(host, name, options)| {
        let container = scene.site(host).host.add_container(name);
        scene.netpipe(host, format!("attach netns:{name} net:n {options}")).status(0);
        container
    });
    scene.netpipe(1, "detach netns:gap").status(0);
    let before = read_addressing(&db);

    let change = scene.call(1, DROP_IPV6).spawn_stopped(1);
    scene.netpipe(2, "check --repair").status(0);
    scene.netpipe(2, "network add n --exclude 10.0.0.99").status(0);
    assert!(!read_addressing(&db).contains("fd00"));
    change.send_signal(Signal::SIGINT);
    change.resume().stderr_has("nothing has changed");

    scene.netpipe(1, "network show n").stdout_has("fd00::/64").stdout_has("10.0.0.99");
    scene.netpipe(1, "attach netns:gap net:n fd00::2/64").stderr_has("belongs to");
    scene.netpipe(2, "check --repair").status(0);
    assert_eq!(read_addressing(&db), before);
}
