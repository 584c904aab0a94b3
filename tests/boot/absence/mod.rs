//! A site under load does not notice when the agent, the DNS server or the store restarts, is killed or hangs.
//!
//! The upstream DNS server answers every name, so a leaked query shows as a wrong answer. No answer may be wrong, and
//! no request may fail at a restart or kill. `--nocapture` prints the counts.

mod requests;
mod scene;
mod upgrade;

use std::time::{Duration, Instant};

use requests::{AGENTLESS_CLIENTS, ALL_CLIENTS, ClientProgress, ResponseGrade};
use scene::{SiteUnderLoad, WAIT_TIMEOUT};

use crate::checkout;
use crate::poll::until_within;

/// The manual's limit for the replacement of a process that hangs.
const LONGEST_HANG: Duration = Duration::from_secs(30);

/// One of netpipe's processes, with the commands that print its PID, restart it, and succeed once
/// it serves.
struct Victim {
    name: &'static str,
    pid: &'static str,
    restart: &'static str,
    serves: &'static str,
}

const STORE: &str = "the store";

const VICTIMS: [Victim; 3] = [
    Victim {
        name: "the agent",
        pid: "systemctl show -P MainPID netpipe-agent",
        restart: "systemctl restart netpipe-agent",
        serves: "systemctl is-active netpipe-agent",
    },
    Victim {
        name: "the DNS server",
        pid: "systemctl show -P MainPID netpipe-dns",
        restart: "systemctl restart netpipe-dns",
        serves: "systemctl is-active netpipe-dns",
    },
    Victim {
        name: STORE,
        pid: "pgrep -of 'kv [s]erve'",
        restart: "kill $pid",
        serves: "netpipe kv member list",
    },
];

const STOP_AGENT: &str = "systemctl stop netpipe-agent.socket netpipe-agent";

impl Victim {
    /// Waits for a process other than `old`, and returns its host and PID. A store that keeps
    /// exiting moves to the other host.
    #[track_caller]
    fn other_than(&self, site: &SiteUnderLoad, old: Option<&(usize, String)>) -> (usize, String) {
        let hosts = if self.name == STORE { 2 } else { 1 };
        let mut found = None;
        until_within(WAIT_TIMEOUT, self.name, || {
            let mut all =
                (0..hosts).map(|it| (it, site.hosts[it].run(self.pid).out.trim().to_owned()));
            found = all.find(|it| !["", "0"].contains(&&*it.1) && Some(it) != old);
            found.is_some()
        });
        found.unwrap()
    }

    /// Runs a command with the process's PID in `$pid`, and returns the time until another process
    /// serves.
    #[track_caller]
    fn suffers(&self, site: &SiteUnderLoad, fault: &str) -> Duration {
        let (old, began) = (self.other_than(site, None), Instant::now());
        let (host, pid) = &old;
        site.hosts[*host].sh(&format!("pid={pid}; {fault} || test ! -e /proc/$pid"));
        self.other_than(site, Some(&old));
        site.hosts[0].until(self.serves);
        began.elapsed()
    }
}

fn restarts_and_kills(site: &SiteUnderLoad, victims: &[Victim], rounds: usize) {
    for victim in victims {
        let what = format!("{rounds} restarts and {rounds} kills of {}", victim.name);
        site.run_and_grade_requests(ResponseGrade::Right, &what, ALL_CLIENTS, || {
            for fault in [victim.restart, "kill -KILL $pid"].repeat(rounds) {
                site.wait_for_client_progress(ALL_CLIENTS, ClientProgress::AnyRequest);
                victim.suffers(site, fault);
            }
        });
    }
}

fn restart_and_kill_twenty_times(victims: &[Victim]) {
    let site = SiteUnderLoad::start(checkout::netpipe_binary(), "");
    restarts_and_kills(&site, victims, 20);
    site.hosts[0].until("netpipe check && netpipe fabric status");
    site.hosts[0].assert_no_failed_units();
    site.assert_no_failures();
}

#[test]
fn twenty_restarts_and_kills_of_agent_and_dns_server_lose_no_request() {
    restart_and_kill_twenty_times(&VICTIMS[..2]);
}

#[test]
fn twenty_restarts_and_kills_of_the_store_lose_no_request() {
    restart_and_kill_twenty_times(&VICTIMS[2..]);
}

#[test]
fn a_frozen_process_is_replaced_and_a_busy_one_is_not() {
    let site = SiteUnderLoad::start(checkout::netpipe_binary(), "");
    for victim in VICTIMS {
        let what = format!("a freeze of {}", victim.name);
        site.run_and_grade_requests(ResponseGrade::Failed, &what, ALL_CLIENTS, || {
            let time = victim.suffers(&site, "kill -STOP $pid");
            eprintln!("{what}: replaced after {time:.1?}");
            assert!(time < LONGEST_HANG, "{what}: {time:?}");
        });
        site.wait_until_healthy();
    }
    let pids = || VICTIMS.map(|it| it.other_than(&site, None));
    let before = pids();
    site.run_and_grade_requests(ResponseGrade::Failed, "a busy host", ALL_CLIENTS, || {
        // The kernel may share time between sessions first, so each has its own.
        site.hosts[0].sh(&format!(
            "for _ in $(seq $((4 * $(nproc)))); do setsid timeout {} sh -c 'while :; do :; done' & done; wait",
            LONGEST_HANG.as_secs() + 5
        ));
    });
    assert_eq!(pids(), before);
    site.assert_no_failures();
}

#[test]
fn no_stop_or_removal_leaks_a_query_to_a_public_server() {
    // Most queries get no answer here.
    let site = SiteUnderLoad::start(checkout::netpipe_binary(), "timeout:2 attempts:1");
    let [h1, h2] = &site.hosts;
    // Over TCP, glibc waits for as long as the kernel tries to connect.
    h1.sh("nsenter -n -t $(</site/glibc-tcp.pid) sysctl net.ipv4.tcp_syn_retries=1");
    // Keep the agent from restarting the DNS server.
    h1.write(
        "/run/systemd/system/netpipe-dns.service.d/test.conf",
        "[Unit]\nConditionPathExists=!/run/no-dns\n",
    );
    h1.sh("systemctl daemon-reload");
    site.run_and_grade_requests(ResponseGrade::Failed, "a stopped DNS server", ALL_CLIENTS, || {
        h1.sh("touch /run/no-dns; systemctl stop netpipe-dns");
    });
    site.run_and_grade_requests(ResponseGrade::Failed, "both stopped and started", AGENTLESS_CLIENTS, || {
        h1.sh(STOP_AGENT);
        site.wait_for_client_progress(AGENTLESS_CLIENTS, ClientProgress::EachQuestion);
        h1.sh("systemctl is-active netpipe-dns && exit 1; rm /run/no-dns; systemctl start netpipe-agent");
    });
    site.wait_until_healthy();
    site.run_and_grade_requests(ResponseGrade::Wrong, "a removed service", ALL_CLIENTS, || {
        h1.sh("docker rm -f near");
        h2.sh("docker rm -f far");
        h1.until("! site ask musl tasks.app | grep 10.1.0.");
    });
    site.run_and_grade_requests(
        ResponseGrade::Wrong,
        "kills after the removal",
        ALL_CLIENTS,
        || {
            for victim in VICTIMS {
                victim.suffers(&site, "kill -KILL $pid");
            }
        },
    );
    site.assert_no_failures();
}
