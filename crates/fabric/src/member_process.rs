//! Runs this host's store member, `netpipe kv serve`, as a child process that exits with its
//! parent, and looks after the member's data directory.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::listener::TCP_MSS_BYTES;
use crate::pki::STORE_ROOT_USER;
use netpipe_base::{Result, ResultExt as _, create_private_dir, unix_now_secs};
use netpipe_context::records::membership::{self, FabricFileName, FabricMembership};
use netpipe_registry::fabric::FabricRecord;
use netpipe_spec::default_route_prefix;
use netpipe_sys::signal::Interrupt;
use netpipe_sys::{process, watch};

/// How long a store member may take to exit. A Raft leader first transfers its leadership.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

fn https_url(ip: IpAddr, port: u16) -> String {
    format!("https://{}", SocketAddr::new(ip, port))
}

pub fn raft_peer_url(fabric: &FabricRecord, address: IpAddr) -> String {
    https_url(address, fabric.store_raft_peer_port())
}

/// Returns whether this host has a store member's data, and so must run the member until it is
/// removed.
pub fn has_raft_member_data(state_dir: &Path) -> bool {
    FabricFileName::Member.path(state_dir).join("member.json").exists()
}

/// Reads the Raft member ID from the member's data directory. Returns `None` if `member.json` is
/// missing or unreadable.
pub fn read_member_id(state_dir: &Path) -> Option<u64> {
    let text = std::fs::read(FabricFileName::Member.path(state_dir).join("member.json")).ok()?;
    serde_json::from_slice::<serde_json::Value>(&text).ok()?["member"].as_u64()
}

/// Moves the store member's data out of the fabric's directory, and returns its new path, or `None`
/// if there is no data. The data may be the last copy of the store, so only the administrator
/// deletes it.
pub fn archive_data_dir(state_dir: &Path) -> Result<Option<PathBuf>> {
    let from = FabricFileName::Member.path(state_dir);
    if !has_raft_member_data(state_dir) {
        // Just delete the directory: a member without `member.json` has never stored anything.
        return FabricFileName::Member.remove(state_dir).map(|()| None);
    }

    let directory = membership::backup_dir_path(state_dir);
    let to = directory.join(format!(
        "member-{}-{:x}",
        unix_now_secs(),
        read_member_id(state_dir).unwrap_or(0)
    ));
    create_private_dir(&directory)
        .and_then(|()| std::fs::rename(&from, &to))
        .or_fail_with(|| format!("cannot move `{}` aside", from.display()))?;
    Ok(Some(to))
}

/// Moves the data that `fabric restore` has prepared, if any, into the store member's data
/// directory.
pub fn install_restored_data(state_dir: &Path) -> Result<()> {
    let from = FabricFileName::RestoredMember.path(state_dir);
    let to = FabricFileName::Member.path(state_dir);
    if !from.exists() {
        return Ok(());
    }
    std::fs::rename(&from, to).or_file_error("move", &from)
}

fn build_kv_serve_cli_flags(
    state_dir: &Path,
    membership: &FabricMembership,
    peer_urls: &[String],
) -> Vec<String> {
    let path = |file: FabricFileName| file.path(state_dir).display().to_string();
    let fabric = &membership.fabric;
    let wildcard = default_route_prefix(membership.local).ip();
    let own_url = raft_peer_url(fabric, membership.address);
    // Only the peers' URLs are known, so their names are placeholders.
    let peers = peer_urls.iter().enumerate().map(|(index, url)| format!("@{index}={url}"));
    let cluster: Vec<_> = peers.chain([format!("{}={own_url}", membership.name)]).collect();
    let state = if peer_urls.is_empty() { "new" } else { "existing" };
    let client_url = https_url(membership.address, fabric.store_client_port());
    let is_recovering = FabricFileName::Recover.path(state_dir).exists();

    let flags = [
        ("state-dir", state_dir.display().to_string()),
        ("initial-cluster-state", state.into()),
        ("name", membership.name.clone()),
        ("data-dir", path(FabricFileName::Member)),
        ("listen-client", https_url(wildcard, fabric.store_client_port())),
        ("advertise-client", client_url),
        ("listen-peer", https_url(wildcard, fabric.store_raft_peer_port())),
        ("advertise-peer", own_url),
        ("initial-cluster", cluster.join(",")),
        ("initial-cluster-token", fabric.id.to_string()),
        ("peer-cert-allowed-cn", STORE_ROOT_USER.into()),
        ("known-users-only", "true".into()),
        ("max-learners", "2".into()),
        ("max-segment-size", TCP_MSS_BYTES.to_string()),
        ("force-new-cluster", is_recovering.to_string()),
        ("auto-compaction-retention", "1h".into()),
    ];
    let mut flags = Vec::from(flags.map(|(name, value)| format!("--{name}={value}")));

    let certificate = path(FabricFileName::ManagerCertificate);
    for side in ["", "peer-"] {
        flags.extend([
            format!("--{side}cert-file={certificate}"),
            format!("--{side}key-file={}", path(FabricFileName::Key)),
            format!("--{side}trusted-ca-file={}", path(FabricFileName::Ca)),
            format!("--{side}client-cert-auth=true"),
        ]);
    }
    flags
}

/// The store member's child process. Dropping this value stops the process.
pub struct MemberProcess(pub Child);

impl MemberProcess {
    /// Starts the store member. On its first start, it joins the members at `peer_urls`, or creates
    /// a new store if that is empty.
    pub fn start(
        state_dir: &Path,
        membership: &FabricMembership,
        peer_urls: &[String],
        log: Stdio,
    ) -> Result<Self> {
        let flags = build_kv_serve_cli_flags(state_dir, membership, peer_urls);
        let context = || "cannot start the member of the store".to_owned();
        let mut command =
            process::set_cloexec_and_build_self_command(process::ParentDeathPolicy::KillWithParent)
                .or_fail_with(context)?;
        command.args(["kv", "serve"]).args(flags);
        command.stdout(Stdio::null()).stderr(log);
        // Remove the `ETCD_*` variables: they are meant for another etcd, but `kv serve` would read
        // settings from them.
        for (name, _) in std::env::vars_os() {
            if name.as_encoded_bytes().starts_with(b"ETCD_") {
                command.env_remove(name);
            }
        }
        command.spawn().map(Self).or_fail_with(context)
    }
}

impl Drop for MemberProcess {
    fn drop(&mut self) {
        if let Ok(None) = self.0.try_wait() {
            let pidfd = watch::open_pidfd(self.0.id());
            let _ = kill(Pid::from_raw(self.0.id().cast_signed()), Signal::SIGTERM);
            let waited =
                pidfd.map(|pidfd| Interrupt::default().wait_readable(&pidfd, STOP_TIMEOUT));

            // Kill the member after the timeout, because a frozen process never handles SIGTERM.
            if matches!(waited, Ok(Ok(false))) {
                let _ = self.0.kill();
            }
            let _ = self.0.wait();
        }
    }
}
