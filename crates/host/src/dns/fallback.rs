//! The DNS servers that a container would fall back to: Docker's, and the other servers of its resolv.conf. They stay
//! closed while netpipe's server is away. Each change has a note, so that any process can undo it without the store.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use netpipe_base::{Result, ResultExt as _, create_private_dir, lock_ignoring_poison};
use netpipe_context::agent::{self, DnsControlRequest};
use netpipe_exec::dns::docker;
use netpipe_exec::dns::resolv_conf::ResolvConf;
use netpipe_sys::firewall::{NftFamily, NftTableSnapshot};
use netpipe_sys::netns::other_netns;
use netpipe_sys::netns::{self, Netns};

/// A directory of symbolic links: `COOKIE.net` leads to a network namespace, and `COOKIE.conf` to a resolv.conf.
#[derive(Clone)]
pub struct FallbackDnsBlockSymlinkDir(PathBuf);

impl FallbackDnsBlockSymlinkDir {
    pub fn new(state_dir: &Path) -> Self {
        Self(agent::per_boot_state_dir_path(state_dir, "dns"))
    }

    /// Notes that this host uses netpipe's DNS server, until [`Self::unblock_all`].
    pub fn create_state_dir(&self) -> Result<()> {
        create_private_dir(&self.0).or_file_error("create", &self.0)
    }

    pub fn is_active(&self) -> bool {
        self.0.exists()
    }

    pub fn tracked_netns_cookies(&self) -> Vec<u64> {
        let all = fs::read_dir(&self.0).into_iter().flatten().flatten();
        all.filter_map(|it| it.path().file_stem()?.to_str()?.parse().ok())
            .collect()
    }

    fn state_file_path(&self, cookie: u64, kind: &str) -> PathBuf {
        self.0.join(format!("{cookie}.{kind}"))
    }

    /// Notes that Docker's server is about to be closed in a namespace. Returns whether there is a note.
    pub fn track_netns(&self, cookie: u64, netns: &Path) -> bool {
        let new = self.0.join(format!("new-{cookie}"));
        let _ = symlink(netns, &new);
        fs::rename(new, self.state_file_path(cookie, "net")).is_ok()
    }

    /// Runs `work` in a noted namespace, and returns whether that still exists.
    pub fn run_in_netns(&self, cookie: u64, work: fn() -> Result<()>) -> bool {
        let work = || (netns::current_netns_cookie() == cookie).then(work);
        let done =
            Netns::open(&self.state_file_path(cookie, "net")).and_then(|it| it.run_inside(work));
        if let Ok(Some(Err(error))) = &done {
            tracing::warn!(%error, netns_cookie = cookie, "cannot change the DNS server of a container");
        }
        matches!(done, Ok(Some(_)))
    }

    /// Has a container's queries wait for netpipe's server, which does not listen there yet.
    pub fn block_docker_dns(&self, cookie: u64, netns: &Path) {
        // The thread of a container's other network must not call the server before the table is written.
        static BLOCK_MUTEX: std::sync::Mutex<()> = std::sync::Mutex::new(());
        let _turn = lock_ignoring_poison(&BLOCK_MUTEX);
        if !self.state_file_path(cookie, "net").is_symlink() && self.track_netns(cookie, netns) {
            self.run_in_netns(cookie, docker::silently_drop_embedded_dns_queries);
        }
    }

    /// Does that wherever an agent of version 0.4.0 or earlier listens, which falls back to Docker when it stops.
    pub fn block_docker_dns_for_upgrade(&self) {
        let read = || {
            (
                netns::current_netns_cookie(),
                NftTableSnapshot::read(NftFamily::Inet, "netpipe-resolver ", false),
            )
        };
        for path in other_netns::list_netns_paths_except_current() {
            if let Ok((cookie, Ok(Some(_)))) = Netns::open(&path).and_then(|it| it.run_inside(read))
                && self.create_state_dir().is_ok()
            {
                self.block_docker_dns(cookie, &path);
            }
        }
    }

    /// Returns whether the container still runs.
    pub fn unblock_docker_dns(&self, cookie: u64) -> bool {
        let runs = self.run_in_netns(cookie, docker::unblock_embedded_dns);
        let _ = fs::remove_file(self.state_file_path(cookie, "net"));
        runs
    }

    pub fn are_other_nameservers_hidden(&self, cookie: u64) -> bool {
        self.state_file_path(cookie, "conf").is_symlink()
    }

    /// Hides the other servers in a container's resolv.conf, or without a file shows them again.
    pub fn set_other_nameservers_hidden(&self, cookie: u64, file: Option<&Path>) {
        let note = self.state_file_path(cookie, "conf");
        let _ = file.map(|file| symlink(file, &note));
        let edit = |conf: &mut ResolvConf| {
            conf.hides_fallback =
                file.and(conf.listed).is_some() && !conf.has_only_docker_nameserver();
        };
        // The container may have gone, or have made the file its own.
        let _ = fs::read_link(&note).and_then(|file| ResolvConf::edit_file(&file, edit));
        let _ = file.is_none().then(|| fs::remove_file(note));
    }

    /// Gives all containers their engines' servers back. The kernel waits some milliseconds for each.
    pub fn unblock_all(&self) {
        let all = self.tracked_netns_cookies();
        std::thread::scope(|scope| {
            for part in all.chunks(16) {
                scope.spawn(move || {
                    for cookie in part {
                        self.unblock_docker_dns(*cookie);
                        self.set_other_nameservers_hidden(*cookie, None);
                    }
                });
            }
        });
        let _ = fs::remove_dir(&self.0);
    }
}

/// Ends netpipe's DNS on this host, whether its server runs or not.
pub fn stop_dns_and_unblock_fallbacks(state_dir: &Path) {
    agent::call_dns_server(state_dir, &DnsControlRequest::Retire);
    FallbackDnsBlockSymlinkDir::new(state_dir).unblock_all();
}
