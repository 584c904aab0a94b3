//! Values are taken as `ip` and Docker write them, and errors name options as their source does.

use serde_json::{Value, json};

use crate::plugin::cni::FakeCniRuntime;
use crate::plugin::docker_calls::{start_plugin_agent, try_network_driver};
use crate::plugin::netavark::{build_request, run_plugin};
use crate::support::{Container, Host, RunOutput};

const ROUTE: &str = "10.20.0.0/16 via 10.0.0.1 metric 7";
const DEFAULT_ROUTE: &str = "default via 10.0.0.2 metric 50";

#[track_caller]
fn assert_has_routes(container: &Container) {
    let routes = container.sh("ip route");
    for (start, metric) in [("10.20.0.0/16 via 10.0.0.1", 7), ("default via 10.0.0.2", 50)] {
        let route = routes.lines().find(|line| line.starts_with(start));
        assert!(route.is_some_and(|line| line.contains(&format!("metric {metric}"))), "{routes}");
    }
}

fn run_with_stdin(host: &Host, line: &str, text: &str) -> RunOutput {
    host.command(line).stdin_text(text).run()
}

#[test]
fn the_metric_of_one_default_route_moves_no_other() {
    let host = Host::new();
    host.add_container("a");
    let before = host.snapshot();
    let ipv6_route = "default,via=fd00::1,metric=500";
    for ipv4 in ["10.0.0.5/24@10.0.0.1", "10.0.0.5/24 --route default,via=10.0.0.1"] {
        host.netpipe(format!("attach netns:a br0 fd00::5/64 {ipv4} --route {ipv6_route}"))
            .status(2);
    }
    before.assert_same(&host.snapshot());
}

#[test]
fn the_hint_for_a_bare_zero_address_names_the_default_route() {
    let host = Host::new();
    for (route, hint) in [("0.0.0.0,via=10.0.0.1", "0.0.0.0/0"), ("::,via=fd00::1", "::/0")] {
        host.netpipe(format!("attach netns:a br0 none --route {route}"))
            .status(2)
            .stderr_has(&format!("hint: write {hint}\n"));
    }
}

#[test]
fn a_used_up_range_is_named_as_the_cause() {
    let host = Host::new();
    host.add_container("a");
    host.add_container("b");
    host.netpipe("network add lan --bridge br0 --subnet 10.0.0.0/24 --range 10.0.0.9").status(0);
    host.netpipe("attach netns:a net:lan").status(0);
    host.netpipe("attach netns:b net:lan").status(3).stderr_has("no free address in its range");
}

#[test]
fn a_corrected_line_keeps_the_next_hop_in_its_route() {
    let host = Host::new();
    host.netpipe("attach netns:a br0 10.0.0.5/24 route 10.20.0.0/16 via 10.0.0.1")
        .status(2)
        .stderr_has("--route '10.20.0.0/16 via 10.0.0.1'");
}

#[test]
fn a_route_is_taken_as_ip_route_writes_it() {
    let host = Host::new();
    let containers = ["a", "b", "c", "d"].map(|name| host.add_container(name));

    let attach =
        ["attach", "netns:a", "br0", "10.0.0.5/24", "--route", ROUTE, "--route", DEFAULT_ROUTE];
    host.netpipe(&attach[..]).status(0);
    let line =
        format!("attach netns:b br0 10.0.0.6/24 --route '{ROUTE}' --route '{DEFAULT_ROUTE}'");
    run_with_stdin(&host, "batch -", &line).status(0);
    let file = format!(
        "version: 1\nattachments:\n  netns:c:\n  - link: br0\n    address: 10.0.0.7/24\n    \
         routes: [{ROUTE}, {DEFAULT_ROUTE}]\n"
    );
    run_with_stdin(&host, "apply -f -", &file).status(0);
    run_with_stdin(&host, "apply -f -", &file).status(0).stdout_has("1 unchanged");
    let config =
        json!({ "bridge": "br0", "address": "10.0.0.8/24", "route": [ROUTE, DEFAULT_ROUTE] });
    FakeCniRuntime::new(&host, &config).add("d", &containers[3]);

    containers.iter().for_each(assert_has_routes);
    let own_spelling = "--route 10.20.0.0/16,via=10.0.0.1,metric=7 --gateway 10.0.0.2 --metric 50";
    host.netpipe(format!("attach netns:a br0 10.0.0.5/24 {own_spelling} --exact"))
        .status(0)
        .stdout_has("unchanged");
}

#[test]
fn an_unquoted_route_is_shown_with_its_quotes() {
    let host = Host::new();
    let attach = "attach netns:a br0 10.0.0.5/24 --route";
    host.netpipe(format!("{attach} {ROUTE} --route {DEFAULT_ROUTE} -i lan0")).status(2).stderr_has(
        &format!("hint: netpipe {attach} '{ROUTE}' --route '{DEFAULT_ROUTE}' -i lan0\n"),
    );
}

#[test]
fn a_docker_network_stores_a_route_in_netpipes_spelling() {
    let host = Host::new();
    let (_agent, socket) = start_plugin_agent(&host);
    let create = |id: u8, options: Value| {
        let options = json!({ "com.docker.network.generic": options });
        let request = json!({
            "NetworkID": format!("{id:0<64}"), "Options": options,
            "IPv4Data": [{ "Pool": "10.0.0.0/24", "Gateway": "10.0.0.1/24" }],
        });
        try_network_driver(&socket, "CreateNetwork", &request)["Err"].to_string()
    };

    assert_eq!(create(1, json!({ "bridge": "br7", "route": ROUTE, "no-probe": "1" })), "null");
    let records = format!("{:?}", host.dump_store());
    assert!(records.contains("--route=10.20.0.0/16,via=10.0.0.1,metric=7"), "{records}");

    let error = create(2, json!({ "bridge": "br8", "route": DEFAULT_ROUTE }));
    assert!(error.contains("docker network create --gateway"), "{error}");
}

#[test]
fn an_error_names_the_option_as_its_source_writes_it() {
    let host = Host::new();
    let web = host.add_container("web");
    host.sh("ip link add nic0 type veth peer name nic1 && ip link set nic0 up");
    let options = json!({ "parent": "nic0", "mtu": "9000" });

    let (_agent, socket) = start_plugin_agent(&host);
    let generic = json!({ "com.docker.network.generic": options });
    let request = json!({ "NetworkID": "1".repeat(64), "Options": generic });
    let error = try_network_driver(&socket, "CreateNetwork", &request).to_string();
    assert!(error.contains("pass a smaller `-o mtu=`"), "{error}");

    let subnets = json!([{ "subnet": "10.0.0.0/24" }]);
    let network =
        json!({ "name": "lan", "id": "f0".repeat(32), "options": options, "subnets": subnets });
    let network = run_plugin(&host, "create", &network).status(0).json();
    let request = build_request(&network, ("1f", "web"), &Value::Null);
    let reply = run_plugin(&host, &format!("setup {}", web.netns_path()), &request);
    reply.status(1).stdout_has("pass a smaller `-o mtu=`");

    let config = json!({ "parent": "nic0", "mtu": 9000, "address": "10.0.0.5/24" });
    let reply = FakeCniRuntime::new(&host, &config).run("ADD", "web", &web.netns_path());
    reply.status(1).stdout_has(r#"pass a smaller `\"mtu\"`"#);

    let file =
        "version: 1\nattachments:\n  netns:web:\n  - {link: nic0, address: none, mtu: 9000}\n";
    for line in ["plan -f -", "apply -f -"] {
        run_with_stdin(&host, line, file).stderr_has("pass a smaller `mtu:`");
    }

    let up = "compose --project-name shop up --network=x --subnet=fd00::/64 --network-mtu=1000 net";
    host.netpipe(up).status(2).stdout_has("pass a larger `network-mtu:`");
}
