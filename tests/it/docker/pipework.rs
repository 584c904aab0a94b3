//! pipework's command line with containers of a real engine.

use std::os::unix::fs::symlink;
use std::time::{Duration, Instant};

use super::engine::{Container, Engine};
use crate::checkout;
use crate::dhcp::server::start_dnsmasq;
use crate::support::{Host, RunOutput};

/// A host and an engine, which pipework finds through the environment.
struct Scene<'a> {
    engine: &'a Engine,
    host: Host,
}

impl<'a> Scene<'a> {
    fn new(engine: &'a Engine) -> Self {
        let host = Host::new();
        symlink(checkout::netpipe_binary(), host.directory().join("pipework")).unwrap();
        Self { engine, host }
    }

    /// Runs netpipe under the name `pipework`, which finds the engine as docker does.
    fn pipework(&self, line: &str) -> RunOutput {
        let link = self.host.directory().join("pipework");
        let call = self.host.command_as(link, line);
        call.env("DOCKER_HOST", &self.engine.url).run()
    }

    fn netpipe(&self, line: &str) -> RunOutput {
        let call = self.host.command(line);
        call.env("NETPIPE_ENGINE", &self.engine.url).run()
    }

    fn web(&self) -> Container<'a> {
        self.engine.run("--network none")
    }
}

#[test]
fn the_lamp_stack_has_a_private_network() {
    let engine = Engine::docker();
    let scene = Scene::new(&engine);
    // Two containers by their ids, as `docker run` prints them, and one by its name.
    let (apache, mysql, web1) = (scene.web(), scene.web(), scene.web());
    let before = scene.host.snapshot();
    for (guest, address) in [
        (&apache.id, "192.168.1.1/24"),
        (&mysql.id[..12].to_owned(), "192.168.1.2/24"),
        (&web1.name, "192.168.1.3/24"),
    ] {
        scene.pipework(&format!("br1 {guest} {address}")).status(0).stdout("").stderr("");
    }
    assert!(apache.can_ping("192.168.1.2") && mysql.can_ping("192.168.1.1"));
    assert!(web1.can_ping("192.168.1.1"));
    scene.host.sh("ip addr add 192.168.1.254/24 dev br1");
    assert!(apache.can_ping("192.168.1.254"));
    scene.host.sh("ip addr del 192.168.1.254/24 dev br1");
    // The host's ends have the names that the original script gives them.
    let ports = scene.host.sh("ip -br link show master br1");
    let line = format!("inspect --format {{{{.State.Pid}}}} {}", apache.name);
    let pid = engine.run_cli(&line).status(0).out;
    assert!(ports.contains(&format!("veth1pl{}", pid.trim())), "{ports}");
    scene.netpipe("check").status(0).stdout_has(&apache.name);
    for one in [&apache, &mysql, &web1] {
        scene.netpipe(&format!("detach {}", one.name)).status(0);
    }
    before.assert_same(&scene.host.snapshot());
}

#[test]
fn default_route_uses_the_gateway_and_is_repaired_after_a_restart() {
    let engine = Engine::docker();
    let scene = Scene::new(&engine);
    let web = engine.run("");
    let old = web.sh("ip route show default");
    let line = format!("br1 {} 192.168.4.25/20@192.168.4.1", web.name);
    scene.pipework(&line).status(0).stderr("");
    let routes = web.sh("ip route show default");
    assert_eq!(routes.lines().count(), 1, "{routes}");
    assert!(routes.contains("via 192.168.4.1 dev eth1"), "{routes}");
    scene.pipework(&format!("route {} add 10.0.5.0/24 via 192.168.4.7", web.name)).status(0);
    assert!(web.sh("ip route").contains("10.0.5.0/24 via 192.168.4.7"));
    web.run_cli("restart -t 2");
    // Repeating the line, as a boot script would, restores what was recorded.
    scene.pipework(&line).status(0).stderr("");
    assert!(web.sh("ip route show default").contains("via 192.168.4.1 dev eth1"));
    scene.netpipe("check").status(0);
    scene.netpipe(&format!("detach {}", web.name)).status(0);
    assert_eq!(web.sh("ip route show default"), old);
}

#[test]
fn pipework_waits_briefly_for_a_stopped_container_and_then_fails() {
    let engine = Engine::docker();
    let scene = Scene::new(&engine);
    let later = engine.create("--network none");
    let before = scene.host.snapshot();
    scene
        .pipework(&format!("br1 {} 192.168.1.1/24", later.name))
        .status(1)
        .stderr_has("did not start within 3 seconds");
    scene
        .pipework("br1 no-such-container 192.168.1.1/24")
        .status(1)
        .stderr_has("no such container: no-such-container")
        .stderr_has("no control group `no-such-container` either");
    before.assert_same_kernel(&scene.host.snapshot());
}

#[test]
fn engine_container_takes_precedence_over_a_cgroup_of_that_name() {
    let engine = Engine::docker();
    let scene = Scene::new(&engine);
    let web = scene.web();
    // The container's cgroup also has the ID in its name, but the engine takes precedence.
    scene.pipework(&format!("br1 {} 192.168.1.1/24", web.id)).status(0);
    let shown = scene.netpipe("list --json").status(0).json();
    assert_eq!(shown[0]["target"], web.name.as_str());
    scene.netpipe(&format!("detach {}", web.id)).status(0);
}

#[test]
fn a_dhcp_client_stays_for_as_long_as_its_container_runs() {
    let engine = Engine::docker();
    let scene = Scene::new(&engine);
    let (web, router) = (scene.web(), scene.host.add_container("router"));
    scene.netpipe("attach netns:router br1 10.9.0.1/24 -i eth0").status(0);
    let server = start_dnsmasq(&scene.host, &router, "--dhcp-range=10.9.0.50,10.9.0.50,600");
    let holder = || {
        let list = scene.netpipe("dhcp list --json").status(0).json();
        list[0]["holder"].as_u64()
    };
    let line = format!("br1 {} dhcp:-f", web.id);
    scene.pipework(&line).status(0).stdout("").stderr("");
    // The DHCP request has the container's name as its host name.
    let given = server.wait_for_line("DHCPACK(eth0) 10.9.0.50");
    assert!(given.ends_with(&format!(" {}", web.name)), "{given}");
    let first = holder().unwrap();
    engine.run_cli(&format!("restart -t 2 {}", web.name)).status(0);
    scene.pipework(&line).status(0).stderr("");
    let second = holder().unwrap();
    assert_ne!(first, second);
    assert!(web.can_ping("10.9.0.1"));
    server.wait_for_line("DHCPACK(eth0) 10.9.0.50");
    engine.run_cli(&format!("rm -f {}", web.name)).status(0);
    let late = Instant::now() + Duration::from_secs(20);
    for process in [first, second] {
        while std::fs::read_link(format!("/proc/{process}/exe")).is_ok() {
            assert!(Instant::now() < late, "{process} goes on");
            std::thread::yield_now();
        }
    }
    scene.netpipe("gc").status(0);
}
