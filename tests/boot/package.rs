//! The life of the Debian package on a host with running containers, and the upgrade of such a host from an archive.
//!
//! The upgrades start from [the previous release](Release::previous).

use std::path::Path;

use crate::checkout;
use crate::machine::{Addressing, Machine, NetworkConfigTool};
use crate::release::{Release, VERSION};

const UNITS: &str = "netpipe-boot.service netpipe-agent.socket netpipe-agent.service";
const CONTAINERS: &str = "hooked driven leased";
const AGENT: &str = "systemctl show -P MainPID netpipe-agent";
const LINKS: &str = "netpipe list --json | jq -c 'map([.target, .ifname, .mac, .addresses])'";

/// Prints the agent's variables, of which one chooses the format of its log.
const LOG_FORMAT: &str = "systemctl show -P Environment netpipe-agent";

/// A machine with the old package installed, and the current one in /new.deb.
fn with_old_package() -> Machine {
    let program = Path::new(checkout::netpipe_binary()).with_file_name("examples/static");
    assert!(program.exists(), "build it: scripts/cargo build --workspace --example static");
    let release = Release::from_program(program);
    release.sh(
        "readelf -h bin/netpipe | grep -q DYN; if ldd bin/netpipe | grep libc; then exit 1; fi",
    );

    let machine = Machine::start_with_programs(&[]);
    machine.configure_eth0(NetworkConfigTool::Networkd, Addressing::Static);
    machine.copy_in(release.build_deb_package(), "/new.deb");
    machine.copy_in(Release::previous().build_deb_package(), "/old.deb");
    machine.sh(&format!("images docker; dpkg -i /old.deb; {}", all_are("active")));
    machine
}

/// Shell lines that assert `systemctl is-active` or `is-enabled` for each of the units.
fn all_are(state: &str) -> String {
    format!("for unit in {UNITS}; do systemctl is-{state} $unit; done")
}

fn start_containers(machine: &Machine) {
    machine.sh("netpipe bridge add br0 --address 10.7.0.1/24
        run() { docker run -d --restart always --name \"$@\" busybox; }
        label='--network none --device netpipe/net=label --label'
        run hooked $label 'netpipe.attach=br0 10.7.0.5/24'
        run leased $label 'netpipe.attach=eth0 dhcp'
        docker network create -d netpipe --ipam-driver netpipe --subnet 10.7.0.0/24 --gateway 10.7.0.1 -o bridge=br0 lan
        run driven --network lan --ip 10.7.0.6");
    machine.until("netpipe dhcp list --json | jq -e '.[0].holder'");
}

/// Runs `work` while each container pings its router, and asserts that no reply is lost.
#[track_caller]
fn loses_no_packet(machine: &Machine, work: impl FnOnce()) {
    let answers_from_now_on = || {
        machine.sh(&format!(
            "for name in {CONTAINERS}; do wc -l </run/$name.ping >/run/$name.seen; done"
        ));
        machine.until(&format!(
            "for name in {CONTAINERS}; do
               (($(grep -c 'bytes from' /run/$name.ping) > $(</run/$name.seen) + 3)) || exit 1
             done"
        ));
    };
    machine.sh(&format!(
        "for name in {CONTAINERS}; do
           router=10.7.0.1; [[ $name != leased ]] || router=192.0.2.1
           : >/run/$name.ping
           systemd-run -q -u ping-$name -p StandardOutput=append:/run/$name.ping \
             nsenter -n -t $(docker inspect -f '{{{{.State.Pid}}}}' $name) ping -n -i 0.02 $router
         done"
    ));
    answers_from_now_on();
    work();
    answers_from_now_on();
    let gaps = format!(
        "for name in {CONTAINERS}; do
           systemctl stop ping-$name
           grep -oP 'bytes from.*icmp_seq=\\K[0-9]+' /run/$name.ping | sort -nu |
             awk -v name=$name '$1 != last + 1 {{print name, \"lost\", last + 1, \"to\", $1 - 1}} {{last = $1}}'
         done"
    );
    machine.run(&gaps).status(0).stdout("");
}

/// Upgrades, and asserts that the new agent runs from the package's unit and finds no drift.
fn upgrade(machine: &Machine) {
    let (agent, before) = (machine.sh(AGENT), machine.sh(LINKS));
    let log_format = machine.sh(LOG_FORMAT);
    let installed = machine.run("dpkg -i /new.deb").status(0);
    // systemd reports each unit that the old package did not have.
    let is_notice = |line: &str| line.starts_with("Created symlink ");
    assert!(installed.err.lines().all(is_notice), "{installed:?}");
    assert_ne!(machine.sh(AGENT), agent);
    assert_eq!(machine.sh(LOG_FORMAT), log_format);
    assert_eq!(machine.sh(LINKS), before);
    machine.sh(&format!(
        "{}; {}; netpipe check
        systemctl is-active netpipe-drain; systemctl is-enabled netpipe-drain
        [[ /proc/$({AGENT})/exe -ef /usr/bin/netpipe ]]
        [[ $(systemctl show -P FragmentPath netpipe-agent) == /usr/lib/* ]]",
        all_are("active"),
        all_are("enabled"),
    ));
    machine.assert_no_failed_units();
}

#[track_caller]
fn nothing_runs(machine: &Machine) {
    machine.until("! ls -l /proc/[0-9]*/exe 2>/dev/null | grep ' /usr/.*/netpipe'");
}

#[test]
fn package_is_upgraded_removed_and_purged_beside_running_containers() {
    let machine = with_old_package();
    start_containers(&machine);
    loses_no_packet(&machine, || {
        upgrade(&machine);
        machine.sh("netpipe dhcp list --json | jq -e --argjson agent $(systemctl show -P MainPID netpipe-agent) \
            '.[0].holder != $agent' || netpipe dhcp hold --background leased");
        machine.run("dpkg --remove netpipe").status(0).stderr_has("can no longer start: lan\n");
        nothing_runs(&machine);
        machine.run("dpkg -i /new.deb").status(0).stderr("");
        machine.sh(&format!("{}; netpipe check", all_are("active")));
    });
    machine.sh("[[ ! -e /etc/docker/plugins ]]; docker restart -t 2 driven hooked");
    machine.until("netpipe check");

    // An upgrade respects the administrator's choices.
    let agent = machine.sh(AGENT);
    machine.sh("printf '#!/bin/sh\\nexit 101\\n' | install /dev/stdin /usr/sbin/policy-rc.d
        dpkg -i /new.deb; rm /usr/sbin/policy-rc.d");
    assert_eq!(machine.sh(AGENT), agent);
    let off = "netpipe-agent.socket netpipe-agent.service";
    machine.sh(&format!("systemctl disable --now {off}; dpkg -i /new.deb"));
    let state = "systemctl show -P UnitFileState -P ActiveState netpipe-agent | sort | xargs";
    assert_eq!(machine.sh(state), "disabled inactive");

    machine
        .sh(&format!("netpipe check --repair; systemctl enable --now {off}; dpkg --purge netpipe"));
    nothing_runs(&machine);
    machine.reboot();
    let left =
        "find /etc /usr /var/lib /run -xdev -name '*netpipe*' -not -path '/var/lib/docker/*'";
    assert_eq!(machine.sh(left), "/etc/docker/plugins/netpipe.json");
    // Docker logs each of its waits for a plugin.
    machine
        .run("journalctl -q -b -u docker")
        .stdout_has("netpipe is not set up")
        .stdout_lacks("retrying in");
    machine.assert_no_failed_units();
}

#[test]
fn running_containers_resolve_names_after_an_upgrade_a_downgrade_and_a_removal() {
    let machine = with_old_package();
    machine.sh("netpipe network add shop --tenant acme --subnet 10.2.0.0/24
        docker run -d --name web --network shop busybox");
    let resolves = |name: &str| {
        machine
            .until(&format!("docker exec web nslookup -type=a {name}. | grep 'Address: 10.2.0.'"));
    };
    for package in ["new", "old", "new"] {
        machine.sh(&format!("dpkg -i /{package}.deb"));
        // Docker does not know this name.
        resolves("web.netpipe.internal");
        machine.sh("systemctl stop netpipe-agent.socket netpipe-agent");
        resolves("web");
        machine.sh("systemctl start netpipe-agent.socket netpipe-agent");
        machine.assert_no_failed_units();
    }
    machine.sh("dpkg --remove netpipe");
    nothing_runs(&machine);
    resolves("web");
}

#[test]
fn a_host_of_a_shared_store_keeps_that_store() {
    let machine = with_old_package();
    machine.sh(
        "install -t /opt /usr/bin/netpipe /usr/lib/netpipe/netpipe-member
        systemd-run -q -u store /opt/netpipe --state-dir /opt/state kv serve --data-dir /opt/data \
          --listen-client-urls http://127.0.0.1:2379 --advertise-client-urls http://127.0.0.1:2379",
    );
    machine.until("netpipe kv --endpoints 127.0.0.1:2379 endpoint health");
    let shared = "netpipe --kv http://127.0.0.1:2379";
    machine.sh(&format!(
        "{shared} setup; systemctl daemon-reload; systemctl restart netpipe-agent
        printf '#!/bin/sh\\nexec /usr/bin/{shared} \"$@\"\\n' | install /dev/stdin /usr/local/bin/netpipe"
    ));
    start_containers(&machine);
    let settings = "grep -F 127.0.0.1:2379 /etc/netpipe/netpipe.toml; netpipe show hooked";
    loses_no_packet(&machine, || {
        upgrade(&machine);
        machine.sh(&format!("rm /usr/local/bin/netpipe; {settings}"));
        machine.sh(&format!("dpkg --remove netpipe; dpkg -i /new.deb; {settings}"));
    });
    machine.sh("docker restart -t 2 driven hooked leased");
    machine.until("netpipe check");

    // The host becomes the only member of a store of its own.
    machine.sh(&format!(
        "docker rm -f {CONTAINERS}; docker network rm lan; dpkg --purge netpipe; systemctl stop store
        dpkg -i /new.deb; netpipe setup --member -- --name one; netpipe kv put key value"
    ));
    let member = "systemctl is-active -q netpipe-member; systemctl show -P MainPID netpipe-member";
    let before = machine.sh(member);
    machine.run("dpkg -i /new.deb").status(0).stderr("");
    assert_ne!(machine.sh(member), before);
    machine.sh("dpkg --remove netpipe");
    nothing_runs(&machine);
    machine.sh("dpkg -i /new.deb; netpipe kv get key | grep value; touch /etc/netpipe/host.key");
    machine
        .run("dpkg --purge netpipe")
        .status(0)
        .stderr_has("member is kept in /var/backups/netpipe/purged.");
    nothing_runs(&machine);
    let left = "find /etc /var/lib -xdev -path '*netpipe*' -not -path '/var/lib/docker/*'";
    assert_eq!(machine.sh(left), "/etc/netpipe\n/etc/netpipe/host.key");
    machine.assert_no_failed_units();
}

#[test]
fn an_archive_and_setup_upgrade_a_single_host() {
    let machine = Machine::start_with_programs(&[]);
    machine.configure_eth0(NetworkConfigTool::Networkd, Addressing::Static);
    Release::previous().install(&machine);
    machine.copy_in(Release::current().build_archive(), "/new.tar.gz");
    machine.copy_in(checkout::repo_root().join("scripts/install.sh"), "/install.sh");
    machine.sh("images docker; netpipe setup; netpipe network add shop
        docker run -d --name db --network shop -p 8080:80 busybox sh -c 'echo kept >index.html; exec httpd -f'");
    start_containers(&machine);
    let before = machine.sh(LINKS);
    loses_no_packet(&machine, || {
        machine.sh("mkdir /new; tar -xzf /new.tar.gz -C /new; sh /install.sh /new/bin");
        machine.sh(&format!(
            "{}; {}; netpipe check; netpipe --version | grep -F {VERSION}
            [[ /proc/$({AGENT})/exe -ef /usr/local/bin/netpipe ]]",
            all_are("active"),
            all_are("enabled"),
        ));
    });
    assert_eq!(machine.sh(LINKS), before);
    machine.until("docker run --rm --network shop busybox wget -T 2 -qO- db | grep -x kept");
    machine.until_on_router("curl -fsS --noproxy '*' -m 2 192.0.2.10:8080 | grep -x kept");
    machine.sh(&format!("docker restart -t 2 {CONTAINERS}"));
    machine.until("netpipe check && netpipe doctor");
    machine.assert_no_failed_units();
}

/// The machine has another C library than the one in the program, and modules for it.
#[test]
fn the_static_program_finds_a_stores_name_whatever_nsswitch_says() {
    let program = Path::new(checkout::netpipe_binary()).with_file_name("examples/static");
    let machine = Machine::start();
    machine.copy_in(&program, "/static");
    machine.sh("ls /usr/lib/*/libnss_compat.so.2
        echo 127.0.0.9 store.example.test >>/etc/hosts
        echo 'hosts: compat mdns4_minimal [NOTFOUND=return] resolve [!UNAVAIL=return] dns' >/etc/nsswitch.conf
        systemd-run netpipe kv serve --data-dir /tmp/member --listen-client http://127.0.0.9:2379");
    machine.until("/static kv put any thing --endpoints http://store.example.test:2379");
}
