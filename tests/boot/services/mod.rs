//! An nginx service under steady load from a container and from outside. Of three hosts, two have a
//! backend from examples/compose/service (the second with ufw), and the third has the client.
//!
//! A rolling update, a drain and a reboot may lose no request, except at the rebooting host's own
//! port. After a power cut, requests may fail for 10 seconds. [`load`] has the timeouts.

pub mod load;

use std::thread;
use std::time::{Duration, Instant};

use load::{LONG_CONNECT_TIMEOUT, LoadClient, LoadGenerator, SINGLE_SYN_TIMEOUT};

use crate::checkout::{self, require_env_var};
use crate::fabric::{JoinMethod, boot_three_hosts, connect_to_router, run_hosts_page};
use crate::machine::Machine;
use crate::poll::until_within;
use crate::readme::install_compose_example;

/// New requests are lost for at most this long after a power cut.
pub const MAX_OUTAGE: Duration = Duration::from_secs(10);

/// The rolling update of the manual, for a project with three replicas.
pub const ROLLING_UPDATE_SCRIPT: &str = "\
old=$(docker compose ps -q api)
docker compose up -d --no-deps --no-recreate --scale api=6 --wait
docker stop $old && docker rm $old";

/// One replica is enough for a host. It listens only after a second, so it must get no request before it is healthy.
/// Its list admits the real clients alone.
const OVERRIDE: &str = r#"
services:
  api:
    deploy: { replicas: 1 }
    restart: unless-stopped
    entrypoint: [sh, -c, 'sleep 1; exec "$$@"', sh]
    healthcheck: { interval: 10s, start_period: 5m, start_interval: 500ms }
    labels: { netpipe.in: 8000 from client 198.18.1.1 198.18.2.1 198.18.3.1 }
"#;

const UFW: &str =
    "ufw allow 7471:7473/tcp; ufw allow 4789/udp; ufw --force enable; systemctl -q enable ufw";

/// A stop signal must be known on all hosts within the second for which nginx still listens. Real hosts have their
/// own processors for that, while these share two with other tests.
pub const RAISE_PRIORITY_SCRIPT: &str = r#"
for unit in netpipe-agent docker containerd; do
  for thread in $(cat /sys/fs/cgroup/system.slice/$unit.service/cgroup.threads); do
    renice -n -10 -p $thread >/dev/null || true
    [[ ! -e /proc/$thread/autogroup ]] || echo -10 >/proc/$thread/autogroup || true
  done
done"#;

struct Scene {
    hosts: [Machine; 3],
    /// A process in the router's namespace, which is the outside.
    router: u32,
    container: LoadClient,
}

fn start_backend(host: &Machine) {
    install_compose_example(host, "service");
    host.write("/service/compose.override.yaml", OVERRIDE);
    let image = require_env_var("NETPIPE_TEST_APPS");
    host.copy_in(image, "/apps.tar");
    host.until("docker network inspect shop");
    host.sh("docker import /apps.tar apps:1; docker tag apps:1 apps:2; rm /apps.tar
        cd /service; echo IMAGE=apps:1 >.env; docker compose up -d --wait");
}

/// The client has few ports, so it reuses each within seconds, as a busy client does.
fn start_client(host: &Machine) -> LoadClient {
    let pid = host.sh(
        "docker run -d --name client --network shop --sysctl 'net.ipv4.ip_local_port_range=40000 40511' \
           busybox >/dev/null
        docker inspect -f '{{.State.Pid}}' client",
    );
    let process = format!("/proc/{}/root/proc/{pid}", host.pid());
    LoadClient {
        netns: format!("{process}/ns/net"),
        root: format!("{process}/root"),
        server: "api:8000".into(),
        kept: None,
    }
}

/// The name with which a host's backend answers.
fn backend(host: &Machine) -> String {
    host.sh("docker ps -aq --filter label=netpipe.service")
}

impl Scene {
    /// The container, and the outside at the port of each of these hosts.
    fn clients(&self, hosts: &[usize]) -> Vec<LoadClient> {
        let outside = hosts.iter().map(|number| LoadClient {
            netns: format!("/proc/{}/ns/net", self.router),
            root: "/".into(),
            server: format!("198.18.{number}.10:443"),
            kept: None,
        });
        outside.chain([self.container.clone()]).collect()
    }

    /// Waits until both backends answer.
    #[track_caller]
    fn is_whole(&self, load: &LoadGenerator) {
        load.wait_for_backends(&[&backend(&self.hosts[0]), &backend(&self.hosts[1])]);
    }

    /// Asserts that no request is lost from before `work` until both backends answer again.
    fn loses_nothing(&self, what: &str, hosts: &[usize], work: impl FnOnce(&LoadGenerator)) {
        let mut load = LoadGenerator::start(&self.clients(hosts), LONG_CONNECT_TIMEOUT);
        self.is_whole(&load);
        let began = Instant::now();
        work(&load);
        self.is_whole(&load);
        load.stop_and_assert_no_loss(began, what);
    }

    fn update(&self) {
        self.loses_nothing("a rolling update", &[1, 2, 3], |_| {
            let update = ROLLING_UPDATE_SCRIPT.replace("api=6", "api=2");
            for host in &self.hosts[..2] {
                host.sh(&format!("cd /service; echo IMAGE=apps:2 >.env\n{update}"));
                let images =
                    host.sh("docker ps -a --filter label=netpipe.service --format '{{.Image}}'");
                assert_eq!(images, "apps:2");
            }
        });
    }

    fn drain(&self) {
        let [h1, h2, h3] = &self.hosts;
        let (drained, other) = (backend(h1), backend(h2));
        self.loses_nothing("a drain", &[1, 2, 3], |load| {
            h3.sh(&format!("netpipe host drain {}", h1.name()));
            load.assert_drained(&drained, &other);
            h3.sh(&format!("netpipe host drain {} --undo", h1.name()));
        });
    }

    /// The first host has begun the fabric, so the store is likely to lose its leader too.
    fn power_cut(&self) {
        let [h1, h2, _] = &self.hosts;
        let mut load = LoadGenerator::start(&self.clients(&[2, 3]), SINGLE_SYN_TIMEOUT);
        self.is_whole(&load);
        // The kernel would still close the connections of the killed processes.
        h1.run_on_router("ip link del uplink").status(0);
        let cut = Instant::now();
        h1.power_off();
        load.wait_for_backends(&[&backend(h2)]);
        until_within(6 * MAX_OUTAGE, "too few requests", || {
            load.requests_since(cut + MAX_OUTAGE).len() >= 60
        });
        let mut lost = load.requests_since(cut).into_iter();
        let last = lost.rfind(|it| matches!(it.outcome, Some(Err(_))));
        let last = last.expect("the cut has lost no request");
        eprintln!("a power cut: losses for {:.1?}", last.began - cut);

        let (began, mut next) =
            (Instant::now(), LoadGenerator::start(&self.clients(&[2, 3]), LONG_CONNECT_TIMEOUT));
        load.stop_and_assert_no_loss(cut + MAX_OUTAGE, "10 s after a power cut");
        thread::scope(|scope| {
            scope.spawn(|| h1.power_on());
            h1.until_on_router("ip link show lan");
            connect_to_router(h1, 1, self.router);
        });
        self.is_whole(&next);
        next.stop_and_assert_no_loss(began, "the host's return");
    }
}

#[test]
fn an_update_a_drain_and_a_reboot_lose_no_request_and_a_power_cut_only_ten_seconds() {
    let (router, hosts) = boot_three_hosts(checkout::netpipe_binary());
    hosts[1].sh(UFW);
    run_hosts_page(&hosts, JoinMethod::Token);
    let container = thread::scope(|scope| {
        for host in &hosts[..2] {
            scope.spawn(|| start_backend(host));
        }
        start_client(&hosts[2])
    });
    hosts[0].until("netpipe fabric status | grep -c ' voter ' | grep -x 3");
    for host in &hosts {
        host.sh(RAISE_PRIORITY_SCRIPT);
    }
    let scene = Scene { hosts, router: router.pid(), container };

    scene.update();
    scene.drain();
    // Requests that enter at a host go down with it.
    scene.loses_nothing("a reboot", &[1, 3], |_| scene.hosts[1].reboot());
    scene.hosts[1].sh("! journalctl -b -u netpipe-agent | grep 'setup --engine'");
    scene.power_cut();

    scene.is_whole(&LoadGenerator::start(&scene.clients(&[1]), LONG_CONNECT_TIMEOUT));
    for host in &scene.hosts {
        host.until("netpipe fabric status && netpipe check && netpipe doctor");
        host.assert_no_failed_units();
    }
    scene.hosts[1].sh("ufw status | grep -x 'Status: active'
        iptables -S FORWARD | grep -x -e '-P FORWARD DROP'; iptables -S FORWARD | grep DOCKER");
}

#[test]
fn the_manual_has_the_tested_update() {
    assert!(include_str!("../../../docs/services.md").contains(ROLLING_UPDATE_SCRIPT));
}
