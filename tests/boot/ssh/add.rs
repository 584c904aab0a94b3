//! `fabric add` on three hosts: refusals, failures in the middle of a join, and logins of users with sudo.

use std::thread;

use super::state::HostStateBaseline;
use super::{RUNS_INSTALLED_PROGRAMS, on_each_host, set_hostnames, set_up_ssh};
use crate::command_output::RunOutput;
use crate::fabric::boot_hosts;
use crate::machine::Machine;
use crate::release::{Release, VERSION};

/// A part of carol's password that no quoting changes.
const MARK: &str = "horse-battery";

/// Creates a user who may use sudo, and whom the holder of `$key` may log in as.
const ADD_USER: &str = r#"add_user() {
  systemd-sysusers --inline "u $1 - - /home/$1 /bin/bash" 2>/dev/null
  mkdir -p /home/$1/.ssh; echo "$key" >/home/$1/.ssh/authorized_keys; chown -R $1: /home/$1
  echo "$1 ALL=(ALL) $2 ALL" >/etc/sudoers.d/$1
}"#;

const ALIAS: &str = "Host far\n HostName h3\n Port 2222\n User carol\n ProxyJump bob@h2\n";

/// Runs its argument in a login of alice with a terminal and an SSH agent, and answers each prompt for a password.
const AT_A_TERMINAL: &str = r#"set -o pipefail; rm -f /run/keyboard; mkfifo /run/keyboard; exec 3<>/run/keyboard
ssh -tt alice@h1 "exec ssh-agent -a /dev/shm/agent.$$ sh -c 'ssh-add -q key && $1'" <&3 | {
  while IFS= read -r -d : piece; do
    printf %s: "$piece"
    [[ ${piece##*$'\n'} != *[Pp]assword* ]] || cat /run/password >&3
  done
  printf %s "$piece"
}"#;

/// Records the arguments and the environment of every program that a login starts.
const TRACE: &str = r"sshd=$(systemctl show -P MainPID ssh)
systemd-run -q -u trace strace -f -v -s 65536 -e trace=execve,execveat -e signal=none -o /run/trace -p $sshd
until grep -qP '^TracerPid:\t[1-9]' /proc/$sshd/status; do sleep 0.02; done";

struct Scene<'h> {
    hosts: &'h [Machine; 3],
    router: u32,
}

impl Scene<'_> {
    /// alice works on h1, and only her SSH agent has her key. bob on h2 has an awkward login. carol on h3 needs a
    /// password for sudo, and can log in only from h2.
    fn add_users(&self) {
        let [h1, h2, h3] = self.hosts;
        h1.write("/home/alice/.ssh/config", ALIAS);
        h1.write("/run/at-a-terminal", AT_A_TERMINAL);
        let password = format!("it's a \"$({MARK})\" \\n");
        h1.write("/run/password", &format!("{password}\n"));
        let key = h1.sh(&format!(
            "{ADD_USER}; ssh-keygen -q -t ed25519 -N '' -f /home/alice/key
            key=$(<~/.ssh/id_ed25519.pub) add_user alice NOPASSWD:; cat /home/alice/key.pub"
        ));
        h2.sh(&format!(
            "{ADD_USER}; key='{key}' add_user bob NOPASSWD:
            echo 'echo Welcome; echo You have mail >&2; umask 077' >/home/bob/.bashrc
            for place in /tmp /var/tmp; do mount --bind -o noexec $place $place; done"
        ));
        h3.write("/run/carol/passwd.plaintext-password.carol", &password);
        h3.sh(&format!(
            "{ADD_USER}; key='from=\"198.18.2.10\" {key}' CREDENTIALS_DIRECTORY=/run/carol add_user carol PASSWD:
            rm -r /run/carol"
        ));
    }

    /// Runs `sudo netpipe fabric add` as alice. Her terminal's text is the standard output.
    fn as_alice(&self, arguments: &str) -> RunOutput {
        self.hosts[0].run_slow(&format!(
            "bash /run/at-a-terminal 'sudo /usr/local/bin/netpipe fabric add --transport vxlan {arguments}'"
        ))
    }

    /// Makes the router drop the packets that match, and no others.
    fn drop_packets(&self, matching: Option<&str>) {
        let rule = matching.map_or_default(|it| format!("{it} counter drop;"));
        let table = format!(
            "table ip test {{ chain lost {{ type filter hook forward priority 0; {rule} }}; }}"
        );
        let line = self.on_router(&format!("nft 'flush ruleset; {table}'"));
        self.hosts[0].run_on_router(&line).status(0);
    }

    fn on_router(&self, command: &str) -> String {
        format!("nsenter -t {} -n {command}", self.router)
    }

    #[track_caller]
    fn refuses(&self, arguments: &str, reason: &str) -> RunOutput {
        let run = self.hosts[0].run(&format!("! netpipe fabric add --transport vxlan {arguments}"));
        run.status(0).stdout("").stderr_has(reason)
    }

    fn bad_names_and_files_are_refused(&self) {
        let h1 = &self.hosts[0];
        let before = HostStateBaseline::capture(self.hosts);
        for name in [
            "-oProxyCommand=touch /tmp/ran",
            "-Fnone@h2",
            "root@-h2",
            "h2;touch /tmp/ran",
            "$(touch /tmp/ran)",
            "`touch /tmp/ran`@h2",
            "h2\ntouch /tmp/ran",
            "",
        ] {
            let run = h1.run(&format!("netpipe fabric add --transport vxlan -- h3 '{name}'"));
            run.status(2).stderr_has("is not a valid SSH destination");
        }
        h1.sh(&format!(
            "mkdir -p /run/files/bin; cd /run/files; echo text >netpipe-{VERSION}-linux-amd64.tar.gz
            tar -czf empty.tar.gz bin; head -c 1000000 /netpipe.tar.gz >cut.tar.gz; head -c 1000000 /netpipe.deb >cut.deb
            cp /usr/bin/busybox bin/netpipe; cp /usr/bin/busybox bin/netpipe-member; tar -czf busybox.tar.gz bin"
        ));
        let text = format!("netpipe-{VERSION}-linux-amd64.tar.gz");
        for file in ["missing", &text, "empty.tar.gz", "cut.tar.gz", "cut.deb"] {
            self.refuses(&format!("h3 --from /run/files/{file}"), file);
        }
        self.refuses("h3 --from /run/files/busybox.tar.gz", "do not run there");
        before.assert_unchanged_after("bad names and files");
    }

    fn failed_checks_change_no_host(&self) {
        let [h1, _, h3] = self.hosts;
        let engines = "docker.socket docker podman.socket podman";
        h3.sh(&format!(
            "systemctl stop {engines}; rm -f /run/docker.sock /run/podman/podman.sock
            mkdir /engines; mv /usr/bin/{{docker,podman}} /usr/sbin/dockerd /engines"
        ));
        let before = HostStateBaseline::capture(self.hosts);
        // h2 passes its checks, and must not be changed either.
        self.refuses("h2 h3", "neither Docker nor Podman").stderr_has("no host was changed");
        before.assert_unchanged_after("a missing engine");
        h3.sh("mv /engines/dockerd /usr/sbin; mv /engines/* /usr/bin; systemctl start docker");

        let before = HostStateBaseline::capture(self.hosts);
        let while_h3_has = |fault: &str, repair: &str, reason: &str| {
            h3.sh(fault);
            self.refuses("h3", reason).stderr_has("no host was changed");
            h3.sh(repair);
            before.assert_unchanged_after(reason);
        };
        while_h3_has(
            "systemd-run -q -u other busybox httpd -f -p 7471; until ss -Hlnt | grep :7471; do sleep 0.02; done",
            "systemctl stop other",
            "TCP port 7471",
        );
        // The machines share one kernel, so fake the output of `uname`.
        while_h3_has(
            r#"mv /usr/bin/uname /run; cp /run/uname /uname
            printf '#!/bin/sh\n/uname "$@" | sed s/x86_64/aarch64/\n' | install /dev/stdin /usr/bin/uname"#,
            "mv /run/uname /usr/bin",
            "its architecture is arm64",
        );
        while_h3_has("mount --bind -o ro /usr/local /usr/local", "umount /usr/local", "read-only");
        while_h3_has(
            r#"cp ~/.ssh/authorized_keys /run/keys
            sed -i 's/^/command="echo Please login as the user ubuntu" /' ~/.ssh/authorized_keys"#,
            "cp /run/keys ~/.ssh/authorized_keys",
            "the host reports: Please login as the user ubuntu",
        );
        let table = "table inet own { chain input { type filter hook input priority 0; udp dport 4789 drop; }; }";
        while_h3_has(
            &format!("nft '{table}'"),
            "nft delete table inet own",
            "input ip saddr 198.18.1.10 udp dport 4789 accept",
        );
        while_h3_has("busybox hostname h1", "busybox hostname h3", "host name");

        self.drop_packets(Some("tcp dport 7471"));
        self.refuses("h3", "cannot connect to TCP port 7471");
        self.drop_packets(None);
        self.refuses("h1", "is this host");
        self.refuses("h3 198.18.3.10", "is the same machine as");
        self.refuses("nobody@h3", "ssh has failed");
        h1.sh("echo 198.18.3.10 unknown >>/etc/hosts");
        self.refuses("unknown", "Host key verification failed");
        h1.sh("sed -i '$d' /etc/hosts");
        h1.run(
            "cd /home/alice; ! setsid runuser -u alice -- ssh-agent -a /dev/shm/agent.$$ sh -c \
                'ssh-add -q key; sudo /usr/local/bin/netpipe fabric add --transport vxlan far'",
        )
        .status(0)
        .stderr_has("sudo needs a password");
        before.assert_unchanged_after("the other refusals");
    }

    /// Runs `fabric add`, and then `event` on h1 while the new host has joined and its packets are being lost.
    fn interrupt(&self, host: &str, event: &str) {
        let h1 = &self.hosts[0];
        self.drop_packets(Some("udp dport 4789"));
        thread::scope(|scope| {
            let add = scope.spawn(|| {
                h1.run(&format!(
                    "echo $$ >/run/add.pid; exec setsid env --default-signal netpipe fabric add --transport vxlan {host}"
                ))
            });
            let is_joined = self.on_router("nft list ruleset | grep 'packets [1-9]'");
            h1.until_on_router(&is_joined);
            h1.sh(&format!("add=$(</run/add.pid); {event}"));
            let ended = add.join().unwrap().stdout("");
            assert_ne!(ended.code(), Some(0), "{ended:?}");
        });
        self.drop_packets(None);
    }

    /// h1 is in no fabric, so it must also undo the fabric that it has created.
    fn interrupted_joins_are_undone(&self) {
        let before = HostStateBaseline::capture(self.hosts);
        self.interrupt("h2", "kill -INT -- -$add");
        before.assert_unchanged_after("Ctrl-C");
        self.hosts[1].until(
            "netpipe check && docker run --rm --network own busybox ping -c 1 -W 2 resident",
        );
        self.interrupt("h3", "kill -KILL $(pgrep -x -P $add ssh)");
        before.wait_until_restored();
    }

    fn users_add_hosts_and_show_no_secret(&self) {
        let [h1, h2, h3] = self.hosts;
        let before = HostStateBaseline::capture(&self.hosts[2..]);
        self.drop_packets(Some("ip saddr 198.18.3.10 udp dport 4789"));
        let first = self.as_alice("bob@h2 far --from /netpipe.tar.gz");
        assert_ne!(first.code(), Some(0), "{first:?}");
        first
            .stdout_has("created: fabric over vxlan, with h1 at 198.18.1.10")
            .stdout_has("added: h2 at 198.18.2.10")
            .stdout_has("Password for sudo on far")
            .stdout_has("no packet passes")
            .stdout_has("`far` was left as it was")
            .stdout_has("not added: far")
            .stdout_lacks(MARK);
        // h3 has been a voter meanwhile, so it has had a copy of the store.
        before.assert_unchanged_after("a join without packets");
        self.drop_packets(None);
        let names =
            "netpipe fabric status --json | jq -r '[.hosts[].name, .faults[]] | join(\" \")'";
        assert_eq!(h1.sh(names), "h1 h2");
        assert_eq!(h1.sh("netpipe host list --json | jq length"), "2");

        // strace makes copies slow, so it watches only the two ends of this one login.
        h1.sh(TRACE);
        h3.sh(TRACE);
        self.as_alice("far --from /netpipe.deb")
            .status(0)
            .stdout_has("added: h3 at 198.18.3.10")
            .stdout_lacks(MARK);
        h3.sh("dpkg --verify netpipe | (! grep /usr/bin/); [[ $(type -p netpipe) == /usr/bin/netpipe ]]");
        h2.sh("[[ $(stat -c '%a %U' /usr/local/bin/netpipe{,-member} | uniq) == '755 root' ]]");

        for host in [h1, h3] {
            host.sh("systemctl stop trace; grep -q 'execve(\"[^\"]*netpipe' /run/trace");
        }
        for host in self.hosts {
            host.run(&format!(
                "cat /run/trace /proc/[0-9]*/{{cmdline,environ}} <(journalctl -o export) >/run/seen 2>/dev/null || true
                grep -rsaoE -e 'npf[0-9]-[A-Za-z0-9_-]{{40}}' -f <(tr A-Z a-z <<<{}) \
                  /run/seen /etc /home /root /tmp /var/tmp /var/log /var/lib/netpipe || true",
                // This command's own line must not match.
                MARK.to_uppercase()
            ))
            .status(0)
            .stdout("");
        }
        // Every token was used up or revoked.
        assert_eq!(h1.sh("netpipe fabric token list --json | jq length"), "0");
    }

    fn repeating_changes_nothing(&self) {
        let h1 = &self.hosts[0];
        h1.until("netpipe fabric status | grep -c ' voter ' | grep -x 3 && netpipe fabric status");
        let before = HostStateBaseline::capture(self.hosts);
        let said = h1.run("netpipe fabric add --transport vxlan h2 h3 --json").status(0).json();
        assert_eq!(said["created"], false);
        for (nth, name) in ["h2", "h3"].into_iter().enumerate() {
            let host = &said["hosts"][nth];
            assert_eq!([&host["host"], &host["action"]], [name, "unchanged"]);
        }
        before.assert_unchanged_after("a second `fabric add`");
    }

    /// A power cut during its join also leaves a host in a fabric that has removed it.
    fn a_removed_host_is_added_again(&self) {
        let h1 = &self.hosts[0];
        h1.sh("netpipe host del h3 --force");
        h1.until("netpipe fabric status");
        let added = h1.run("netpipe fabric add --transport vxlan h3").status(0);
        added.stdout_has("added: h3");
        self.hosts[2].until("netpipe fabric status");
    }

    fn a_service_answers_on_all_hosts(&self) {
        let [h1, h2, h3] = self.hosts;
        h3.until("docker run --rm --network own busybox ping -c 1 -W 2 resident");
        h2.sh("docker run -d --network own --label netpipe.service=api --label netpipe.publish=fabric:443:80 \
                 --stop-signal KILL busybox sh -c 'echo served >index.html; exec httpd -f'");
        for number in 1..=3 {
            let curl = format!("curl -fsS --noproxy '*' -m 2 http://198.18.{number}.10:443");
            assert_eq!(h1.until_on_router(&self.on_router(&curl)), "served");
        }
        on_each_host(self.hosts, |host| {
            host.until("netpipe fabric status && netpipe check && netpipe doctor");
            host.until(RUNS_INSTALLED_PROGRAMS);
            host.run("find /usr/local /var/tmp /tmp -name '.netpipe*'").stdout("");
            host.assert_no_failed_units();
        });
    }
}

fn in_a_scene(play: impl FnOnce(&Scene<'_>)) {
    let (release, previous) = (Release::current(), Release::previous());
    let (program, old) = (release.program_path(), previous.program_path());
    let (router, hosts) = boot_hosts([Some(&program), Some(&old), None]);
    set_hostnames(&hosts);
    set_up_ssh(&hosts);
    hosts[0].copy_in(release.build_archive(), "/netpipe.tar.gz");
    hosts[0].copy_in(release.build_deb_package(), "/netpipe.deb");
    // h2 already uses an earlier netpipe, and h3 has none.
    hosts[1].sh("netpipe setup; netpipe network add own; docker run -d --name resident --network own busybox");
    let scene = Scene { hosts: &hosts, router: router.pid() };
    scene.add_users();
    play(&scene);
}

#[test]
fn refusals_and_interruptions_change_no_host() {
    in_a_scene(|scene| {
        scene.bad_names_and_files_are_refused();
        scene.failed_checks_change_no_host();
        scene.interrupted_joins_are_undone();
    });
}

#[test]
fn users_with_sudo_add_hosts_from_release_files() {
    in_a_scene(|scene| {
        scene.users_add_hosts_and_show_no_secret();
        scene.repeating_changes_nothing();
        scene.a_service_answers_on_all_hosts();
        scene.a_removed_host_is_added_again();
    });
}
