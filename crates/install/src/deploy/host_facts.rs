//! The facts that the installer reports about its host. Reading them changes nothing.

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

/// The path of the program on a host that has none yet.
pub const DEFAULT_PROGRAM_PATH: &str = "/usr/local/bin/netpipe";

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct DeployHostFacts {
    /// The host's name in a fabric.
    pub name: String,
    /// Identifies the running system. Cloned machines may have the same machine-id.
    pub machine: String,
    /// The id of its fabric, and its number there.
    pub fabric: Option<(HexBytes32, u16)>,
    pub has_systemd: bool,
    pub has_engine: bool,
    pub accepts_package: bool,
    /// Whether a Debian package was sent with the programs.
    pub has_package: bool,
    pub installed: Option<InstalledProgram>,
    /// Whether the directory of the program, or the one in which it would be installed, is read-only.
    pub is_read_only: bool,
    /// Its problems in a fabric. The new release finds them, so that a new check does not blame the upgrade.
    pub problems: Vec<FindingId>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct InstalledProgram {
    pub path: PathBuf,
    /// Empty if the program does not run.
    pub version: String,
    pub is_packaged: bool,
    /// Whether both programs equal the ones that were sent.
    pub is_same: bool,
    /// Whether the agent and the controller run this file, and not one that it has replaced.
    pub is_running: bool,
}

pub fn running_system_id(ctx: &Context) -> Result<String> {
    Ok(format!("{} {}", ctx.boot_id()?, ctx.host_cookie))
}

fn is_in_path(name: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|directory| directory.join(name).is_file())
}

/// Whether a process runs another file than the one that is at `program` now.
pub fn is_running_old_binary(pid: u32, program: &Path) -> bool {
    fs::read_link(format!("/proc/{pid}/exe")).is_ok_and(|running| running != program)
}

fn are_files_equal(one: &Path, other: &Path) -> std::io::Result<bool> {
    let one = fs::File::open(one)?;
    let other = fs::File::open(other)?;
    let part = |file| file::read_stream_truncated(file, 1 << 20);
    loop {
        match (part(&one)?, part(&other)?) {
            (one, other) if one != other => return Ok(false),
            (one, _) if one.is_empty() => return Ok(true),
            _ => {}
        }
    }
}

impl InstalledProgram {
    /// The program that the agent's unit starts, or else the package's, or else the one in the usual place.
    fn find(ctx: &Context, staged: &Path) -> Option<Self> {
        let unit = SetupPaths::for_this_host().effective_unit_file(units::AGENT_UNIT);
        let in_unit = read_program_path_from_hook_or_unit(&unit).ok().flatten();
        let usual = [deb_package::PROGRAM_PATH, DEFAULT_PROGRAM_PATH].map(PathBuf::from);
        let mut places = in_unit.into_iter().chain(usual);
        let path = places.find_map(|path| path.canonicalize().ok())?;
        let mut command = Command::new(&path);
        let printed = command.arg("--version").stdin(Stdio::null()).output();
        let printed = printed.map(|it| it.stdout).unwrap_or_default();
        let printed = String::from_utf8_lossy(&printed);
        let version = printed.trim().strip_prefix("netpipe ");
        let is_equal = |one: &Path, other: &Path| are_files_equal(one, other).unwrap_or(false);
        let is_current = |pid| !is_running_old_binary(pid, &path);
        Some(Self {
            version: version.unwrap_or_default().into(),
            is_packaged: deb_package::is_owned_by_dpkg(&path),
            is_same: is_equal(&path, staged)
                && is_equal(
                    &find_raft_member_binary(&path),
                    &find_raft_member_binary(staged),
                ),
            is_running: agent::running_pid(&ctx.state_dir).is_some_and(is_current)
                && netpipe_fabric::controller_process::running_pid(&ctx.state_dir)
                    .is_none_or(is_current),
            path,
        })
    }
}

impl DeployHostFacts {
    pub fn read(ctx: &Context) -> Result<Self> {
        let staged = runc_wrapper::current_exe_path()?;
        let package = fs::metadata(deb_package::staged_package_path(&staged));
        let installed = InstalledProgram::find(ctx, &staged);
        let path = installed
            .as_ref()
            .map_or(DEFAULT_PROGRAM_PATH.as_ref(), |it| it.path.as_path());
        let directory = path.ancestors().skip(1).find(|it| it.exists());
        let judge = |_| {
            HealthReport::collect(ctx, &SetupPaths::for_this_host(), HealthCheckScope::OwnView)
                .findings
        };
        let problems = ctx.membership.iter().flat_map(judge);
        Ok(Self {
            problems: Vec::from_iter(problems.filter(Finding::is_problem).map(|it| it.id())),
            is_read_only: directory.is_some_and(|it| access(it, AccessFlags::W_OK).is_err()),
            name: ctx.host.clone(),
            machine: running_system_id(ctx)?,
            fabric: (ctx.membership.as_ref()).map(|own| (own.fabric.id, own.number)),
            has_systemd: systemd::is_init_system(),
            // Podman works without its socket.
            has_engine: ctx.connect_engine().is_ok()
                || ["dockerd", "podman"].into_iter().any(is_in_path),
            accepts_package: deb_package::is_installable(),
            has_package: package.is_ok_and(|about| about.len() > 0),
            installed,
        })
    }
}
