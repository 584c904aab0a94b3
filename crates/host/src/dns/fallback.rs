//! Blocks the DNS servers that a container would fall back to: Docker's embedded server, and the
//! other servers in its resolv.conf. They stay blocked while netpipe's server is down. Each block
//! is tracked by a symbolic link, so that any process can undo it without the store.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use netpipe_base::{Result, ResultExt as _, create_private_dir, lock_ignoring_poison};
use netpipe_context::agent::{self, DnsControlRequest};
use netpipe_exec::dns::docker;
use netpipe_exec::dns::resolv_conf::ResolvConf;
use netpipe_sys::firewall::{NftFamily, NftReadScope, NftTableSnapshot};
use netpipe_sys::netns::other_netns;
use netpipe_sys::netns::{self, Netns};

/// The directory of symbolic links that track DNS blocks. Each link is named after a network
/// namespace's cookie: `COOKIE.net` points to the namespace, and `COOKIE.conf` to its resolv.conf.
#[derive(Clone)]
pub struct FallbackDnsBlockSymlinkDir(PathBuf);

impl FallbackDnsBlockSymlinkDir {
    pub fn new(state_dir: &Path) -> Self {
        Self(agent::per_boot_state_dir_path(state_dir, "dns"))
    }

    /// Creates the directory, which marks this host as using netpipe's DNS server until
    /// [`Self::unblock_all`].
    pub fn create_state_dir(&self) -> Result<()> {
        create_private_dir(&self.0).or_file_error("create", &self.0)
    }

    /// Returns whether this host is marked as using netpipe's DNS server.
    pub fn is_active(&self) -> bool {
        self.0.exists()
    }

    pub fn tracked_netns_cookies(&self) -> Vec<u64> {
        let entries = fs::read_dir(&self.0).into_iter().flatten().flatten();
        entries
            .filter_map(|entry| entry.path().file_stem()?.to_str()?.parse().ok())
            .collect()
    }

    fn state_file_path(&self, cookie: u64, kind: &str) -> PathBuf {
        self.0.join(format!("{cookie}.{kind}"))
    }

    /// Records that Docker's DNS server is about to be blocked in a namespace. Returns whether the
    /// symbolic link was written.
    pub fn track_netns(&self, cookie: u64, netns: &Path) -> bool {
        let temp_path = self.0.join(format!("new-{cookie}"));
        let _ = symlink(netns, &temp_path);
        fs::rename(temp_path, self.state_file_path(cookie, "net")).is_ok()
    }

    /// Runs `work` in a tracked namespace, and returns whether that namespace could still be
    /// entered. An error of `work` is only logged.
    pub fn run_in_netns(&self, cookie: u64, work: fn() -> Result<()>) -> bool {
        let Ok(tracked_netns) = Netns::open(&self.state_file_path(cookie, "net")) else {
            return false;
        };
        // The path may lead to another namespace by now, so compare the cookie.
        let work_if_same_netns = || (netns::current_netns_cookie() == cookie).then(work);
        let Ok(Some(work_result)) = tracked_netns.run_inside(work_if_same_netns) else {
            return false;
        };

        if let Err(error) = work_result {
            tracing::warn!(%error, netns_cookie = cookie, "cannot change the DNS server of a container");
        }
        true
    }

    /// Drops a container's queries to Docker's DNS server, so that the container retries until
    /// netpipe's server listens there.
    pub fn block_docker_dns(&self, cookie: u64, netns: &Path) {
        // Serialise callers: a thread for another network of the same container must not contact
        // the DNS server before the nftables table is written.
        static BLOCK_MUTEX: std::sync::Mutex<()> = std::sync::Mutex::new(());
        let _guard = lock_ignoring_poison(&BLOCK_MUTEX);
        let is_already_blocked = self.state_file_path(cookie, "net").is_symlink();
        if is_already_blocked {
            return;
        }

        let is_tracked = self.track_netns(cookie, netns);
        if is_tracked {
            self.run_in_netns(cookie, docker::silently_drop_embedded_dns_queries);
        }
    }

    /// Blocks Docker's DNS server in every namespace where an agent of version 0.4.0 or earlier
    /// listens. When such an old agent stops, it lets queries fall back to Docker.
    pub fn block_docker_dns_for_upgrade(&self) {
        let read_cookie_and_table = || {
            (
                netns::current_netns_cookie(),
                NftTableSnapshot::read(NftFamily::Inet, "netpipe-resolver ", NftReadScope::Chains),
            )
        };

        for path in other_netns::list_netns_paths_except_current() {
            let read_result =
                Netns::open(&path).and_then(|netns| netns.run_inside(read_cookie_and_table));
            let Ok((cookie, Ok(Some(_old_agents_table)))) = read_result else {
                continue;
            };
            if self.create_state_dir().is_ok() {
                self.block_docker_dns(cookie, &path);
            }
        }
    }

    /// Unblocks Docker's DNS server in a namespace. Returns whether the tracked namespace still
    /// exists.
    pub fn unblock_docker_dns(&self, cookie: u64) -> bool {
        let is_running = self.run_in_netns(cookie, docker::unblock_embedded_dns);
        let _ = fs::remove_file(self.state_file_path(cookie, "net"));
        is_running
    }

    pub fn are_other_nameservers_hidden(&self, cookie: u64) -> bool {
        self.state_file_path(cookie, "conf").is_symlink()
    }

    /// Hides the other nameservers in the container's resolv.conf at `file`, if that lists
    /// netpipe's server and not only Docker's. With `None`, restores them in the tracked file.
    pub fn set_other_nameservers_hidden(&self, cookie: u64, file: Option<&Path>) {
        let symlink_path = self.state_file_path(cookie, "conf");
        if let Some(file) = file {
            let _ = symlink(file, &symlink_path);
        }

        let edit = |conf: &mut ResolvConf| {
            conf.hides_fallback = file.is_some()
                && conf.netpipe_server.is_some()
                && !conf.has_only_docker_nameserver();
        };
        // Ignore errors: the container may no longer exist, or may have replaced the file.
        let _ = fs::read_link(&symlink_path).and_then(|file| ResolvConf::edit_file(&file, edit));

        if file.is_none() {
            let _ = fs::remove_file(symlink_path);
        }
    }

    /// Restores the engines' DNS servers in all containers. Uses threads, because the kernel waits
    /// some milliseconds for each container.
    pub fn unblock_all(&self) {
        const CONTAINERS_PER_THREAD: usize = 16;

        let cookies = self.tracked_netns_cookies();
        std::thread::scope(|scope| {
            for chunk in cookies.chunks(CONTAINERS_PER_THREAD) {
                scope.spawn(move || {
                    for cookie in chunk {
                        self.unblock_docker_dns(*cookie);
                        self.set_other_nameservers_hidden(*cookie, None);
                    }
                });
            }
        });
        let _ = fs::remove_dir(&self.0);
    }
}

/// Disables netpipe's DNS on this host and unblocks the fallback servers, whether or not netpipe's
/// server is running.
pub fn stop_dns_and_unblock_fallbacks(state_dir: &Path) {
    agent::call_dns_server(state_dir, &DnsControlRequest::Retire);
    FallbackDnsBlockSymlinkDir::new(state_dir).unblock_all();
}
