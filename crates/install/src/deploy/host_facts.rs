//! What a host reports about itself before netpipe is installed or upgraded there. Collecting these
//! facts changes nothing.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use nix::unistd::{AccessFlags, access};
use serde::{Deserialize, Serialize};

use super::deb_package;
use super::release::find_raft_member_binary;
use netpipe_base::{Result, file};
use netpipe_context::{Context, agent};
use netpipe_host::setup::{
    SetupPaths, read_program_path_from_hook_or_unit, runc_wrapper, systemd, units,
};
use netpipe_observe::finding::{Finding, FindingId};
use netpipe_observe::health::{HealthCheckScope, HealthReport};
use netpipe_spec::HexBytes32;

/// Where `netpipe` is installed on a host that does not have it yet.
pub const DEFAULT_PROGRAM_PATH: &str = "/usr/local/bin/netpipe";

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct DeployHostFacts {
    /// The name that the host has, or would have, in a fabric.
    pub name: String,
    /// An id for the running system: its boot id and the host namespace's cookie. /etc/machine-id
    /// is not enough, because cloned machines may share it.
    pub machine: String,
    /// The id of the host's fabric, and the host's number in it; `None` if it is in no fabric.
    pub fabric: Option<(HexBytes32, u16)>,
    pub has_systemd: bool,
    pub has_engine: bool,
    /// Whether a first installation may use the Debian package.
    pub accepts_package: bool,
    /// Whether a Debian package was uploaded along with the binaries.
    pub has_package: bool,
    pub installed: Option<InstalledProgram>,
    /// Whether the directory in which `netpipe` is, or would be, installed is not writable.
    pub is_read_only: bool,
    /// The host's existing fabric problems. The new release collects them, so that a problem found
    /// by a new check is not blamed on the upgrade.
    pub problems: Vec<FindingId>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct InstalledProgram {
    pub path: PathBuf,
    /// The installed version; empty if the executable fails to run.
    pub version: String,
    pub is_packaged: bool,
    /// Whether the installed `netpipe` and `netpipe-member` are identical to the uploaded binaries.
    pub is_same: bool,
    /// Whether the agent runs the installed executable. If a controller is running, it must run
    /// that executable too.
    pub is_running: bool,
}

/// Returns an ID by which two connections can tell that they lead to the same running host: the
/// boot ID, and the kernel's ID for the host's network namespace.
pub fn running_system_id(ctx: &Context) -> Result<String> {
    Ok(format!("{} {}", ctx.boot_id()?, ctx.host_cookie))
}

fn is_in_path(name: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|directory| directory.join(name).is_file())
}

/// Returns whether the process is running a different file than the one now at `program`.
pub fn is_running_old_binary(pid: u32, program: &Path) -> bool {
    fs::read_link(format!("/proc/{pid}/exe")).is_ok_and(|running| running != program)
}

fn are_files_equal(left_path: &Path, right_path: &Path) -> std::io::Result<bool> {
    const CHUNK_BYTES: u64 = 1 << 20;

    let left = fs::File::open(left_path)?;
    let right = fs::File::open(right_path)?;
    loop {
        let left_chunk = file::read_stream_truncated(&left, CHUNK_BYTES)?;
        let right_chunk = file::read_stream_truncated(&right, CHUNK_BYTES)?;
        if left_chunk != right_chunk {
            return Ok(false);
        }
        if left_chunk.is_empty() {
            return Ok(true);
        }
    }
}

/// Finds the installed `netpipe`: the executable that the agent's unit starts, or else the
/// package's, or else the one at the default path.
fn find_installed_path() -> Option<PathBuf> {
    let unit = SetupPaths::for_this_host().effective_unit_file(units::AGENT_UNIT);
    let in_unit = read_program_path_from_hook_or_unit(&unit).ok().flatten();
    let default_paths = [deb_package::PROGRAM_PATH, DEFAULT_PROGRAM_PATH].map(PathBuf::from);
    let mut candidates = in_unit.into_iter().chain(default_paths);
    candidates.find_map(|path| path.canonicalize().ok())
}

fn query_version(program: &Path) -> Option<String> {
    let output = Command::new(program).arg("--version").stdin(Stdio::null()).output().ok()?;
    let stdout = String::from_utf8_lossy(&output.stdout);
    let version = stdout.trim().strip_prefix("netpipe ")?;
    Some(version.into())
}

/// Returns whether two `netpipe` executables are identical, and their `netpipe-member`s too.
fn are_programs_identical(installed: &Path, staged: &Path) -> bool {
    let is_equal = |left: &Path, right: &Path| are_files_equal(left, right).unwrap_or(false);
    is_equal(installed, staged)
        && is_equal(&find_raft_member_binary(installed), &find_raft_member_binary(staged))
}

fn do_agent_and_controller_run_current_binary(program: &Path, state_dir: &Path) -> bool {
    let is_current = |pid| !is_running_old_binary(pid, program);
    agent::running_pid(state_dir).is_some_and(is_current)
        && netpipe_fabric::controller_process::running_pid(state_dir).is_none_or(is_current)
}

/// Returns the problems that this host finds in its own health check; none outside a fabric.
fn collect_fabric_problems(ctx: &Context) -> Vec<FindingId> {
    if ctx.membership.is_none() {
        return Vec::new();
    }
    let report =
        HealthReport::collect(ctx, &SetupPaths::for_this_host(), HealthCheckScope::OwnView);
    let problems = report.findings.into_iter().filter(Finding::is_problem);
    problems.map(|finding| finding.id()).collect()
}

impl InstalledProgram {
    fn find(ctx: &Context, staged: &Path) -> Option<Self> {
        let path = find_installed_path()?;
        Some(Self {
            version: query_version(&path).unwrap_or_default(),
            is_packaged: deb_package::is_owned_by_dpkg(&path),
            is_same: are_programs_identical(&path, staged),
            is_running: do_agent_and_controller_run_current_binary(&path, &ctx.state_dir),
            path,
        })
    }
}

impl DeployHostFacts {
    pub fn read(ctx: &Context) -> Result<Self> {
        let staged = runc_wrapper::current_exe_path()?;
        let package = fs::metadata(deb_package::staged_package_path(&staged));
        let installed = InstalledProgram::find(ctx, &staged);
        let path = match &installed {
            Some(program) => program.path.as_path(),
            None => Path::new(DEFAULT_PROGRAM_PATH),
        };
        // The program's directory may not exist yet, so use its nearest existing ancestor.
        let directory = path.ancestors().skip(1).find(|ancestor| ancestor.exists());

        Ok(Self {
            problems: collect_fabric_problems(ctx),
            is_read_only: directory
                .is_some_and(|directory| access(directory, AccessFlags::W_OK).is_err()),
            name: ctx.host.clone(),
            machine: running_system_id(ctx)?,
            fabric: (ctx.membership.as_ref())
                .map(|membership| (membership.fabric.id, membership.number)),
            has_systemd: systemd::is_init_system(),
            // Also search PATH, because Podman works without its socket.
            has_engine: ctx.connect_engine().is_ok()
                || ["dockerd", "podman"].into_iter().any(is_in_path),
            accepts_package: deb_package::is_installable(),
            has_package: package.is_ok_and(|metadata| metadata.len() > 0),
            installed,
        })
    }
}
