//! Commands, topologies, Compose providers and Docker networks that ask for the same objects.

use std::path::Path;

use serde_json::json;

use crate::plugin::docker_calls::{call_network_driver, start_plugin_agent};
use crate::support::wan::Wan;
use crate::support::{Host, RunOutput, needs};

#[derive(Debug, Clone, Copy, PartialEq)]
enum EntryPoint {
    Command,
    Exact,
    Topology,
    Provider,
    Driver,
}

use EntryPoint::{Command, Driver, Exact, Provider, Topology};

fn apply_file(host: &Host, name: &str, sections: &str) -> RunOutput {
    let file = format!("{{version: 1, name: {name}, {sections}}}");
    host.command("apply --prune -f -").stdin_text(&file).run().status(0)
}

/// A host on which everybody wants the bridge `br7`, with the tunnel `vx7` and the network `lan`.
struct SharedSegment<'a> {
    host: &'a Host,
    socket: &'a Path,
    remote: String,
}

impl SharedSegment<'_> {
    fn join(&self, entry: EntryPoint, name: &str) {
        let Self { host, remote, .. } = self;
        match entry {
            Command | Exact => {
                let flag = if entry == Exact { "--exact" } else { "" };
                for line in [
                    "bridge add br7",
                    "network add lan --bridge br7 --subnet 10.7.0.0/24",
                    &format!("tunnel add vxlan vx7 --vni 7 --remote {remote} --bridge br7"),
                ] {
                    host.netpipe(format!("{line} {flag}")).status(0);
                }
            }
            Topology => {
                let sections = format!(
                    "bridges: {{br7: {{}}}}, networks: {{lan: {{bridge: br7, subnets: [10.7.0.0/24]}}}}, \
                     tunnels: {{vx7: {{kind: vxlan, vni: 7, remote: {remote}, bridge: br7}}}}"
                );
                apply_file(host, name, &sections);
            }
            Provider => {
                host.netpipe(format!(
                    "compose --project-name={name} up --bridge=br7 --network=lan --subnet=10.7.0.0/24 \
                     --tunnel=vx7 --kind=vxlan --vni=7 --remote={remote} net"
                )).status(0);
            }
            Driver => {
                let mut options = json!({ "bridge": "br7", "vni": "7", "remote": remote });
                if self.has_network() {
                    options["network"] = "lan".into();
                }
                let request = json!({ "NetworkID": format!("{name:0<64}"), "Options": { "com.docker.network.generic": options } });
                call_network_driver(self.socket, "CreateNetwork", &request);
            }
        }
    }

    fn leave(&self, entry: EntryPoint, name: &str) {
        match entry {
            Command | Exact => {
                for line in ["tunnel del vx7", "network del lan", "bridge del br7"] {
                    self.host.netpipe(line).status(0).stdout_has("removed");
                }
            }
            Topology => drop(apply_file(self.host, name, "tunnels: {}")),
            Provider => {
                self.host
                    .netpipe(format!("compose --project-name={name} down net"))
                    .status(0)
                    .stdout_lacks("goes later");
            }
            Driver => {
                call_network_driver(
                    self.socket,
                    "DeleteNetwork",
                    &json!({ "NetworkID": format!("{name:0<64}") }),
                );
            }
        }
    }

    fn has_network(&self) -> bool {
        self.host.netpipe("network show lan").code() == Some(0)
    }
}

/// `leaver` comes first or second, and always leaves first. A command does not leave: its `del` always removes.
fn check_each_pair(leaver: EntryPoint) {
    if !needs("vxlan") {
        return;
    }
    let wan = Wan::new(2, 1500);
    let [near, far] = &wan.hosts[..] else { panic!() };
    far.netpipe("bridge add br7 --address 10.7.0.2/24").status(0);
    far.netpipe(format!(
        "tunnel add vxlan vx7 --vni 7 {} --bridge br7",
        far.tunnel_endpoint_args(near, false)
    ))
    .status(0);

    let host = &near.host;
    let web = host.add_container("web");
    let (_agent, socket) = start_plugin_agent(host);
    let segment = SharedSegment { host, socket: &socket, remote: far.underlay_ip(false) };

    for other in [Command, Exact, Topology, Provider, Driver] {
        for order in [[(leaver, "a"), (other, "b")], [(other, "b"), (leaver, "a")]] {
            let mut needs_network = false;
            for (entry, name) in order {
                segment.join(entry, name);
                needs_network |= name == "b" && segment.has_network();
            }
            host.netpipe("attach netns:web br7 10.7.0.1/24 --network other").status(0);

            segment.leave(leaver, "a");
            assert!(web.eventually_reaches("10.7.0.2"), "{order:?}");
            host.netpipe("detach netns:web").status(0);
            host.netpipe("gc").status(0);
            host.sh("ip link show vx7 | grep 'master br7'");
            assert_eq!(segment.has_network(), needs_network, "{order:?}");

            segment.leave(other, "b");
            let links = host.sh("ip link");
            assert!(!links.contains("br7") && !links.contains("vx7"), "{order:?}: {links}");
            let mut records = host.dump_store();
            records.retain(|(_, value)| value.contains("br7"));
            assert_eq!(records, [], "{order:?}");
        }
    }
}

#[test]
fn a_topology_keeps_objects_that_others_use() {
    check_each_pair(Topology);
}

#[test]
fn a_compose_provider_keeps_objects_that_others_use() {
    check_each_pair(Provider);
}

#[test]
fn a_docker_network_keeps_objects_that_others_use() {
    check_each_pair(Driver);
}

#[test]
fn dry_runs_keep_a_shared_network_and_its_last_user_may_change_it() {
    let host = Host::new();
    let network = |subnet: &str| format!("networks: {{lan: {{subnets: [{subnet}]}}}}");
    host.netpipe("compose --project-name=a up --network=lan --subnet=10.7.0.0/24 net").status(0);
    apply_file(&host, "site", &network("10.7.0.0/24"));

    host.netpipe("compose --project-name=a down --dry-run net")
        .status(0)
        .stdout_lacks("network del");
    let plan =
        host.command("plan --prune -f -").stdin_text("{version: 1, name: site, tunnels: {}}");
    plan.run().stdout_has("stays for the Compose service `h1/a/net`");

    host.netpipe("compose --project-name=a down net").status(0);
    apply_file(&host, "site", &network("10.8.0.0/24"));
    host.netpipe("network list").stdout_has("10.8.0.0/24");
}
