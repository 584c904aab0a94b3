//! Docker can still connect its own networks to a container that netpipe has attached.

use super::engine::{Container, Engine};
use crate::support::{Host, RunOutput};

/// A Docker network that is removed on drop.
struct Network<'a> {
    engine: &'a Engine,
    name: String,
}

impl<'a> Network<'a> {
    /// The name sorts before `bridge`, so Docker prefers this network's gateway.
    fn new(engine: &'a Engine) -> Self {
        let name = format!("a{}", Engine::unique_name());
        engine.run_cli(&format!("network create {name}")).status(0);
        Self { engine, name }
    }

    #[track_caller]
    fn connect(&self, web: &Container<'_>) {
        let line = format!("network connect {} {}", self.name, web.name);
        self.engine.run_cli(&line).status(0);
    }
}

impl Drop for Network<'_> {
    fn drop(&mut self) {
        let _ = self.engine.run_cli(&format!("network rm -f {}", self.name));
    }
}

fn netpipe(host: &Host, engine: &Engine, line: &str) -> RunOutput {
    host.command(line).env("NETPIPE_ENGINE", &engine.url).run()
}

fn first_default(web: &Container<'_>) -> String {
    let routes = web.sh("ip route show default");
    routes.lines().next().unwrap_or_default().to_owned()
}

#[test]
fn a_network_with_another_gateway_is_connected_after_an_attach_with_a_default_route() {
    let (engine, host) = (Engine::docker(), Host::new());
    let network = Network::new(&engine);
    let web = engine.run("");
    let name = &web.name;
    netpipe(&host, &engine, &format!("attach {name} br0 10.88.1.5/24@10.88.1.1 -i lan0")).status(0);
    let own = first_default(&web);
    assert!(own.starts_with("default via 10.88.1.1 dev lan0"), "{own}");
    network.connect(&web);
    let dockers = first_default(&web);
    assert!(dockers.contains(" dev eth1"), "{dockers}");
    netpipe(&host, &engine, &format!("check {name}"))
        .status(1)
        .stdout_has(&format!("{name} lan0: drift"))
        .stdout_has("takes precedence over its own");
    netpipe(&host, &engine, &format!("check {name} --repair")).status(0);
    assert_eq!(first_default(&web), own);
    netpipe(&host, &engine, &format!("check {name}")).status(0);
    netpipe(&host, &engine, &format!("detach {name}")).status(0);
    assert_eq!(first_default(&web), dockers);
}

/// Docker calls the interfaces of its networks `eth0`, `eth1` and so on, and fails if a name is taken.
#[test]
fn a_running_container_can_be_connected_to_more_networks_of_docker() {
    let (engine, host) = (Engine::docker(), Host::new());
    let network = Network::new(&engine);
    let web = engine.run("");
    let name = &web.name;
    for (link, subnet, ifname) in [("br0", 1, "np0"), ("br1", 2, "np1")] {
        let line = format!("attach {name} {link} 10.88.{subnet}.5/24");
        let run = netpipe(&host, &engine, &line).status(0);
        run.stdout_has(&format!(" {ifname} in {link}"));
    }
    network.connect(&web);
    assert!(web.sh("ip -br address show eth1").contains("UP"));
    netpipe(&host, &engine, &format!("check {name}")).status(0);
    web.run_cli("restart -t 2");
    netpipe(&host, &engine, &format!("check {name} --repair")).status(0);
    assert!(web.sh("ip address show np1").contains("10.88.2.5/24"));
}

#[test]
fn detaching_the_last_default_route_restores_dockers() {
    let (engine, host) = (Engine::docker(), Host::new());
    let web = engine.run("");
    let (name, before) = (&web.name, web.sh("ip route"));
    for (link, subnet) in [("br0", 1), ("br1", 2)] {
        let address = format!("10.88.{subnet}.5/24@10.88.{subnet}.1");
        netpipe(&host, &engine, &format!("attach {name} {link} {address}")).status(0);
    }
    assert!(first_default(&web).starts_with("default via 10.88.2.1 dev np1"));
    netpipe(&host, &engine, &format!("detach {name} np0")).status(0);
    assert!(first_default(&web).starts_with("default via 10.88.2.1 dev np1"));
    netpipe(&host, &engine, &format!("detach {name} np1")).status(0);
    assert_eq!(web.sh("ip route"), before);
}

#[test]
fn interface_is_renamed_if_a_docker_network_takes_its_name() {
    let (engine, host) = (Engine::docker(), Host::new());
    let (one, two) = (Network::new(&engine), Network::new(&engine));
    let web = engine.run("--network none");
    let name = &web.name;
    let line = format!("attach {name} br0 10.88.1.5/24");
    netpipe(&host, &engine, &line).status(0).stdout_has("eth1 in br0");
    let mac = |dev: &str| {
        let shown = web.sh(&format!("ip -br link show {dev}"));
        shown.split_whitespace().nth(2).map(str::to_owned)
    };
    let before = mac("eth1");
    web.run_cli("stop -t 2");
    let leave = format!("network disconnect none {name}");
    engine.run_cli(&leave).status(0);
    one.connect(&web);
    two.connect(&web);
    web.run_cli("start");
    netpipe(&host, &engine, &format!("check {name} --repair")).status(0).stderr_has(&format!(
        "`eth1` of `{name}` is now a different interface: the attachment has `np0`"
    ));
    assert!(web.sh("ip address show np0").contains("10.88.1.5/24"));
    assert_eq!(mac("np0"), before);
    netpipe(&host, &engine, "ip list").stdout_has("np0");
    netpipe(&host, &engine, "check").status(0);
    netpipe(&host, &engine, "gc").stdout("nothing to collect\n");
    netpipe(&host, &engine, &line).status(0).stdout_has("np0");
    netpipe(&host, &engine, &format!("detach {name}")).status(0);
    assert_eq!(host.dump_store(), []);
}

#[test]
fn explicit_interface_name_is_never_changed_by_a_repair() {
    let (engine, host) = (Engine::docker(), Host::new());
    let network = Network::new(&engine);
    let web = engine.run("");
    let name = &web.name;
    netpipe(&host, &engine, &format!("attach {name} br0 10.88.1.5/24 -i eth1")).status(0);
    web.run_cli("stop -t 2");
    network.connect(&web);
    web.run_cli("start");
    netpipe(&host, &engine, "check --repair").status(1).stdout_has("File exists");
    netpipe(&host, &engine, &format!("show {name} eth1")).stdout_has("10.88.1.5/24");
}
