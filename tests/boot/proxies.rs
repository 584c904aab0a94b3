//! The examples of docs/proxy.md and examples/proxy on three hosts, under steady load on kept connections.
//!
//! The first two hosts have a replica of the application each. The third has all proxies, Prometheus and Docker's client.

use std::collections::BTreeSet;
use std::thread;
use std::time::Instant;

use crate::checkout::{self, require_env_var};
use crate::fabric::{JoinMethod, boot_three_hosts, connect_to_router, run_hosts_page};
use crate::machine::Machine;
use crate::poll::until_within;
use crate::readme::install_compose;
use crate::services::load::{LONG_CONNECT_TIMEOUT, LoadClient, LoadGenerator};
use crate::services::{MAX_OUTAGE, RAISE_PRIORITY_SCRIPT, ROLLING_UPDATE_SCRIPT};

const PAGE: &str = include_str!("../../docs/proxy.md");
const EXAMPLE_FILES: [&str; 4] = [
    include_str!("../../examples/proxy/caddy/compose.yaml"),
    include_str!("../../examples/proxy/caddy/Caddyfile"),
    include_str!("../../examples/proxy/nginx/shop.conf"),
    include_str!("../../examples/proxy/haproxy/haproxy.cfg"),
];

/// The Nth proxy has the port N443, and a plain port 800N for the load.
const PROXIES: [&str; 4] = ["traefik", "caddy", "nginx", "haproxy"];

const CLOSE_STORE: &str =
    "iptables -I INPUT -p tcp --dport 7471:7473 -j REJECT --reject-with tcp-reset";

/// A stand-in for the reader's application. It answers with its name, and listens only after a second.
const APPLICATION: &str = r#"
services:
  web:
    image: apps:${VERSION:-1}
    healthcheck: { interval: 10s, start_period: 5m, start_interval: 500ms }
    command:
      - sh
      - -c
      - |
        echo 'daemon off; pid /run/nginx.pid; events {} http { access_log off;
          server { listen 8000; return 200 "$$hostname\n"; } }' >/etc/nginx/nginx.conf
        trap 'sleep 4; nginx -s quit; wait' TERM; sleep 1; nginx & wait
"#;

/// The programs in place of each proxy's image, and their files.
const PROGRAMS: [&str; 4] = [
    "entrypoint: [traefik], volumes: [/usr/local/bin/traefik:/usr/bin/traefik]",
    "command: caddy run --config /etc/caddy/Caddyfile",
    "command: nginx -g 'daemon off;', volumes: [./shop.conf:/etc/nginx/conf.d/shop.conf, /certs:/certs]",
    "command: haproxy -f /haproxy.cfg, volumes: [./haproxy.cfg:/haproxy.cfg, /certs:/certs]",
];

/// Saves each example under the path in its first line. No certificate authority is asked.
fn save_examples(host: &Machine) {
    let blocks = PAGE.split("```").skip(1).step_by(2);
    let block_texts = blocks.map(|block| block.split_once('\n').unwrap().1);
    for text in block_texts.chain(EXAMPLE_FILES) {
        let Some(path) = text.lines().next().unwrap().strip_prefix("# ") else {
            continue;
        };
        let no_authority = "- --certificatesResolvers.acme.acme.caServer=https://127.0.0.1:1\n      - --providers.docker.end";
        let text = text
            .replace("- --providers.docker.end", no_authority)
            .replace("shop.example.com {", "shop.example.com {\ntls internal");
        host.write(&format!("/{path}"), &text);
    }
    install_compose(host);
    host.copy_in(require_env_var("NETPIPE_TEST_APPS"), "/apps.tar");
    host.sh("docker import /apps.tar apps:1; docker tag apps:1 apps:2; rm /apps.tar");
    host.until("docker network inspect shop blog edge");
}

fn start_application(host: &Machine) {
    save_examples(host);
    host.write("/shop/compose.override.yaml", APPLICATION);
    host.sh("cd /shop; docker compose up -d --wait");
}

fn start_proxies(host: &Machine) {
    save_examples(host);
    host.copy_in(require_env_var("NETPIPE_TEST_TRAEFIK"), "/usr/local/bin/traefik");
    let prometheus = format!("{}/prometheus", require_env_var("NETPIPE_TEST_MONITORING"));
    host.copy_in(prometheus, "/usr/local/bin/prometheus");
    host.sh("mkdir /certs; cp /caddy/compose.yaml /nginx; cp /caddy/compose.yaml /haproxy
        echo COMPOSE_FILE=compose.yaml:shared.yaml:compose.override.yaml >/traefik/.env
        touch /nginx/Caddyfile /haproxy/Caddyfile
        docker run --rm apps:1 openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=shop.example.com \
          -keyout - >/certs/shop.pem");
    for (nth, (name, program)) in (1..).zip(PROXIES.iter().zip(PROGRAMS)) {
        let own =
            format!("image: 'apps:1', {program}, ports: !override ['{nth}080:80', '{nth}443:443']");
        let path = format!("/{name}/compose.override.yaml");
        host.write(&path, &format!("services: {{proxy: {{{own}}}}}"));
        host.sh(&format!(
            "cd /{name}; docker compose up -d
            docker run -d --network host apps:1 socat TCP-LISTEN:800{nth},fork,nodelay,backlog=128 \
              OPENSSL:198.18.3.10:{nth}443,verify=0,snihost=shop.example.com,nodelay"
        ));
    }
    host.sh("docker run -d --name prometheus --network shop -l netpipe.discovery=true \
        -v /usr/local/bin/prometheus:/usr/bin/prometheus -v /prometheus:/etc/prometheus \
        apps:1 prometheus --config.file /etc/prometheus/prometheus.yml --storage.tsdb.path /tmp");
}

fn replica(host: &Machine) -> String {
    host.sh("docker ps -aq --filter label=netpipe.service")
}

struct Scene {
    hosts: [Machine; 3],
    router: u32,
}

impl Scene {
    /// Starts a client for each of the first `proxies` proxies.
    fn load(&self, proxies: usize) -> LoadGenerator {
        let clients = (1..=proxies).map(|nth| LoadClient {
            netns: format!("/proc/{}/ns/net", self.router),
            root: "/".into(),
            server: format!("198.18.3.10:800{nth}"),
            kept: Some(Default::default()),
        });
        LoadGenerator::start(&Vec::from_iter(clients), LONG_CONNECT_TIMEOUT)
    }

    #[track_caller]
    fn is_whole(&self, load: &LoadGenerator) {
        load.wait_for_backends(&[&replica(&self.hosts[0]), &replica(&self.hosts[1])]);
    }

    fn loses_nothing(&self, what: &str, proxies: usize, work: impl FnOnce(&LoadGenerator)) {
        let mut load = self.load(proxies);
        self.is_whole(&load);
        let began = Instant::now();
        work(&load);
        self.is_whole(&load);
        load.stop_and_assert_no_loss(began, what);
    }

    /// The replicas that Docker's client lists as the first instruction of a new container.
    fn listed(&self) -> BTreeSet<String> {
        let listed = self.hosts[2].sh("docker run --rm --network shop -l netpipe.discovery=true \
            -v $(command -v docker):/usr/bin/docker apps:1 \
            docker -H tcp://127.0.0.11:2375 ps -q -f label=com.docker.compose.service=web -f health=healthy");
        listed.lines().map(Into::into).collect()
    }

    /// Waits until Docker's client and Prometheus know exactly the replicas of these hosts.
    #[track_caller]
    fn are_found(&self, hosts: &[Machine]) {
        let wanted = BTreeSet::from_iter(hosts.iter().map(replica));
        assert_eq!(self.listed(), wanted);
        until_within(12 * MAX_OUTAGE, "Prometheus has other targets", || {
            let line = "docker exec prometheus curl -s localhost:9090/api/v1/targets |
                jq -r '.data.activeTargets[].discoveredLabels |
                  select(.__address__ | endswith(\":8000\")).__meta_docker_container_id[:12]'";
            let found = BTreeSet::from_iter(self.hosts[2].run(line).out.lines().map(String::from));
            (found == wanted).ok_or(found)
        });
    }

    /// Podman on the proxy's host and Docker on another serve the second tenant, which the first does not reach.
    fn second_tenant(&self) {
        let [h1, _, h3] = &self.hosts;
        let run = |engine: &str, name: &str| {
            format!(
                "{engine} run -d --name {name} --hostname {name} --network blog --expose 80 -l traefik.enable=true \
                  -l 'traefik.http.routers.blog.rule=Host(`blog.example.com`)' -l com.docker.compose.project=blog \
                  -l com.docker.compose.service=www --stop-timeout 0 busybox httpd -f -h /etc"
            )
        };
        h1.sh(&run("docker", "of-docker"));
        h3.sh("systemctl start podman.socket podman.service");
        h3.sh(&run("podman", "of-podman"));
        h3.until(
            "curl -sk --connect-to ::198.18.3.10:1443 'https://blog.example.com/hostname?[1-8]' |
            xargs -n 1 | sort -u | xargs | grep -x 'of-docker of-podman'",
        );
        h3.sh("curl -si --connect-to ::198.18.3.10:1080 http://blog.example.com | grep -i '^location: https://'
            podman rm -f of-podman");
        h1.sh("docker rm -f of-docker");
    }

    fn drain(&self) {
        let [h1, h2, h3] = &self.hosts;
        let (drained, other) = (replica(h1), replica(h2));
        self.loses_nothing("a drain", 4, |load| {
            h3.sh(&format!("netpipe host drain {}", h1.name()));
            load.assert_drained(&drained, &other);
            self.are_found(&self.hosts[1..2]);
            h3.sh(&format!("netpipe host drain {} --undo", h1.name()));
        });
    }

    fn outage(&self) {
        let h3 = &self.hosts[2];
        let listed = "docker exec prometheus curl -sf '127.0.0.11:2375/containers/json' | jq -r '.[].Id' | sort";
        self.loses_nothing("restarts of agents, and an outage", 4, |load| {
            let before = h3.until(listed);
            let restart = || {
                for host in &self.hosts {
                    host.sh("systemctl restart netpipe-agent");
                }
                // Each response that is not an error must be complete.
                assert_eq!(h3.until(&format!("set -o pipefail; {listed}")), before);
                self.is_whole(load);
            };
            restart();
            for host in &self.hosts {
                host.sh(CLOSE_STORE);
            }
            h3.until("! netpipe network add probe --tenant probe --dry-run");
            restart();
            for host in &self.hosts {
                host.sh("iptables -D INPUT 1");
            }
            for host in &self.hosts {
                host.until("netpipe fabric status");
            }
        });
    }

    /// The backup is older than the replicas and the proxies.
    fn restore(&self) {
        let [h1, h2, h3] = &self.hosts;
        self.loses_nothing("a restore", 1, |load| {
            for host in [h1, h2] {
                host.sh(CLOSE_STORE);
            }
            h3.until("netpipe fabric restore /early.backup");
            h3.sh("systemctl restart netpipe-agent");
            self.is_whole(load);
            for host in [h1, h2] {
                host.sh("iptables -D INPUT 1");
            }
            h3.until("netpipe fabric status");
        });
    }

    fn power_cut(&self) {
        let [h1, h2, _] = &self.hosts;
        let mut load = self.load(4);
        self.is_whole(&load);
        // The kernel would still close the connections of the killed processes.
        h1.run_on_router("ip link del uplink").status(0);
        let cut = Instant::now();
        h1.power_off();
        load.wait_for_backends(&[&replica(h2)]);
        until_within(6 * MAX_OUTAGE, "too few requests", || {
            load.requests_since(cut + MAX_OUTAGE).len() >= 200
        });
        self.are_found(&self.hosts[1..2]);
        let mut all = load.requests_since(cut).into_iter();
        let last =
            all.rfind(|it| !matches!(it.outcome, Some(Ok(_))) && it.began < cut + MAX_OUTAGE);
        eprintln!("a power cut: losses for {:.1?}", last.expect("nothing is lost").began - cut);
        thread::scope(|scope| {
            scope.spawn(|| h1.power_on());
            h1.until_on_router("ip link show lan");
            connect_to_router(h1, 1, self.router);
        });
        self.is_whole(&load);
        load.stop_and_assert_no_loss(cut + MAX_OUTAGE, "10 s after a power cut");
    }
}

#[test]
fn behind_each_proxy_only_a_power_cut_loses_requests() {
    let (router, hosts) = boot_three_hosts(checkout::netpipe_binary());
    run_hosts_page(&hosts, JoinMethod::Token);
    hosts[0].until("netpipe network add blog --tenant globex");
    hosts[0].until("netpipe network add edge --ipv6");
    hosts[0].until("netpipe fabric status | grep -c ' voter ' | grep -x 3");
    hosts[2].until("netpipe fabric backup /early.backup");
    thread::scope(|scope| {
        for host in &hosts[..2] {
            scope.spawn(|| start_application(host));
        }
        start_proxies(&hosts[2]);
    });
    for host in &hosts {
        host.sh(RAISE_PRIORITY_SCRIPT);
    }
    let router = router.pid();
    let scene = Scene { hosts, router };

    scene.are_found(&scene.hosts[..2]);
    scene.second_tenant();
    scene.loses_nothing("a rolling update", 4, |_| {
        let update = ROLLING_UPDATE_SCRIPT.replace("api=6", "web=2").replace("api", "web");
        for host in &scene.hosts[..2] {
            host.sh(&format!("cd /shop; echo VERSION=2 >.env\n{update}"));
        }
    });
    scene.drain();
    scene.outage();
    scene.loses_nothing("a reboot", 4, |_| scene.hosts[1].reboot());
    scene.power_cut();
    scene.restore();
    scene.are_found(&scene.hosts[..2]);
    for host in &scene.hosts {
        host.until("netpipe fabric status && netpipe check");
        host.assert_no_failed_units();
    }
}
