//! Keeps containers from getting wrong DNS answers while netpipe's DNS server is down.
//!
//! A query that fell back to Docker's or another server could get "no such name" for a neighbour,
//! after which a client gives up, whereas it retries after a timeout. So the queries to Docker's
//! server are dropped and the other servers hidden, also while netpipe's server is down.
//!
//! The blocks must be lifted when netpipe's DNS is switched off, perhaps by another process and
//! without the store. Each block is therefore noted as a symbolic link in a directory.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use netpipe_base::{Result, ResultExt as _, create_private_dir, lock_ignoring_poison};
use netpipe_context::agent::{self, DnsControlRequest};
use netpipe_exec::dns::docker;
use netpipe_exec::dns::resolv_conf::ResolvConf;
use netpipe_sys::netns::{self, Netns};

const NETNS_EXTENSION: &str = "net";

const RESOLV_CONF_EXTENSION: &str = "conf";

/// Blocks and unblocks the DNS servers that a container could use instead of netpipe's, and tracks
/// the blocks in a directory of symbolic links. Each link is named after a network namespace's
/// cookie: `COOKIE.net` points to the namespace, and `COOKIE.conf` to its resolv.conf.
#[derive(Clone)]
pub struct FallbackDnsBlockSymlinkDir {
    dir: PathBuf,
}

impl FallbackDnsBlockSymlinkDir {
    pub fn new(state_dir: &Path) -> Self {
        Self { dir: agent::per_boot_state_dir_path(state_dir, "dns") }
    }

    /// Creates the directory, which marks this host as using netpipe's DNS server until
    /// [`Self::unblock_all`].
    pub fn create_state_dir(&self) -> Result<()> {
        create_private_dir(&self.dir).or_file_error("create", &self.dir)
    }

    pub fn is_active(&self) -> bool {
        self.dir.exists()
    }

    /// Lists the cookies of the namespaces that have a block. A namespace with both kinds of block
    /// is listed twice.
    pub fn tracked_netns_cookies(&self) -> Vec<u64> {
        let entries = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        entries.filter_map(|entry| entry.path().file_stem()?.to_str()?.parse().ok()).collect()
    }

    fn state_file_path(&self, cookie: u64, extension: &str) -> PathBuf {
        self.dir.join(format!("{cookie}.{extension}"))
    }

    /// Records that Docker's DNS server is about to be blocked in a namespace. Returns whether the
    /// symbolic link was written.
    pub fn save_symlink_to_dns_blocked_netns(&self, cookie: u64, netns: &Path) -> bool {
        // A symbolic link cannot be overwritten, so create it under another name and rename it.
        let temp_path = self.dir.join(format!("new-{cookie}"));
        let _ = symlink(netns, &temp_path);
        fs::rename(temp_path, self.state_file_path(cookie, NETNS_EXTENSION)).is_ok()
    }

    /// Runs `work` in the namespace that `save_symlink_to_dns_blocked_netns` recorded for `cookie`, and returns whether
    /// that namespace could still be entered. An error of `work` is only logged.
    pub fn run_in_netns(&self, cookie: u64, work: fn() -> Result<()>) -> bool {
        let Ok(tracked_netns) = Netns::open(&self.state_file_path(cookie, NETNS_EXTENSION)) else {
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
        // A container with several networks may have several threads here. Each must wait until the
        // first has written the nftables table, or it would go on to contact the DNS server too
        // early.
        static BLOCK_MUTEX: std::sync::Mutex<()> = std::sync::Mutex::new(());
        let _guard = lock_ignoring_poison(&BLOCK_MUTEX);
        let is_already_blocked = self.state_file_path(cookie, NETNS_EXTENSION).is_symlink();
        if is_already_blocked {
            return;
        }

        let is_tracked = self.save_symlink_to_dns_blocked_netns(cookie, netns);
        if is_tracked {
            self.run_in_netns(cookie, docker::silently_drop_embedded_dns_queries);
        }
    }

    /// Unblocks Docker's DNS server in a namespace. Returns whether the tracked namespace still
    /// exists.
    pub fn unblock_docker_dns(&self, cookie: u64) -> bool {
        let is_running = self.run_in_netns(cookie, docker::unblock_embedded_dns);
        let _ = fs::remove_file(self.state_file_path(cookie, NETNS_EXTENSION));
        is_running
    }

    pub fn are_other_nameservers_hidden(&self, cookie: u64) -> bool {
        self.state_file_path(cookie, RESOLV_CONF_EXTENSION).is_symlink()
    }

    /// Hides the nameservers other than netpipe's in the container's resolv.conf at `file`. With
    /// `None`, restores them in the file in which they were hidden.
    pub fn set_other_nameservers_hidden(&self, cookie: u64, file: Option<&Path>) {
        match file {
            Some(file) => self.hide_other_nameservers(cookie, file),
            None => self.restore_other_nameservers(cookie),
        }
    }

    /// Records `file` for `cookie`, and hides the nameservers in it other than netpipe's. Hides
    /// nothing if it lacks netpipe's server, or if Docker's is its only other one.
    fn hide_other_nameservers(&self, cookie: u64, file: &Path) {
        let symlink_path = self.state_file_path(cookie, RESOLV_CONF_EXTENSION);
        let _ = symlink(file, &symlink_path);
        edit_tracked_resolv_conf(&symlink_path, |conf| {
            conf.hides_fallback =
                conf.netpipe_server.is_some() && !conf.has_only_docker_nameserver();
        });
    }

    fn restore_other_nameservers(&self, cookie: u64) {
        let symlink_path = self.state_file_path(cookie, RESOLV_CONF_EXTENSION);
        edit_tracked_resolv_conf(&symlink_path, |conf| conf.hides_fallback = false);
        let _ = fs::remove_file(symlink_path);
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
                        self.restore_other_nameservers(*cookie);
                    }
                });
            }
        });
        let _ = fs::remove_dir(&self.dir);
    }
}

/// Edits the resolv.conf to which `symlink_path` points. Ignores errors, because the container may no
/// longer exist, or may have replaced the file.
fn edit_tracked_resolv_conf(symlink_path: &Path, edit: fn(&mut ResolvConf)) {
    if let Ok(file) = fs::read_link(symlink_path) {
        let _ = ResolvConf::edit_file(&file, edit);
    }
}

/// Disables netpipe's DNS on this host and unblocks the fallback servers, whether or not netpipe's
/// server is running.
pub fn stop_dns_and_unblock_fallbacks(state_dir: &Path) {
    agent::call_dns_control_socket(state_dir, &DnsControlRequest::Retire);
    FallbackDnsBlockSymlinkDir::new(state_dir).unblock_all();
}
