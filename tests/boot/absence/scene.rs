//! Two hosts with the site of `site.sh`, behind a router whose DNS server answers every name.

use std::cell::RefCell;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, UNIX_EPOCH};

use super::requests::{FAR, Grade, Headway, MOST, NEAR, RequestLog, STAND_IN, questions};
use crate::checkout::provided;
use crate::fabric::{Router, hosts_with};
use crate::machine::Machine;
use crate::poll::until_within;
use crate::ssh::{on_each, rename};

/// A client without a DNS server takes ten seconds for each of its names.
pub const LONGEST_WAIT: Duration = Duration::from_secs(180);

pub struct LoadedSite {
    /// The first is the only manager, and has the proxies and all clients.
    pub hosts: [Machine; 2],
    /// A run takes minutes, so it goes on after a part that has lost requests.
    failed: RefCell<Vec<String>>,
    /// Ends when its standard input does.
    outside: Child,
    _router: Router,
}

fn serve_every_name(router: &Router) -> Child {
    let lines = format!(
        "PATH=$PATH:/usr/sbin; ip link set lo up; ip address add {STAND_IN} dev lo
        dnsmasq -C /dev/null -u root --pid-file= -R -h --bind-interfaces --listen-address={STAND_IN} \
          --address=/#/{STAND_IN} --local=/#/ --local-ttl=1
        mount -t tmpfs page /mnt; echo {STAND_IN} >/mnt/index.html; busybox httpd -h /mnt -p {STAND_IN}:80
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

impl LoadedSite {
    /// `options` are those of the clients' resolv.conf.
    pub fn start(program: &str, options: &str) -> Self {
        let [apps, traefik] = ["NETPIPE_TEST_APPS", "NETPIPE_TEST_TRAEFIK"].map(provided);
        let (router, hosts) = hosts_with([Some(program); 2]);
        let site = Self {
            hosts,
            failed: RefCell::default(),
            outside: serve_every_name(&router),
            _router: router,
        };
        let [h1, h2] = &site.hosts;
        rename(&site.hosts);
        on_each(&site.hosts, |host| {
            host.write("/usr/local/bin/site", include_str!("site.sh"));
            host.write("/etc/resolv.conf", &format!("nameserver {STAND_IN}\n"));
            host.sh("chmod +x /usr/local/bin/site")
        });
        h1.until(&format!("curl -fsS -m 5 tasks.app | grep -x {STAND_IN}"));
        let token = h1.sh("netpipe fabric init --json | jq -er .token");
        h2.until(&format!("netpipe fabric join {token}"));
        h1.until("netpipe network add shop --tenant acme --subnet 10.1.0.0/24");
        on_each(&site.hosts, |host| {
            host.until("docker network inspect shop")
        });
        h2.sh(&format!("site backend far {FAR}"));
        h1.copy(apps, "/apps.tar");
        h1.copy(traefik, "/usr/local/bin/traefik");
        h1.sh(&format!("site backend near {NEAR}; site clients {options}"));
        site.becomes_whole();
        site
    }

    /// Waits until the clients get the right answers.
    #[track_caller]
    pub fn becomes_whole(&self) {
        until_within(LONGEST_WAIT, "the site does not work", || {
            let log = self.under_load(MOST, || {});
            let bad = Vec::from_iter(log.worse_than(Grade::Right).map(|it| it.line.clone()));
            bad.is_empty().then_some(()).ok_or(bad)
        });
    }

    /// Waits until each client has made that progress.
    #[track_caller]
    pub fn hears(&self, clients: &str, progress: Headway) {
        let now = UNIX_EPOCH.elapsed().unwrap().as_secs_f64();
        // The last line may not be whole yet.
        let new = format!("sed '$d' /run/load/log | awk '$2 > {now}'");
        until_within(LONGEST_WAIT, "a client hangs", || {
            RequestLog::parse(&self.hosts[0].sh(&new)).shows(progress, clients, now)
        });
    }

    /// The clients' requests from before some work, until each has asked all its questions after it.
    #[track_caller]
    fn under_load(&self, clients: &str, work: impl FnOnce()) -> RequestLog {
        let loops = String::from_iter(clients.split(' ').map(|client| {
            let all = Vec::from_iter(questions(client).iter().map(|it| it.0));
            format!("site load {client} {} & ", all.join(" "))
        }));
        let h1 = &self.hosts[0];
        h1.sh(&format!(
            "rm -rf /run/load; mkdir /run/load; touch /run/load/{{on,log}}
            systemd-run -q -p KillMode=process flock -o /run/load sh -c '{loops} wait'"
        ));
        h1.until("test -s /run/load/log");
        work();
        self.hears(clients, Headway::EachQuestion);
        RequestLog::parse(&h1.sh("rm /run/load/on; flock /run/load cat /run/load/log"))
    }

    /// Prints the figures of some work under load. [`Self::finish`] fails if a request is worse than `worst`.
    #[track_caller]
    pub fn allows(&self, worst: Grade, what: &str, clients: &str, work: impl FnOnce()) {
        let log = self.under_load(clients, work);
        eprintln!("{what}: {log}");
        let bad = Vec::from_iter(log.worse_than(worst).take(20));
        let Some(first) = bad.first() else {
            return;
        };
        bad.iter().for_each(|it| eprintln!("    {}", it.line));
        let journal = self.hosts[0].sh(&format!(
            "journalctl -q -o short-unix -u 'netpipe*' --since @{:.0} | grep -v 'tached: ' | head -n 25 | cut -c -300",
            first.began - 2.0
        ));
        eprintln!("{journal}");
        self.failed.borrow_mut().push(what.into());
    }

    #[track_caller]
    pub fn finish(self) {
        let failed = self.failed.take();
        // The journal's end would say nothing about them.
        drop(self);
        assert!(failed.is_empty(), "bad answers in: {failed:#?}");
    }
}

impl Drop for LoadedSite {
    fn drop(&mut self) {
        // This closes its standard input first.
        let _ = self.outside.wait();
    }
}
