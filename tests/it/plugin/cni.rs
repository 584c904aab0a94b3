//! Calls as container runtimes make them (the CNI specification), with the reference plugins.

use std::os::unix::fs::symlink;

use serde_json::{Value, json};

use crate::checkout;
use crate::dhcp::server::{DhcpLan, LoggingProcess};
use crate::support::{Container, Host, RunOutput, TestCommand};

pub(super) const REFERENCE_PLUGINS_DIR: &str = "/usr/lib/cni";

/// A simulated container runtime with one network.
pub struct FakeCniRuntime<'h> {
    host: &'h Host,
    pub config: Value,
}

impl<'h> FakeCniRuntime<'h> {
    pub fn new(host: &'h Host, options: &Value) -> Self {
        let mut config = json!({ "cniVersion": "1.1.0", "name": "lan", "type": "netpipe" });
        let all = config.as_object_mut().unwrap();
        all.extend(options.as_object().unwrap().clone());
        let own = host.directory().join("netpipe");
        if !own.exists() {
            symlink(checkout::netpipe_binary(), own).unwrap();
        }
        Self { host, config }
    }

    /// A call of the plugin of that name for the container `id` in this namespace.
    pub fn call(&self, plugin: &str, command: &str, id: &str, netns: &str) -> TestCommand<'h> {
        let own = self.host.directory();
        let directory = if plugin == "netpipe" { own } else { REFERENCE_PLUGINS_DIR.as_ref() };
        self.host
            .command_as(directory.join(plugin), "")
            .env("CNI_COMMAND", command)
            .env("CNI_CONTAINERID", id)
            .env("CNI_NETNS", netns)
            .env("CNI_IFNAME", "eth0")
            .env("CNI_PATH", format!("{}:{REFERENCE_PLUGINS_DIR}", own.display()))
            .stdin_text(&self.config.to_string())
    }

    #[track_caller]
    pub fn run(&self, command: &str, id: &str, netns: &str) -> RunOutput {
        self.call("netpipe", command, id, netns).run()
    }

    #[track_caller]
    pub fn add(&self, id: &str, container: &Container) -> Value {
        self.run("ADD", id, &container.netns_path()).status(0).json()
    }
}

#[test]
fn cni_add_connects_a_container_until_del() {
    let host = Host::new();
    let (blue, red) = (host.add_container("blue"), host.add_container("red"));
    let before = host.snapshot();
    host.netpipe("network add lab --bridge br0 --subnet 10.0.0.0/24 --gateway 10.0.0.1").status(0);
    let lan = FakeCniRuntime::new(&host, &json!({ "network": "lab", "default-route": true }));
    // Some runtimes leave the prefix length out.
    let call = lan.call("netpipe", "ADD", "web", &blue.netns_path());
    let result = call.env("CNI_ARGS", "IP=10.0.0.2").run().status(0).json();
    assert_eq!(result["ips"][0]["address"], "10.0.0.2/24");
    assert_eq!(result["ips"][0]["gateway"], "10.0.0.1");
    assert_eq!(result["routes"], json!([{ "dst": "0.0.0.0/0", "gw": "10.0.0.1" }]));
    let own = &result["interfaces"][result["ips"][0]["interface"].as_u64().unwrap() as usize];
    assert_eq!((&own["name"], &own["sandbox"]), (&json!("eth0"), &json!(blue.netns_path())));
    lan.add("db", &red);
    assert!(blue.reaches("10.0.0.3"));
    lan.run("CHECK", "web", &blue.netns_path()).status(0).stdout("");
    host.netpipe("list").status(0).stdout_has("web     eth0");
    host.netpipe("ip list lab").status(0).stdout_has("/web/eth0");
    host.netpipe("exec web -- ip -o -4 address show eth0").status(0).stdout_has("10.0.0.2/24");
    host.netpipe("detach web")
        .status(3)
        .stderr_has("`eth0` of `web` is in the CNI network lan, whose engine manages it");
    host.netpipe("attach web br9 10.9.0.5/24 --exact")
        .status(3)
        .stderr_has("whose engine manages it");
    let again = lan.run("ADD", "web", &blue.netns_path()).status(1).json();
    assert_eq!(again["msg"], "`web` has `eth0` already");
    blue.sh("ip link set eth0 down");
    assert_eq!(lan.run("CHECK", "web", &blue.netns_path()).status(1).json()["code"], 100);
    for id in ["web", "db"] {
        let netns = if id == "web" { blue.netns_path() } else { String::new() };
        lan.run("DEL", id, &netns).status(0).stdout("");
        lan.run("DEL", id, &netns).status(0);
    }
    host.netpipe("network del lab").status(0);
    before.assert_same(&host.snapshot());
}

#[test]
fn add_without_a_prior_del_reuses_the_containers_address() {
    let host = Host::new();
    host.netpipe("network add lab --bridge br0 --subnet 10.0.0.0/24").status(0);
    let lan = FakeCniRuntime::new(&host, &json!({ "network": "lab" }));
    let (blue, red) = (host.add_container("blue"), host.add_container("red"));
    lan.add("web", &blue);
    let other = lan.add("db", &red);
    host.remove_container(red);
    let white = host.add_container("white");
    assert_eq!(lan.add("db", &white)["ips"][0]["address"], other["ips"][0]["address"]);
    // The runtime now knows only one of the containers.
    let valid = json!([{ "containerID": "web", "ifname": "eth0" }]);
    let gc = FakeCniRuntime::new(
        &host,
        &json!({ "network": "lab", "cni.dev/valid-attachments": valid }),
    );
    gc.run("GC", "", "").status(0);
    let list = host.netpipe("list").status(0).out;
    assert!(list.contains("web") && !list.contains("db"), "{list}");
}

#[test]
fn netpipe_works_with_other_ipam_and_chained_plugins() {
    let host = Host::new();
    let blue = host.add_container("blue");
    let given = json!({
        "type": "host-local", "dataDir": host.directory().join("ipam"),
        "ranges": [[{ "subnet": "10.3.0.0/24", "gateway": "10.3.0.1" }]],
        "routes": [{ "dst": "0.0.0.0/0" }],
    });
    let mut lan = FakeCniRuntime::new(
        &host,
        &json!({ "cniVersion": "1.0.0", "bridge": "br3", "ipam": given }),
    );
    let result = lan.add("web", &blue);
    assert_eq!(result["ips"][0]["address"], "10.3.0.2/24");
    assert!(blue.sh("ip route").contains("default via 10.3.0.1 dev eth0"));
    lan.config["prevResult"] = result.clone();
    lan.config["type"] = "tuning".into();
    lan.config["mtu"] = 1400.into();
    let tuned = lan.call("tuning", "ADD", "web", &blue.netns_path()).run().status(0).json();
    assert_eq!(tuned["ips"], result["ips"]);
    assert!(blue.sh("ip link show eth0").contains("mtu 1400"));
    let lan = FakeCniRuntime::new(
        &host,
        &json!({ "cniVersion": "1.0.0", "bridge": "br3", "ipam": given }),
    );
    lan.run("DEL", "web", &blue.netns_path()).status(0);
    assert!(!host.directory().join("ipam/lan/10.3.0.2").exists());
}

#[test]
fn reference_plugins_get_unused_addresses_from_netpipes_ipam() {
    let host = Host::new();
    let (blue, red) = (host.add_container("blue"), host.add_container("red"));
    host.netpipe("network add lab --bridge br4 --subnet 10.4.0.0/24 --gateway 10.4.0.1").status(0);
    host.netpipe("network add lab --dns 10.4.0.53").status(0);
    host.netpipe("attach netns:red net:lab 10.4.0.2/24").status(0);
    let ipam = json!({ "type": "netpipe", "network": "lab" });
    let options = json!({ "cniVersion": "1.0.0", "type": "bridge", "bridge": "br4", "ipam": ipam });
    let mut lan = FakeCniRuntime::new(&host, &options);
    let call = |lan: &FakeCniRuntime<'_>, command: &str| {
        let call = lan.call("bridge", command, "web", &blue.netns_path());
        call.run().status(0)
    };
    let result = call(&lan, "ADD").json();
    assert_eq!(result["ips"][0]["address"], "10.4.0.3/24");
    // Old releases of the `bridge` plugin drop the IPAM plugin's DNS settings.
    let ipam_call = lan.call("netpipe", "ADD", "web", &blue.netns_path());
    let ipam_result = ipam_call.run().status(0).json();
    assert_eq!(ipam_result["dns"]["nameservers"], json!(["10.4.0.53"]));
    assert!(red.reaches("10.4.0.3"));
    host.netpipe("ip list lab").stdout_has("/lan/web/eth0");
    lan.config["prevResult"] = result;
    call(&lan, "CHECK");
    call(&lan, "DEL");
    host.netpipe("ip list lab").stdout_lacks("/lan/web/eth0");
}

#[test]
fn ipam_plugin_avoids_addresses_used_by_the_host_or_the_lan() {
    let host = Host::new();
    crate::support::fixtures::create_lan(&host);
    let blue = host.add_container("blue");
    host.netpipe("network add lab --subnet 192.168.7.0/24 --range 192.168.7.9-192.168.7.20")
        .status(0);
    let ipam = json!({ "type": "netpipe", "network": "lab" });
    let options = json!({ "cniVersion": "1.0.0", "type": "macvlan", "ipam": ipam });
    let mut lan = FakeCniRuntime::new(&host, &options);
    let add =
        |lan: &FakeCniRuntime<'_>| lan.call("netpipe", "ADD", "web", &blue.netns_path()).run();
    for (last, why) in [(2, "of this host itself"), (1, "router"), (9, "is in use")] {
        lan.config["runtimeConfig"] = json!({ "ips": [format!("192.168.7.{last}/24")] });
        add(&lan).status(1).stdout_has(why);
    }
    host.netpipe("ip list").stdout_lacks("192.168.7.");
    lan.config["runtimeConfig"] = json!({});
    let result = add(&lan).status(0).json();
    assert_eq!(result["ips"][0]["address"], "192.168.7.10/24");
}

#[test]
fn address_of_a_cni_container_cannot_be_reused_or_released() {
    let host = Host::new();
    let blue = host.add_container("blue");
    host.add_container("red");
    // The same address on another segment is not that container's.
    let other = host.add_container("other");
    other.sh("ip link add eth0 type veth peer name eth1; ip address add 10.0.0.1/24 dev eth0");
    host.netpipe("network add lab --bridge br0 --subnet 10.0.0.0/24").status(0);
    let ipam = json!({ "type": "netpipe", "network": "lab" });
    let options = json!({ "cniVersion": "1.0.0", "type": "bridge", "bridge": "br0", "ipam": ipam });
    let add = FakeCniRuntime::new(&host, &options).call("bridge", "ADD", "web", &blue.netns_path());
    add.run().status(0).stdout_has("10.0.0.1/24");
    for line in
        ["attach netns:red br0 10.0.0.1/24 --reserved --no-probe", "ip release lab 10.0.0.1"]
    {
        host.netpipe(line).status(3).stderr_has("web/eth0` of CNI");
    }
    // A runtime may forget its DEL.
    blue.sh("ip link del eth0");
    host.netpipe("ip release lab 10.0.0.1").status(0);
}

/// Each row: a changed option, the command, the container and its namespace; then the error code
/// and a part of the message.
const BAD: &str = r#"
cniVersion="2.0.0" ADD web blue => 1 version 2.0.0
cniVersion=null ADD web blue => 1 version 0.1.0
vlann=10 ADD web blue => 7 unknown option `vlann`
address="10.0.0.5/99" ADD web blue => 7 10.0.0.5/99
bridge=null ADD web blue => 7 specifies no link
linkInContainer=true ADD web blue => 2 `linkInContainer`
ipam={"subnet":"10.0.0.0/24"} ADD web blue => 7 no `type`
ipam={"type":"netpipe","rangeEnds":1} ADD web blue => 7 unknown option `rangeEnds`
mtu=1400 ADD ../web blue => 4 CNI_CONTAINERID
mtu=1400 ADD web no-path => 4 CNI_NETNS
mtu=1400 MOVE web blue => 4 CNI_COMMAND
parent="eth9" STATUS web blue => 50 second link
mtu=1400 ADD web /run/netns/none => 100 no such namespace"#;

#[test]
fn bad_calls_are_refused_with_cnis_codes() {
    let host = Host::new();
    let blue = host.add_container("blue");
    let before = host.snapshot();
    let plain = json!({ "bridge": "br0", "address": "10.0.0.5/24" });
    for line in BAD.trim().lines() {
        let (call, refusal) = line.split_once(" => ").unwrap();
        let (code, why) = refusal.split_once(' ').unwrap();
        let words: Vec<&str> = call.split(' ').collect();
        let [option, command, id, netns] = words[..] else { panic!("{line}") };
        let (key, value) = option.split_once('=').unwrap();
        let mut options = plain.clone();
        options[key] = serde_json::from_str(value).unwrap();
        let netns = if netns == "blue" { &blue.netns_path() } else { netns };
        let refused = FakeCniRuntime::new(&host, &options).run(command, id, netns);
        let refused = refused.status(1).json();
        assert_eq!(refused["code"].to_string(), code, "{line}: {refused}");
        let text = refused["msg"].as_str().unwrap();
        assert!(text.contains(why), "{line}: {refused}");
        // A runtime cleans up after a refusal, and repeats that until it succeeds.
        if ["2", "7", "100"].contains(&code) {
            FakeCniRuntime::new(&host, &options).run("DEL", id, netns).status(0);
        }
    }
    let torn = FakeCniRuntime::new(&host, &plain).call("netpipe", "ADD", "web", &blue.netns_path());
    let refused = torn.stdin_text("{\"name\":").run().status(1).json();
    assert_eq!(refused["code"], 6);
    FakeCniRuntime::new(&host, &plain).run("STATUS", "", "").status(0);
    let version = FakeCniRuntime::new(&host, &json!({})).run("VERSION", "", "");
    let supported = &version.status(0).json()["supportedVersions"];
    assert_eq!(*supported, json!(["0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0"]));
    before.assert_same(&host.snapshot());
}

/// Kubernetes may clean up after a pod when the next one of its name is already running.
#[test]
fn late_del_does_not_disconnect_the_next_pod() {
    let host = Host::new();
    let blue = host.add_container("blue");
    let options = json!({ "bridge": "br0", "address": "10.0.0.5/24" });
    let lan = FakeCniRuntime::new(&host, &options);
    let pod = "IgnoreUnknown=1;K8S_POD_NAMESPACE=shop;K8S_POD_NAME=web-0";
    let call = |command: &str, id: &str, netns: &str| {
        let call = lan.call("netpipe", command, id, netns).env("CNI_ARGS", pod);
        call.run().status(0)
    };
    call("ADD", "new", &blue.netns_path());
    call("DEL", "old", "");
    host.netpipe("list").status(0).stdout_has("shop.web-0  eth0");
    call("DEL", "new", &blue.netns_path());
    assert_eq!(host.dump_store(), []);
}

#[test]
fn the_result_names_the_agent_as_dns_server() {
    let host = Host::new();
    host.netpipe("bridge add br0 --address 10.0.0.1/24").status(0);
    let agent = LoggingProcess::start(host.command("agent").env("NETPIPE_LOG", "netpipe=info"));
    agent.wait_for_line("DNS is answered");
    let options = json!({ "cniVersion": "0.4.0", "bridge": "br0", "subnet": "10.0.0.0/24" });
    let result = FakeCniRuntime::new(&host, &options).add("web", &host.add_container("blue"));
    assert_eq!(result["dns"]["nameservers"], json!(["10.0.0.1"]));
    assert_eq!(result["ips"][0]["version"], "4");
}

#[test]
fn lease_survives_a_power_cut_while_the_dhcp_server_is_down() {
    let lan = DhcpLan::new();
    let host = &lan.host;
    let server = lan.start_dnsmasq("--dhcp-range=10.9.0.50,10.9.0.50,1h");
    // Otherwise a background process would renew the lease, and return it.
    let mut agent = LoggingProcess::start(host.command("agent"));
    while host.netpipe("agent status").code() != Some(0) {}
    let runtime = FakeCniRuntime::new(host, &json!({ "bridge": "br0", "address": "dhcp" }));
    runtime.add("web", &lan.blue);
    agent.kill();
    drop(server);
    host.remove_container(host.get_container("blue"));
    let blue = host.add_container("blue");
    let added = runtime.run("ADD", "web", &blue.netns_path());
    runtime.run("DEL", "web", &blue.netns_path()).status(0);
    assert_eq!(added.status(0).json()["ips"][0]["address"], "10.9.0.50/24");
}
