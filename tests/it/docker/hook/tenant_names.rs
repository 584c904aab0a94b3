//! Every way into a served network gives a container of Docker's the same names.

use super::table::Site;
use crate::dhcp::server::Talker;
use crate::dns::dnsmasq;
use crate::support::poll::until;
use crate::support::{Host, Namespaces};

/// A host that shares the engine's mounts, and whose server is on the loopback interface, as
/// systemd-resolved is.
fn site() -> Site {
    let site = Site::within(None, |private, _| {
        let keeper = std::fs::read_to_string(private.directory().join("keeper")).unwrap();
        Host::within(Namespaces::of_process(keeper.trim()))
    });
    site.host.sh(&format!(
        "cd {} && echo nameserver 127.0.0.53 >resolv.conf && mount --bind resolv.conf /etc/resolv.conf",
        site.host.directory().display()
    ));
    site
}

fn agent(site: &Site) -> Talker {
    let socket = site.private.directory().join("plugins/netpipe.sock");
    let call = site
        .host
        .call(["agent", "--docker-plugin", socket.to_str().unwrap()]);
    let agent = Talker::start(call.env("NETPIPE_ENGINE", &site.engine.url));
    agent.awaits("connected: ");
    agent
}

#[track_caller]
fn docker(site: &Site, line: &str, script: Option<&str>) -> String {
    let mut words: Vec<_> = line.split_whitespace().collect();
    words.extend(
        script
            .into_iter()
            .flat_map(|it| ["timeout", "60", "sh", "-c", it]),
    );
    site.docker(&words).status(0).out
}

/// Prints the first server, and then what each name is.
fn look_up(names: &str) -> String {
    format!(
        "grep -m1 ^nameserver /etc/resolv.conf; \
         for name in {names}; do nslookup -type=a $name. | grep -A1 ^Name | grep ^Address || echo none; done"
    )
}

fn found(server: &str, addresses: &str) -> String {
    let each = addresses.split(' ').map(|one| match one {
        "none" => "none\n".to_owned(),
        _ => format!("Address: {one}\n"),
    });
    format!("nameserver {server}\n{}", each.collect::<Vec<_>>().concat())
}

fn a_running_container_gets_the_gateway(site: &Site) {
    docker(site, "network create --subnet 10.8.0.0/24 own", None);
    let run = "run -d --name late --network own --network-alias mine local/busybox";
    docker(site, run, None);
    site.netpipe("attach late net:shop -i first").status(0);
    let ask = |names: &str| docker(site, "exec late", Some(&look_up(names)));
    let finds_both_by = |gateway: &str| {
        until("the agent does not ask Docker's server", || {
            let told = ask("db mine");
            let is_found = told == found(gateway, "10.2.0.9 10.8.0.2");
            is_found.then_some(()).ok_or(told)
        });
    };
    finds_both_by("10.1.0.1");
    docker(site, "restart -t 2 late", None);
    let listed = "until grep -q 10.1.0.1 /etc/resolv.conf; do usleep 20000; done";
    docker(site, "exec late", Some(listed));
    site.netpipe("attach late net:back -i second").status(0);
    site.netpipe("detach late first").status(0);
    assert!(ask("db").starts_with("nameserver 10.2.0.1\n"));
    finds_both_by("10.2.0.1");
    site.netpipe("detach late").status(0);
    assert_eq!(ask("mine"), found("127.0.0.11", "10.8.0.2"));
}

#[test]
fn every_way_in_has_names_at_its_first_instruction() {
    let site = site();
    for line in [
        "shop --tenant acme --subnet 10.1.0.0/24",
        "back --tenant acme --subnet 10.2.0.0/24",
        "home --bridge br4 --subnet 10.4.0.0/24 --nat",
    ] {
        site.netpipe(&format!("network add {line}")).status(0);
    }
    let agent = agent(&site);
    let options = "--listen-address=127.0.0.53 --local=/#/ --host-record=example.test,192.0.2.7";
    let _server = dnsmasq(&site.host, options);
    site.host.sh(&format!(
        "timeout 60 sh -c 'until docker -H {} network inspect shop back home; do sleep 0.1; done'",
        site.engine.url
    ));
    let _nas = site.host.container("nas");
    site.netpipe("attach netns:nas net:home 10.4.0.9/24")
        .status(0);
    let run = "run -d --name pg --network back --ip 10.2.0.9 --network-alias db local/busybox";
    docker(&site, run, None);
    agent.awaits("attached: pg ");
    site.netpipe("dns db --tenant acme")
        .status(0)
        .stdout_has("10.2.0.9");

    let names = look_up("pg db nas example.test");
    let of_tenant = found("10.1.0.1", "10.2.0.9 10.2.0.9 none 192.0.2.7");
    for (way, wanted) in [
        ("--network shop", &of_tenant),
        ("--network none --device netpipe/net=shop", &of_tenant),
        (
            "--network home",
            &found("10.4.0.1", "none none 10.4.0.9 192.0.2.7"),
        ),
    ] {
        let told = docker(
            &site,
            &format!("run --rm {way} local/busybox"),
            Some(&names),
        );
        assert_eq!(told, *wanted, "{way}");
    }
    let refused = "run --rm --network shop --label netpipe.dns=false local/busybox";
    let told = docker(&site, refused, Some("grep ^nameserver /etc/resolv.conf"));
    assert_eq!(told, "nameserver 127.0.0.11\n");
    a_running_container_gets_the_gateway(&site);
    // Docker's end would wait for the agent, which ends first.
    docker(&site, "rm -f pg late", None);
}
