//! Three tenants with one subnet, each with a server `web`: by Docker, by Compose and by Podman.

use crate::checkout::require_env_var;
use crate::machine::{Addressing, LAN_ADDRESS, Machine, NetworkConfigTool, ROUTER_ADDRESS};

/// Each tenant with its network, and the port that its server has on the host.
const TENANTS: [(&str, &str, u16); 3] =
    [("acme", "shop", 8080), ("emca", "blog", 8081), ("mace", "wiki", 8082)];

const COMPOSE: &str = "services:
  web:
    image: busybox
    command: httpd -f -h /www
    volumes: [/srv/emca:/www]
    ports: ['8081:80']
    restart: always
    stop_signal: SIGKILL
    networks:
      blog:
        aliases: [diary]
networks:
  blog:
    external: true
";

const QUADLET: &str = "[Container]
Image=localhost/busybox
NetworkAlias=web
Exec=httpd -f -h /www
Volume=/srv/mace:/www
Network=wiki
PublishPort=8082:80
StopSignal=SIGKILL
[Install]
WantedBy=multi-user.target
";

fn make(machine: &Machine) {
    let compose = require_env_var("NETPIPE_TEST_COMPOSE");
    machine.copy_in(compose, "/usr/local/lib/docker/cli-plugins/docker-compose");
    machine.write("/srv/emca/compose.yaml", COMPOSE);
    machine.write("/etc/containers/systemd/web.container", QUADLET);
    machine.sh("images; netpipe setup");
    for (tenant, network, _) in TENANTS {
        machine.sh(&format!(
            "mkdir -p /srv/{tenant}; echo {tenant} >/srv/{tenant}/index.html
            netpipe network add {network} --tenant {tenant} --subnet 10.1.0.0/24"
        ));
    }
    machine.until("for engine in docker podman; do $engine network inspect shop blog wiki; done");
    machine.sh(
        "docker run -d --name web --network shop -p 8080:80 --restart always --stop-signal KILL \
           -v /srv/acme:/www busybox httpd -f -h /www
        docker compose -f /srv/emca/compose.yaml up -d
        systemctl daemon-reload; systemctl start web
        netpipe attach host net:shop",
    );
}

#[track_caller]
fn all_is_there(machine: &Machine, when: &str) {
    for (tenant, _, port) in TENANTS {
        let get = |host: &str| format!("curl -fsS --noproxy '*' -m 2 {host}:{port} # {when}");
        assert_eq!(machine.until_on_router(&get(LAN_ADDRESS)), tenant, "{when}");
        assert_eq!(machine.until(&get("127.0.0.1")), tenant, "{when}");
    }
    machine.until(&format!("netpipe check # {when}"));
    // The host is a member of `shop`, whose containers know it by Docker's name.
    let web = "$(docker inspect -f '{{.NetworkSettings.Networks.shop.IPAddress}}' web)";
    let got = machine.until(&format!("curl -fsS --noproxy '*' -m 2 {web} # {when}"));
    assert_eq!(got, "acme", "{when}");
    machine
        .until("docker exec web nslookup -type=a host.docker.internal | grep 'Address: 10.1.0.'");
    for (client, name, tenant) in [
        ("docker run --network shop", "web", "acme"),
        ("docker run --network blog", "web", "emca"),
        ("docker run --network none --device netpipe/net=wiki", "web", "mace"),
        ("podman run --network wiki", "web", "mace"),
        ("podman run --network blog", "diary", "emca"),
    ] {
        // DNS and outbound traffic work from the container's first instruction.
        let lines = format!("wget -qO- {name} && nc -w 20 {ROUTER_ADDRESS} 53 -e true");
        let got = machine.sh(&format!("{client} --rm busybox sh -c '{lines}' # {when}"));
        assert_eq!(got, tenant, "{client}, {when}");
    }
    machine.run("docker exec web wget -qO- diary").status(1).stderr_has("bad address");
    machine.run("docker network ls").status(0).stdout_lacks("docker_gwbridge");
    machine.assert_no_failed_units();
}

#[test]
fn tenants_of_docker_compose_and_podman_outlive_a_reboot() {
    let machine = Machine::start();
    machine.configure_eth0(NetworkConfigTool::Networkd, Addressing::Static);
    make(&machine);
    all_is_there(&machine, "at first");
    machine.reboot();
    all_is_there(&machine, "after a reboot");
}
