//! A Docker container resolves the same names, however it joined a managed network.

use std::net::UdpSocket;
use std::time::Duration;

use nix::sys::signal::Signal;

use super::table::PrivateHookFixture;
use crate::dhcp::server::LoggingProcess;
use crate::dns::{build_a_query, start_dnsmasq, start_dnsmasq_in};
use crate::support::poll::until;
use crate::support::{Host, Namespaces};

/// A host that shares the engine's mounts, and whose server is on the loopback interface, as
/// systemd-resolved is.
pub(super) fn start_fixture() -> PrivateHookFixture {
    start_fixture_with_docker(None)
}

pub(super) fn start_fixture_with_docker(programs: Option<String>) -> PrivateHookFixture {
    let site = PrivateHookFixture::with_host(programs, |private, _| {
        let keeper = std::fs::read_to_string(private.directory().join("keeper")).unwrap();
        Host::in_namespaces(Namespaces::of_process(keeper.trim()))
    });
    site.host.sh(&format!(
        "cd {} && echo nameserver 127.0.0.53 >resolv.conf && mount --bind resolv.conf /etc/resolv.conf",
        site.host.directory().display()
    ));
    site
}

pub(super) fn start_agent(site: &PrivateHookFixture) -> LoggingProcess {
    let socket = site.private.directory().join("plugins/netpipe.sock");
    let call = site.host.command(["agent", "--docker-plugin", socket.to_str().unwrap()]);
    let agent = LoggingProcess::start(call.env("NETPIPE_ENGINE", &site.engine.url));
    agent.wait_for_line("connected: ");
    agent
}

#[track_caller]
pub(super) fn run_docker(site: &PrivateHookFixture, line: &str, script: Option<&str>) -> String {
    let mut words: Vec<_> = line.split_whitespace().collect();
    words.extend(script.into_iter().flat_map(|it| ["timeout", "60", "sh", "-c", it]));
    site.docker(&words).status(0).out
}

/// Builds a script that prints the first name server, and then what each name resolves to.
pub(super) fn build_lookup_script(names: &str) -> String {
    format!(
        "grep -m1 ^nameserver /etc/resolv.conf; \
         for name in {names}; do nslookup -type=a $name. | grep -A1 ^Name | grep ^Address || echo none; done"
    )
}

pub(super) fn format_expected_lookups(server: &str, addresses: &str) -> String {
    let each = addresses.split(' ').map(|one| match one {
        "none" => "none\n".to_owned(),
        _ => format!("Address: {one}\n"),
    });
    format!("nameserver {server}\n{}", each.collect::<Vec<_>>().concat())
}

fn a_running_container_gets_the_gateway(site: &PrivateHookFixture) {
    run_docker(site, "network create --subnet 10.8.0.0/24 own", None);
    let run =
        "run -d --name late --network own --network-alias mine --network-alias pg local/busybox";
    run_docker(site, run, None);
    site.netpipe("attach late net:shop -i first").status(0);
    let ask = |names: &str| run_docker(site, "exec late", Some(&build_lookup_script(names)));
    let finds_both_by = |gateway: &str| {
        until("the agent does not ask Docker's server", || {
            let told = ask("db mine");
            let is_found = told == format_expected_lookups(gateway, "10.2.0.9 10.8.0.2");
            is_found.ok_or(told)
        });
    };
    finds_both_by("10.1.0.1");
    let at_dockers = "until nslookup -type=a db. 127.0.0.11 | grep 10.2.0.9; do usleep 20000; done";
    run_docker(site, "exec late", Some(at_dockers));
    // The tenant has a `pg` too, in a network that the client is not in.
    assert_eq!(ask("pg"), format_expected_lookups("10.1.0.1", "10.8.0.2"));
    run_docker(site, "restart -t 2 late", None);
    let listed = "until grep -q 10.1.0.1 /etc/resolv.conf; do usleep 20000; done";
    run_docker(site, "exec late", Some(listed));
    site.netpipe("attach late net:back -i second").status(0);
    site.netpipe("detach late first").status(0);
    assert!(ask("db").starts_with("nameserver 10.2.0.1\n"));
    finds_both_by("10.2.0.1");
    site.netpipe("detach late").status(0);
    assert_eq!(ask("mine"), format_expected_lookups("127.0.0.11", "10.8.0.2"));
}

/// `wiki.test` is known only to the server of `--dns`, and `example.test` only to the host's.
fn own_servers_get_the_other_names(site: &PrivateHookFixture) {
    let place = site.host.add_container("ns");
    site.netpipe("attach netns:ns net:shop 10.1.0.53/24").status(0);
    let options = "--local=/#/ --host-record=wiki.test,192.0.2.9";
    let _server = start_dnsmasq_in(place.namespaces(), options);
    let names = build_lookup_script("ns wiki.test example.test");
    let wanted = format_expected_lookups("127.0.0.11", "10.1.0.53 192.0.2.9 none");
    let first = "run --rm --network shop --dns 10.1.0.53 local/busybox";
    assert_eq!(run_docker(site, first, Some(&names)), wanted);
    for (name, device) in [("device", "--device netpipe/net=shop"), ("attached", "")] {
        let run =
            format!("run -d --name {name} --network own --dns 10.1.0.53 {device} local/busybox");
        run_docker(site, &run, None);
        if device.is_empty() {
            site.netpipe("attach attached net:shop").status(0);
        }
        until(name, || {
            let told = run_docker(site, &format!("exec {name}"), Some(&names));
            (told == wanted).ok_or(told)
        });
    }
    run_docker(site, "rm -f device attached", None);
}

/// `ns` and `nas` are as unknown to Docker as containers of other hosts.
fn names_resolve_while_the_agent_is_stopped(
    site: &PrivateHookFixture,
    mut running: LoggingProcess,
) -> LoggingProcess {
    let run = "run -d --name Both --hostname box --network shop --ip 10.1.0.20 local/busybox";
    run_docker(site, run, None);
    running.wait_for_line("attached: Both ");
    run_docker(site, "network connect home Both", None);
    running.wait_for_line("attached: Both ");
    site.netpipe("dns box --tenant acme").status(0).stdout_has("10.1.0.20");
    let pointer = run_docker(site, "exec Both", Some("nslookup 10.1.0.20"));
    assert!(pointer.contains("name = Both.shop"), "{pointer}");
    // nginx keeps one socket for all its queries.
    let pid = run_docker(site, "inspect -f {{.State.Pid}} Both", None);
    let inside = Namespaces::open(&format!("/proc/{}/ns/net", pid.trim()));
    let socket = inside.run(|| UdpSocket::bind("127.0.0.1:0")).unwrap();
    socket.connect("127.0.0.11:53").unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(2))).unwrap();
    let finds = |name: &str, address: [u8; 4]| {
        until(name, || {
            let mut answer = [0; 512];
            socket.send(&build_a_query(7, name))?;
            let length = socket.recv(&mut answer)?;
            let is_found = answer[..length].ends_with(&address);
            is_found.ok_or(std::io::Error::other("another answer"))
        });
    };
    running.send_signal(Signal::SIGSTOP);
    finds("ns", [10, 1, 0, 53]);
    let told = run_docker(site, "exec Both", Some(&build_lookup_script("Both.shop example.test")));
    running.send_signal(Signal::SIGCONT);
    assert_eq!(told, format_expected_lookups("127.0.0.11", "10.1.0.20 192.0.2.7"));
    for signal in [Signal::SIGTERM, Signal::SIGKILL] {
        finds("ns", [10, 1, 0, 53]);
        finds("nas", [10, 4, 0, 9]);
        running.send_signal(signal);
        running.wait_for_exit();
        let told = run_docker(site, "exec Both", Some(&build_lookup_script("box")));
        assert!(told.contains("Address: 10."), "{signal}: {told}");
        finds("Both.shop", [10, 1, 0, 20]);
        finds("ns", [10, 1, 0, 53]);
        running = start_agent(site);
    }
    finds("ns", [10, 1, 0, 53]);
    running
}

#[test]
fn names_resolve_from_the_first_instruction_at_every_entry_point() {
    let site = start_fixture();
    for line in [
        "shop --tenant acme --subnet 10.1.0.0/24",
        "back --tenant acme --subnet 10.2.0.0/24",
        "home --bridge br4 --subnet 10.4.0.0/24 --nat",
    ] {
        site.netpipe(&format!("network add {line}")).status(0);
    }
    let agent = start_agent(&site);
    let options = "--listen-address=127.0.0.53 --local=/#/ --host-record=example.test,192.0.2.7";
    let _server = start_dnsmasq(&site.host, options);
    site.host.sh(&format!(
        "timeout 60 sh -c 'until docker -H {} network inspect shop back home; do sleep 0.1; done'",
        site.engine.url
    ));
    let _nas = site.host.add_container("nas");
    site.netpipe("attach netns:nas net:home 10.4.0.9/24").status(0);
    let run = "run -d --name pg --network back --ip 10.2.0.9 --network-alias db local/busybox";
    run_docker(&site, run, None);
    agent.wait_for_line("attached: pg ");
    site.netpipe("dns db --tenant acme").status(0).stdout_has("10.2.0.9");

    let names = build_lookup_script("pg db nas example.test");
    let of_tenant = "10.2.0.9 10.2.0.9 none 192.0.2.7";
    for (way, wanted) in [
        ("--network shop", format_expected_lookups("127.0.0.11", of_tenant)),
        (
            "--network none --device netpipe/net=shop",
            format_expected_lookups("10.1.0.1", of_tenant),
        ),
        ("--network home", format_expected_lookups("127.0.0.11", "none none 10.4.0.9 192.0.2.7")),
    ] {
        let told = run_docker(&site, &format!("run --rm {way} local/busybox"), Some(&names));
        assert_eq!(told, wanted, "{way}");
    }
    let refused = "run --rm --network shop --label netpipe.dns=false local/busybox";
    let told = run_docker(&site, refused, Some("grep ^nameserver /etc/resolv.conf"));
    assert_eq!(told, "nameserver 127.0.0.11\n");
    a_running_container_gets_the_gateway(&site);
    own_servers_get_the_other_names(&site);
    let _agent = names_resolve_while_the_agent_is_stopped(&site, agent);
    // Docker's shutdown would wait for the agent, which stops first.
    run_docker(&site, "rm -f pg late Both", None);
}
