//! docs/tutorial.md on two machines, and then faults that `netpipe status` must name from the other one.

use crate::checkout::require_env_var;
use crate::fabric::{RouterNetns, boot_hosts};
use crate::machine::Machine;
use crate::readme::{install_compose, sh_blocks};
use crate::release::Release;
use crate::services::RAISE_PRIORITY_SCRIPT;
use crate::ssh::{on_each_host, set_hostnames, set_up_ssh};

pub const TUTORIAL_PAGE: &str = include_str!("../../docs/tutorial.md");

/// Writes each answer of the site, or each failure, as a line.
const VISITOR: &str = "systemd-run -q -u visitor sh -c \
    'while :; do curl -ksSf -m 20 https://shop.localhost; sleep 0.05; done >/run/answers 2>&1'";

/// A fault on h2, the words that name it on h1, and its repair.
const FAULTS: [[&str; 3]; 11] = [
    [
        "kill -STOP $(</run/docker.pid)",
        "problem: h2: the container engine hangs",
        "kill -CONT $(</run/docker.pid)",
    ],
    [
        "iptables -I INPUT -p udp -m statistic --mode nth --every 3 --packet 0 -j DROP",
        "problem: h2: .* % of the packets",
        "iptables -D INPUT 1",
    ],
    [
        "ufw allow from 198.18.1.10; ufw allow from 198.18.1.10 to any port 4789 proto udp
        ufw prepend deny proto udp to any port 4000:60000; ufw --force enable",
        "problem: h2: ufw",
        "netpipe status | sed -n 's/^  fix: ufw/ufw/p' | sh; netpipe status; ufw disable",
    ],
    [
        "port=$(netpipe fabric status --json | jq .port)
        ufw deny from 198.18.1.10 to any port $port proto udp; ufw delete allow from 198.18.1.10; ufw --force enable",
        "problem: h2: ufw",
        "netpipe status | sed -n 's/^  fix: ufw/ufw/p' | sh; netpipe status; ufw disable",
    ],
    // The host loses the store too.
    [
        "ufw default deny outgoing; ufw --force enable",
        "problem: h2: ",
        "netpipe status | sed -n 's/^  fix: ufw/ufw/p' | sh; netpipe fabric status --json | jq -e .store_answers
        ufw disable",
    ],
    [
        "systemctl start firewalld; firewall-cmd --permanent --add-port=7471-7473/tcp
        firewall-cmd --permanent --add-rich-rule='rule family=ipv4 source address=198.18.0.0/16 protocol value=udp drop'
        firewall-cmd --reload",
        "problem: h2: firewalld",
        "netpipe status | sed -n 's/^  fix: firewall-cmd/firewall-cmd/p' | sh
        netpipe fabric status; systemctl stop firewalld",
    ],
    [
        "systemctl stop docker",
        "problem: h2: Docker is stopped",
        "systemctl -q is-active docker && exit 1; systemctl start docker",
    ],
    [
        "systemctl stop netpipe-agent.socket netpipe-agent",
        "problem: h2: its agent is not running",
        "systemctl start netpipe-agent",
    ],
    [
        "iptables -I INPUT -p udp -j DROP",
        "fix: on h2: iptables -I INPUT -s 198.18.1.10 -p udp",
        "iptables -D INPUT -p udp -j DROP",
    ],
    [
        "docker ps -q | xargs -I ID docker exec ID rm /usr/share/nginx/html/index.html",
        "of service `app` is unhealthy",
        "until netpipe status &>/run/status; grep 'there are 2 problems' /run/status; do sleep 0.2; done
        docker restart -t 0 $(docker ps -q)",
    ],
    [
        "docker run -d --name extra --network shop -l 'netpipe.in=80 from proxi' busybox",
        "problem: h2: .*did you mean `proxy`",
        "docker rm -f extra",
    ],
];

/// Follows the page until the site runs.
pub fn start_site() -> (RouterNetns, [Machine; 2]) {
    let release = Release::current();
    let (router, hosts) = boot_hosts([Some(&release.program_path()), None]);
    let [h1, _] = &hosts;
    set_hostnames(&hosts);
    set_up_ssh(&hosts);
    on_each_host(&hosts, |host| {
        install_compose(host);
        host.copy_in(require_env_var("NETPIPE_TEST_APPS"), "/apps.tar");
        host.sh(include_str!("tutorial-images.sh"));
    });
    let [join, describe, proxy, start, ..] = sh_blocks(TUTORIAL_PAGE)[..] else {
        panic!("the page has other blocks");
    };
    let run = |block: &str| h1.run(&format!("cd ~/shop; {block}"));
    let joined = h1.run(join);
    if joined.code() == Some(0) {
        joined.stdout_has("fabric over wireguard");
    } else {
        joined
            .stderr_has("needs the module `wireguard`")
            .stderr_has("--transport vxlan")
            .stderr_has("no host was changed");
        h1.sh(&join.replace("fabric add ", "fabric add --transport vxlan "));
    }
    h1.sh(describe);
    run(proxy).status(0);
    let started = run(start).status(0).stdout_has("version 1 from");
    assert_eq!(started.out.matches(" healthy ").count(), 4, "{started:?}");
    (router, hosts)
}

#[test]
fn the_site_runs_is_updated_and_backed_up() {
    let (_router, hosts) = start_site();
    let [h1, _] = &hosts;
    let [_, _, _, _, check, update, backup] = sh_blocks(TUTORIAL_PAGE)[..] else {
        panic!("the page has other blocks");
    };
    let run = |block: &str| h1.run(&format!("cd ~/shop; {block}"));
    run(check)
        .status(1)
        .stdout_has("reaches: shop-app-1 to shop-db-1")
        .stdout_has("has no entry for port 5432 from `proxy`");

    on_each_host(&hosts, |host| host.sh(RAISE_PRIORITY_SCRIPT));
    h1.sh(VISITOR);
    h1.until("test $(sort -u /run/answers | grep -c 'version 1') = 4");
    run(update).status(0).stdout_has("version 2 from");
    h1.sh("systemctl stop visitor");
    h1.run("grep -v '^version [12] from' /run/answers").stdout("");

    run(backup).status(0).stdout_has("ok: all is well");
    the_backup_has_the_whole_site(&hosts);
    names_mean_what_the_client_gets(h1);
}

fn the_backup_has_the_whole_site([h1, h2]: &[Machine; 2]) {
    // The archive holds a password and the fabric's key.
    assert_eq!(h2.sh("stat -c %a ~/shop.tar"), "600");
    h2.sh("mkdir ~/restored; cd ~/restored; tar -xf ~/shop.tar");
    h2.sh("cd ~/restored; test -s fabric.backup; grep 'CREATE ROLE postgres' db.sql");
    let digests = "sha256sum fabric.backup db.sql compose.yaml .env Caddyfile";
    assert_eq!(
        h2.sh(&format!("cd ~/restored; {digests}")),
        h1.sh(&format!("cd ~/shop; {digests}"))
    );
}

fn names_mean_what_the_client_gets(h1: &Machine) {
    h1.sh("docker run -d --name stale --network shop --add-host proxy:10.9.9.9 busybox");
    h1.until("netpipe show stale");
    h1.run("netpipe trace stale proxy:443")
        .status(1)
        .stdout_has("its /etc/hosts has the address 10.9.9.9");
    h1.sh("docker run -d --name unnumbered --network shop -l com.docker.compose.project=blog \
        -l com.docker.compose.service=app --network-alias app busybox");
    h1.until("netpipe show blog-app | grep unnumbered");
    h1.run("netpipe trace app db:5432").status(2).stderr_has("`app` matches several containers");
    h1.sh("docker rm -f stale unnumbered");
}

#[test]
fn status_names_the_faults_of_the_other_host() {
    let (_router, [h1, h2]) = start_site();
    for [fault, words, repair] in FAULTS {
        h2.sh(fault);
        h1.until(&format!(
            "netpipe status >/run/status && exit 1; cat /run/status; grep '{words}' /run/status"
        ));
        h2.sh(repair);
        h1.until("netpipe status");
    }
    h1.sh("docker stop shop-db-1");
    h2.until("netpipe status | grep 'warning: h1: stopped containers do not respond: shop-db-1$'");
    h2.run("runuser -u nobody -- /usr/local/bin/netpipe status")
        .status(1)
        .stdout("")
        .stderr_has("needs root");
    h2.run("netpipe show app.shop").status(0).stdout_has("shop-app-");
    h1.power_off();
    h2.run("netpipe status")
        .status(1)
        .stdout_has("the store does not respond")
        .stdout_has("problem: h1: no packet passes");
    h2.run("docker run -d --network shop busybox").status(125);
}
