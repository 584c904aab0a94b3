//! A small input that expands to a huge one is refused or handled, within limits on memory and CPU
//! time.

use serde_json::{Value, json};

use crate::checkout::netpipe_binary;
use crate::plugin::netavark;
use crate::support::{Host, RunOutput};

/// Runs netpipe with 1 GiB of memory and 20 seconds of a processor, and `input` as the file
/// `input` and as standard input.
fn run_capped(host: &Host, line: &str, input: &str) -> RunOutput {
    run_capped_as(host, netpipe_binary(), line, input)
}

fn run_capped_as(host: &Host, program: &str, line: &str, input: &str) -> RunOutput {
    std::fs::write(host.directory().join("input"), input).unwrap();
    let script = format!("ulimit -c 0 -v 1048576 -t 20; exec \"$0\" {line} <input");

    let shell = host.command_as("bash", ["-c", &script, program]);
    shell.current_dir(host.directory()).run()
}

fn join(count: usize, item: impl Fn(usize) -> String) -> String {
    Vec::from_iter((0..count).map(item)).join(",")
}

fn topology(sections: &str) -> String {
    format!("{{version: 1, {sections}}}")
}

#[test]
fn topology_limits_apply_after_aliases_and_ranges_are_expanded() {
    let host = Host::new();
    let names = join(250, |n| format!("a{n}"));
    let nested = format!(
        "attachments: {{c: &list [&one {{link: br0, address: none, alias: '{names}'}}, {}], {}}}",
        join(260, |_| "*one".into()),
        join(260, |n| format!("c{n}: *list"))
    );
    let long_text =
        format!("name: [&text {}, {}]", "a".repeat(40_000), join(20_000, |_| "*text".into()));
    let long_key =
        format!("name: [&key {}, {}]", "a".repeat(40_000), join(30_000, |_| "{*key : 1}".into()));
    let long_target = format!(
        "attachments: {{? {} : [&one {{link: br0, address: none}}, {}]}}",
        "/a".repeat(2000),
        join(100_000, |_| "*one".into())
    );
    let interfaces = format!(
        "attachments: {{c: [&one {{link: br0, address: none}}, {}]}}",
        join(10_000, |_| "*one".into())
    );
    let subnets = format!(
        "networks: {{lan: {{subnet: '{}'}}}}",
        join(60_000, |n| format!("fd00:{n:x}::/64"))
    );
    let exclusions = format!(
        "networks: {{lan: {{subnet: 'fd00::/64', exclude: '{}'}}}}",
        join(16_385, |n| format!("fd00::1:{n:x}"))
    );
    let ports = format!(
        "attachments: {{c: {{link: 'net:lan', publish: [{}, '65000:1']}}}}",
        join(65_000, |n| format!("'{}:1'", n + 1))
    );

    for (sections, refusal) in [
        (nested, "more than 524288 values"),
        (long_text, "more than 8 MiB of text"),
        (long_key, "more than 8 MiB of text"),
        (long_target, "more than 8 MiB of text"),
        (interfaces, "more than 4096 attachments"),
        (subnets, "60000 subnets are more than the 256"),
        (exclusions, "16385 ranges and exclusions are more than the 16384"),
        (ports, "port 65000/tcp of the host is published twice"),
    ] {
        run_capped(&host, "plan -f input", &topology(&sections)).status(2).stderr_has(refusal);
    }
}

#[test]
fn a_network_may_have_as_many_ranges_as_the_limit() {
    let network = format!(
        "networks: {{lan: {{subnet: 'fd00::/64', range: '{}', exclude: '{}'}}}}",
        join(8192, |n| format!("fd00::{:x}:1-fd00::{0:x}:9", n + 1)),
        join(8192, |n| format!("fd00::{:x}:5", n + 1))
    );
    run_capped(&Host::new(), "plan -f input", &topology(&network)).status(0);
}

#[test]
fn a_tunnel_on_a_new_bridge_has_a_limit_on_peers() {
    let host = Host::new();
    let peer = |n: usize| format!("fd00::{:x}:{:x}", (n >> 16) + 1, n & 0xffff);
    for (bridge, kind, count, limit) in [
        ("{}", "vxlan, vni: 1", 300_000, 1024),
        ("{}", "vxlan, vni: 1", 1025, 1024),
        ("{}", "gretap", 64, 63),
        ("{ovs: true}", "vxlan, vni: 1", 64, 63),
    ] {
        let file = topology(&format!(
            "bridges: {{br0: {bridge}}}, \
             tunnels: {{t0: {{kind: {kind}, bridge: br0, remote: 'fd00::1', peer: '{}'}}}}",
            join(count, peer)
        ));
        for line in ["plan -f input", "apply -f input"] {
            run_capped(&host, line, &file).status(1).stderr_has(&format!("at most {limit} peers"));
        }
    }

    let remotes = Vec::from_iter((0..1026).map(|n| format!("--remote {}", peer(n))));
    let line = format!("tunnel add vxlan t0 --vni 1 --bridge br0 {}", remotes.join(" "));
    run_capped(&host, &line, "").status(1).stderr_has("at most 1024 peers");
    assert!(!host.sh("ip link").contains("br0"));
}

/// Returns a topology whose attachments each have a list of ports, and perhaps other keys.
fn topology_with_ports(attachments: &[(&str, &str, String)]) -> String {
    let items = join(attachments.len(), |n| {
        let (name, keys, ports) = &attachments[n];
        format!("'netns:{name}': {{link: 'net:lan', {keys} publish: [{ports}]}}")
    });
    topology(&format!("attachments: {{{items}}}"))
}

#[test]
fn port_conflict_check_is_not_quadratic() {
    let host = Host::new();
    for name in ["a", "b", "old"] {
        host.add_container(name);
    }
    host.netpipe("network add lan --tenant acme --subnet 10.1.0.0/24").status(0);
    let even = join(30_000, |n| format!("'{}:1'", 2 * n + 2));
    let odd = join(30_000, |n| format!("'{}:1'", 2 * n + 1));
    let odd_and_last = format!("{odd},'60000:1'");

    let clash = topology_with_ports(&[("a", "", even.clone()), ("b", "", odd_and_last.clone())]);
    run_capped(&host, "plan -f input", &clash)
        .status(2)
        .stderr_has("port 60000/tcp is already published by attachments.netns:a");

    let existing = topology_with_ports(&[("old", "", even)]);
    run_capped(&host, "apply -f input", &existing).status(0);
    let refusal = "port 60000/tcp is already in use by";
    let against_existing = topology_with_ports(&[("a", "", odd_and_last.clone())]);
    run_capped(&host, "plan -f input", &against_existing).stderr_has(refusal);
    let options = odd_and_last.replace('\'', "").replace(',', " -p ");
    run_capped(&host, "batch input", &format!("attach netns:a net:lan -p {options}"))
        .stderr_has(refusal);
}

#[test]
fn a_batch_has_a_limit_on_commands_and_lines() {
    let host = Host::new();
    let many = "attach a b none\n".repeat(500_000);
    let wide = format!("attach a b none --alias {}a\n", "a,".repeat(4_000_000));
    for (text, refusal) in
        [(many, "more than 65536 commands"), (wide, "line 1: the line is longer than 1 MiB")]
    {
        run_capped(&host, "batch input", &text).status(2).stderr_has(refusal);
    }
}

#[test]
fn auto_skips_a_huge_exclusion_at_once() {
    let host = Host::new();
    host.add_container("web");
    host.netpipe("network add br0 --subnet 64.0.0.0/3 --exclude 64.0.0.0-95.255.255.0").status(0);
    run_capped(&host, "attach netns:web br0 auto", "").status(0).stdout_has("95.255.255.1/3");
}

#[test]
fn netavark_port_ranges_are_counted_before_expansion() {
    let host = Host::new();
    let container = host.add_container("web");
    host.netpipe("network add lan --subnet 10.1.0.0/24 --bridge br0 --nat").status(0);
    let range = |ip| json!({ "host_ip": ip, "host_port": 1, "container_port": 1, "range": 65535, "protocol": "tcp" });
    let mut ports = vec![range(""); 5000];
    ports.push(range("::"));
    let network = json!({ "name": "lan", "id": "f00d", "options": { "network": "lan" } });
    let mut request = netavark::build_request(&network, ("web", "web"), &Value::Null);
    request["port_mappings"] = ports.into();

    netavark::run_plugin(&host, "info", &Value::Null).status(0);
    let plugin = host.directory().join("netavark/netpipe").display().to_string();
    let line = format!("setup {}", container.netns_path());
    run_capped_as(&host, &plugin, &line, &request.to_string())
        .stdout_has("ports are more than the 65535");
}

#[test]
fn checks_of_cni_lists_are_not_quadratic() {
    let host = Host::new();
    let netns = host.add_container("web").netns_path();
    let cni = format!(
        "CNI_COMMAND=ADD CNI_CONTAINERID=web CNI_IFNAME=eth0 CNI_NETNS={netns} {}",
        netpipe_binary()
    );
    let subnets =
        |key: &str| Vec::from_iter((0..60_000).map(|n| json!({ key: format!("fd00:{n:x}::/64") })));
    let aliases = Vec::from_iter((0..200_000).map(|n| format!("a{n}")));

    for (ipam, aliases, refusal) in [
        (
            json!({ "type": "netpipe", "ranges": [subnets("subnet")] }),
            json!([]),
            "more than 256 ranges",
        ),
        (
            json!({ "type": "netpipe", "subnet": "10.1.0.0/24", "routes": subnets("dst") }),
            json!([]),
            "more than 1024 routes",
        ),
        (
            json!({ "type": "netpipe", "subnet": "10.1.0.0/24" }),
            json!(aliases),
            "more than 256 routes, sysctls or aliases",
        ),
    ] {
        let config = json!({
                    "cniVersion": "1.0.0", "name": "lan", "type": "netpipe", "bridge": "br0",
                    "ipMasq": true, "ipam": ipam, "runtimeConfig": { "aliases": aliases },
        });
        run_capped_as(&host, "env", &cni, &config.to_string()).status(1).stdout_has(refusal);
    }
}

#[test]
fn an_endless_file_of_certificates_is_refused() {
    let line = "list --kv https://127.0.0.1:1 --kv-cacert /dev/zero";
    run_capped(&Host::new(), line, "").status(1).stderr_has("larger than 16 MiB");
}

#[test]
fn a_release_archive_is_unpacked_only_up_to_a_limit() {
    let host = Host::new();
    let directory = host.directory().display();
    host.sh(&format!(
        "cd {directory} && mkdir bin && truncate -s 2G bin/netpipe && tar -Sczf big.tar.gz bin"
    ));
    run_capped(&host, "fabric upgrade --from big.tar.gz", "")
        .status(1)
        .stderr_has("larger than 400 MiB");
}
