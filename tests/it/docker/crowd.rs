//! The work of the agent and of `status` for one container does not grow with the others. `scripts/bench crowd` has the
//! figures.

use std::fs;

use super::access::{docker, remove_all_containers};
use super::network::DriverFixture;
use super::tenants::{add_network, start_fixture};
use crate::converge::agent::Agent;
use crate::dhcp::server::LoggingProcess;
use crate::support::poll::until;
use crate::support::{Host, TestEtcd, needs};

/// Runs the agent under strace, which ends with it. Returns it with a function that reads its calls so far.
fn traced(
    host: &Host,
    options: &str,
    variables: &[(&'static str, String)],
) -> (LoggingProcess, impl Fn() -> String + use<>) {
    let (log, program) = (host.directory().join("calls"), crate::checkout::netpipe_binary());
    let strace = "-Dfqq --seccomp-bpf -s 200 -e trace=%file,writev -o";
    let line = format!("{strace} {} {program} agent --no-dns {options}", log.display());
    let agent = LoggingProcess::start(host.command_as("strace", line).envs(variables.to_vec()));
    (agent, move || fs::read_to_string(&log).unwrap_or_default())
}

fn with_backends(count: usize) -> Host {
    let host = Host::new();
    host.netpipe("network add shop --tenant shop --subnet 10.1.0.0/24").status(0);
    let lines = (10..10 + count).map(|nth| {
        host.add_container(&format!("c{nth}"));
        format!("attach netns:c{nth} net:shop 10.1.0.{nth}/24 --service api\n")
    });
    host.command("batch -").stdin_text(&String::from_iter(lines)).run().status(0);
    host
}

#[test]
fn the_agents_start_does_not_list_the_namespaces_for_each_backend() {
    if !needs("nftables") {
        return;
    }
    let host = with_backends(20);
    // The agent's first pass reaches this container last.
    host.sh("ip -n c29 link set eth1 down");
    let (agent, calls) = traced(&host, "", &[]);
    agent.wait_for_line("repaired: netns:c29");
    let scans = calls().matches(r#""/proc", O_RDONLY"#).count();
    assert!((1..10).contains(&scans), "{scans}");
}

#[test]
fn container_start_inspects_no_other_container() {
    if !needs("nftables") {
        return;
    }
    let mut site = start_fixture();
    let etcd = TestEtcd::start(site.engine.namespaces());
    site.agent.kill();
    let variables = [("NETPIPE_ENGINE", site.engine.url.clone()), ("NETPIPE_KV", etcd.url)];
    let netpipe = |line: &str| site.host.command(line).envs(variables.clone()).run();
    let socket = site.private.directory().join("plugins/netpipe.sock");
    let options = format!("--docker-plugin {}", socket.display());
    let (agent, calls) = traced(&site.host, &options, &variables);
    agent.wait_for_line("connected: ");
    netpipe("network add shop").status(0);
    let start = |name: &str| {
        let labels = format!("-l 'netpipe.in=80 from other and web0' -l netpipe.service=of-{name}");
        let run = format!("run -d --name {name} --network shop {labels} local/busybox");
        docker(&site, &run).status(0);
        // The warning about the suspicious list is the agent's last action for a start.
        agent.wait_for_line(&format!("container `{name}`"));
    };
    start("other");
    let port = site.host.sh("ip -all netns exec ip -o link | grep -oE 'np[0-9a-f]{12}'");
    let pid = docker(&site, "inspect -f {{.State.Pid}} other").out;
    let of_others = [
        format!("/conf/{}/", port.trim()),
        format!("/proc/{}/ns/net", pid.trim()),
        "/containers/json?all=true&size=false HTTP".into(),
    ];
    let counts = || of_others.each_ref().map(|it| calls().matches(it).count());
    // On a busy machine, the agent may meet a port that is not complete yet.
    let tries = (0..6).map(|nth| {
        let before = counts();
        start(&format!("web{nth}"));
        (before, counts())
    });
    let mut tries = tries.inspect(|counts| eprintln!("{counts:?}"));
    assert!(tries.any(|(before, after)| before == after && !before.contains(&0)));
    remove_all_containers(&site);
}

#[test]
fn status_threads_and_store_reads_do_not_grow_with_containers() {
    const MORE_CONTAINERS: usize = 6;

    if !needs("nftables") {
        return;
    }
    let mut site = start_fixture();
    let etcd = TestEtcd::start(site.engine.namespaces());
    site.agent.kill();
    let variables = [("NETPIPE_ENGINE", site.engine.url.clone()), ("NETPIPE_KV", etcd.url)];
    let command = |line: &str| site.host.command(line).envs(variables.clone());
    let socket = site.private.directory().join("plugins/netpipe.sock");
    let agent =
        LoggingProcess::start(command(&format!("agent --docker-plugin {}", socket.display())));
    agent.wait_for_line("connected: ");
    command("network add shop").run().status(0);

    let start = |nth: usize| {
        let label = "-l 'netpipe.in=514/udp from web0'";
        let run = format!("run -d --name web{nth} --network shop {label} local/busybox");
        docker(&site, &run).status(0);
        agent.wait_for_line(&format!("attached: web{nth} "));
    };
    let count_threads_and_reads = || {
        // `status` repeats its checks while it sees a problem, so it first has to find none.
        command("status").run().status(0);
        let program = crate::checkout::netpipe_binary();
        let line = format!("-fqq -s 400 -e trace=%process,sendto {program} status");
        let strace = site.host.command_as("strace", line).envs(variables.clone());
        let calls = strace.run().status(0).err;
        ["CLONE_THREAD", "/netpipe/v1/"].map(|call| calls.matches(call).count())
    };

    start(0);
    let among_few = count_threads_and_reads();
    (1..=MORE_CONTAINERS).for_each(start);
    let among_many = count_threads_and_reads();
    for (few, many) in among_few.into_iter().zip(among_many) {
        assert!(few > 0 && many < few + MORE_CONTAINERS, "{among_few:?}, {among_many:?}");
    }
    remove_all_containers(&site);
}

#[test]
fn a_change_of_one_port_of_a_router_is_still_repaired() {
    if !needs("nftables") {
        return;
    }
    let host = with_backends(2);
    let agent = Agent::start_settled(&host);
    let router = "ip netns exec $(ls /run/netns | grep netpipe-)";
    let port = host.sh(&format!("{router} ip route show 10.1.0.10 | cut -d' ' -f3"));
    for damage in [
        "busybox sysctl -w net.ipv4.conf.PORT.proxy_arp=0",
        "ip route replace 10.1.0.11 dev PORT proto static",
        "ip route add 10.9.0.1 dev lo proto static",
        "ip address add 10.9.0.2/32 dev PORT",
        "ip address add 10.9.0.3/32 dev lo",
    ] {
        // Wait out the check that follows the router's last repair.
        agent.break_sentinel_and_wait();
        let before = agent.events_about("repaired", "router of shop").len();
        host.sh(&format!("{router} {}", damage.replace("PORT", port.trim())));
        agent.wait_for_more_events(before, "repaired", "router of shop");
    }
    host.netpipe("check").status(0);
}

/// Gets a container's record pruned while Docker is too busy to remove its link.
fn end_unnoticed(site: &DriverFixture, name: &str) {
    docker(site, &format!("run -d --name {name} --network shop local/busybox")).status(0);
    site.agent.wait_for_line(&format!("attached: {name} "));
    let pid = docker(site, &format!("inspect -f {{{{.State.Pid}}}} {name}")).out;
    let daemon = fs::read_to_string(site.private.directory().join("docker.pid")).unwrap();
    site.host.sh(&format!("kill -STOP {daemon}; kill -KILL {pid}"));
    until("the record stays", || {
        site.host.netpipe("gc --engine unix:///none");
        !site.host.dump_store().iter().any(|it| it.0.contains("/attachments/"))
    });
    site.host.sh(&format!("kill -CONT {daemon}"));
}

#[test]
fn link_returned_by_docker_is_deleted_if_its_record_is_gone() {
    if !needs("nftables") {
        return;
    }
    let mut site = start_fixture();
    add_network(&site, "shop");
    let has_link = |site: &DriverFixture| site.host.sh("ip -o link").contains("npi");
    end_unnoticed(&site, "web");
    docker(&site, "wait web").status(0);
    docker(&site, "rm web").status(0);
    assert!(!has_link(&site));

    // This is what stays if the agent misses Docker's call.
    docker(&site, "run -d --name db --network shop local/busybox").status(0);
    site.agent.wait_for_line("attached: db ");
    let mark = docker(&site, "exec db cat /sys/class/net/eth0/ifalias").out;
    remove_all_containers(&site);
    let (link, far) = ("npi0123456789ab", site.host.add_container("far").netns_path());
    site.host.sh(&format!(
        "ip link add {link} type veth peer eth0 netns {far} && ip link set {link} alias {mark}"
    ));
    site.restart_agent("");
    until("the link stays", || !has_link(&site));
}
