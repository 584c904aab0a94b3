//! `fabric add` and `fabric upgrade`, against OpenSSH's server and sudo.
//!
//! `fabric.rs` has the manual's case, in which root adds two hosts with one command.

mod add;
mod nat;
mod state;
mod upgrade;

use std::thread;

use crate::fabric::boot_hosts;
use crate::machine::Machine;
use crate::release::Release;

/// Runs `work` on all hosts at once.
pub fn on_each_host<T: Send>(hosts: &[Machine], work: impl Fn(&Machine) -> T + Sync) -> Vec<T> {
    thread::scope(|scope| {
        let all: Vec<_> = hosts.iter().map(|it| scope.spawn(|| work(it))).collect();
        all.into_iter().map(|it| it.join().unwrap()).collect()
    })
}

/// Starts sshd at the ports 22 and 2222 of each host, and lets root of the first one log in as root at h1, h2 and so on.
pub fn set_up_ssh(hosts: &[Machine]) {
    let key = hosts[0]
        .sh("ssh-keygen -q -t ed25519 -N '' -f ~/.ssh/id_ed25519; cat ~/.ssh/id_ed25519.pub");
    let host_keys = on_each_host(hosts, |host| {
        host.sh(&format!(
            "for n in 1 2 3 4; do echo 198.18.$n.10 h$n; done >>/etc/hosts
            echo '{key}' >~/.ssh/authorized_keys
            printf 'Port 22\\nPort 2222\\n' >/etc/ssh/sshd_config.d/ports.conf
            ssh-keygen -q -t ed25519 -N '' -f /etc/ssh/ssh_host_ed25519_key
            systemctl start ssh; cat /etc/ssh/ssh_host_ed25519_key.pub"
        ))
    });
    let line = |(key, n)| format!("h{n},198.18.{n}.10 {key}\n");
    let known: String = host_keys.iter().zip(1..).map(line).collect();
    hosts[0].write("/etc/ssh/ssh_known_hosts", &known);
}

/// Names the hosts h1, h2 and h3 until their next boot, because the commands work in the order of
/// the names.
pub fn set_hostnames(hosts: &[Machine]) {
    for (host, number) in hosts.iter().zip(1..) {
        host.sh(&format!("busybox hostname h{number}"));
    }
}

/// Succeeds if the agent and the member run, and no process runs a program that has been replaced.
const RUNS_INSTALLED_PROGRAMS: &str =
    "systemctl -q is-active netpipe-agent && pgrep -x netpipe-member &&
    ! ls -l /proc/[0-9]*/exe 2>/dev/null | grep 'netpipe.* (deleted)'";

#[test]
fn two_hosts_are_joined_upgraded_and_share_a_network() {
    let release = Release::current();
    let (_router, hosts) = boot_hosts([Some(&release.program_path()), None]);
    let [h1, h2] = &hosts;
    set_hostnames(&hosts);
    set_up_ssh(&hosts);
    h1.run("netpipe fabric add --transport vxlan h2").status(0).stdout_has("added: h2");
    h1.run("netpipe fabric add --transport gre h2").status(3).stderr_has("the fabric uses vxlan");
    h1.until("netpipe network add shop");
    on_each_host(&hosts, |host| host.until("docker network inspect shop"));
    h2.sh("docker run -d --name db --network shop busybox");

    // One more byte makes it another program.
    h1.sh("cd /usr/local/bin; { cat netpipe; echo; } | install /dev/stdin new; mv new netpipe");
    h1.until("netpipe fabric status");
    h1.run("netpipe fabric upgrade").status(0).stdout_has("upgraded: h2");
    let checksum = "cksum </usr/local/bin/netpipe";
    assert_eq!(h2.sh(checksum), h1.sh(checksum));
    h1.until("docker run --rm --network shop busybox ping -c 1 -W 2 db");

    h1.run("netpipe show db").status(0).stdout_has("host        h2");
    h1.run("netpipe trace db web").status(4).stderr_has("host `h2` has `db`");
    h1.sh("docker run -d --name web --network shop busybox");
    h2.until("netpipe trace db web");
    h2.sh("systemctl stop netpipe-agent.socket netpipe-agent");
    h2.sh("netpipe trace db web; systemctl stop netpipe-dns");
    h2.run("netpipe trace db web").status(1).stdout_has("it cannot resolve `web`");
    h1.sh("! journalctl -o cat -u netpipe-agent | grep '^{'");
}
