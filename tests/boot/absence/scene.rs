//! Two hosts with the site of `site.sh`, behind a router whose DNS server answers every name.

use std::cell::RefCell;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, UNIX_EPOCH};

use super::requests::{
    ClientProgress, LOCAL_BACKEND_IP, ONE_CLIENT_PER_KIND, REMOTE_BACKEND_IP, RequestLog,
    ResponseGrade, WILDCARD_DNS_ADDRESS, expected_responses,
};
use crate::checkout::require_env_var;
use crate::fabric::{RouterNetns, boot_hosts};
use crate::machine::Machine;
use crate::poll::until_within;
use crate::ssh::{on_each_host, set_hostnames};

/// A client without a DNS server takes ten seconds for each of its names.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(180);

pub struct SiteUnderLoad {
    /// The first is the only manager, and has the proxies and all clients.
    pub hosts: [Machine; 2],
    /// A run takes minutes, so it goes on after a part that has lost requests.
    failed: RefCell<Vec<String>>,
    /// Ends when its standard input does.
    outside: Child,
    _router: RouterNetns,
}

fn serve_every_name(router: &RouterNetns) -> Child {
    let lines = format!(
        "PATH=$PATH:/usr/sbin; ip link set lo up; ip address add {WILDCARD_DNS_ADDRESS} dev lo
        dnsmasq -C /dev/null -u root --pid-file= -R -h --bind-interfaces --listen-address={WILDCARD_DNS_ADDRESS} \
          --address=/#/{WILDCARD_DNS_ADDRESS} --local=/#/ --local-ttl=1
        mount -t tmpfs page /mnt; echo {WILDCARD_DNS_ADDRESS} >/mnt/index.html; busybox httpd -h /mnt -p {WILDCARD_DNS_ADDRESS}:80
        exec cat"
    );
    Command::new("nsenter")
        .args(["--net", "--target", &router.pid().to_string()])
        .args(["unshare", "--mount", "--pid", "--fork", "--kill-child"])
        .args(["sh", "-ec", &lines])
        .stdin(Stdio::piped())
        .spawn()
        .unwrap()
}

impl SiteUnderLoad {
    /// `options` are those of the clients' resolv.conf.
    pub fn start(program: &str, options: &str) -> Self {
        let [apps, traefik] = ["NETPIPE_TEST_APPS", "NETPIPE_TEST_TRAEFIK"].map(require_env_var);
        let (router, hosts) = boot_hosts([Some(program); 2]);
        let site = Self {
            hosts,
            failed: RefCell::default(),
            outside: serve_every_name(&router),
            _router: router,
        };
        let [h1, h2] = &site.hosts;
        set_hostnames(&site.hosts);
        on_each_host(&site.hosts, |host| {
            host.write("/usr/local/bin/site", include_str!("site.sh"));
            host.write("/etc/resolv.conf", &format!("nameserver {WILDCARD_DNS_ADDRESS}\n"));
            host.sh("chmod +x /usr/local/bin/site")
        });
        h1.until(&format!("curl -fsS -m 5 tasks.app | grep -x {WILDCARD_DNS_ADDRESS}"));
        let token = h1.sh("netpipe fabric init --transport vxlan --json | jq -er .token");
        h2.until(&format!("netpipe fabric join {token}"));
        h1.until("netpipe network add shop --tenant acme --subnet 10.1.0.0/24");
        on_each_host(&site.hosts, |host| host.until("docker network inspect shop"));
        h2.sh(&format!("site backend far {REMOTE_BACKEND_IP}"));
        h1.copy_in(apps, "/apps.tar");
        h1.copy_in(traefik, "/usr/local/bin/traefik");
        h1.sh(&format!("site backend near {LOCAL_BACKEND_IP}; site clients {options}"));
        site.wait_until_healthy();
        site
    }

    /// Waits until the clients get the right answers.
    #[track_caller]
    pub fn wait_until_healthy(&self) {
        until_within(WAIT_TIMEOUT, "the site does not work", || {
            let log = self.under_load(ONE_CLIENT_PER_KIND, || {});
            let bad =
                Vec::from_iter(log.worse_than(ResponseGrade::Right).map(|it| it.line.clone()));
            bad.is_empty().ok_or(bad)
        });
    }

    /// Waits until each client has made that progress.
    #[track_caller]
    pub fn wait_for_client_progress(&self, clients: &str, progress: ClientProgress) {
        let now = UNIX_EPOCH.elapsed().unwrap().as_secs_f64();
        // The last line may not be whole yet.
        let new = format!("sed '$d' /run/load/log | awk '$2 > {now}'");
        until_within(WAIT_TIMEOUT, "a client hangs", || {
            RequestLog::parse(&self.hosts[0].sh(&new)).check_progress_since(progress, clients, now)
        });
    }

    /// Logs the clients' requests from before `work`, until each client has repeated all its
    /// requests after it.
    #[track_caller]
    fn under_load(&self, clients: &str, work: impl FnOnce()) -> RequestLog {
        let loops = String::from_iter(clients.split(' ').map(|client| {
            let all = Vec::from_iter(expected_responses(client).iter().map(|it| it.0));
            format!("site load {client} {} & ", all.join(" "))
        }));
        let h1 = &self.hosts[0];
        h1.sh(&format!(
            "rm -rf /run/load; mkdir /run/load; touch /run/load/{{on,log}}
            systemd-run -q -p KillMode=process flock -o /run/load sh -c '{loops} wait'"
        ));
        h1.until("test -s /run/load/log");
        work();
        self.wait_for_client_progress(clients, ClientProgress::EachQuestion);
        RequestLog::parse(&h1.sh("rm /run/load/on; flock /run/load cat /run/load/log"))
    }

    /// Prints the figures of some work under load. [`Self::assert_no_failures`] fails if a request is worse than
    /// `worst`.
    #[track_caller]
    pub fn run_and_grade_requests(
        &self,
        worst: ResponseGrade,
        what: &str,
        clients: &str,
        work: impl FnOnce(),
    ) {
        let log = self.under_load(clients, work);
        eprintln!("{what}: {log}");
        let bad = Vec::from_iter(log.worse_than(worst).take(20));
        let Some(first) = bad.first() else {
            return;
        };
        for it in &bad {
            eprintln!("    {}", it.line);
        }
        let journal = self.hosts[0].sh(&format!(
            "journalctl -q -o short-unix -u 'netpipe*' --since @{:.0} | grep -v 'tached: ' | head -n 25 | cut -c -300",
            first.began - 2.0
        ));
        eprintln!("{journal}");
        self.failed.borrow_mut().push(what.into());
    }

    #[track_caller]
    pub fn assert_no_failures(self) {
        let failed = self.failed.take();
        // Drop the machines first, because their journals' last lines would not explain these failures.
        drop(self);
        assert!(failed.is_empty(), "bad answers in: {failed:#?}");
    }
}

impl Drop for SiteUnderLoad {
    fn drop(&mut self) {
        // `wait` closes the process's standard input first.
        let _ = self.outside.wait();
    }
}
