//! The facts that the installer reports about its host. Reading them changes nothing.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use nix::unistd::{AccessFlags, access};
use serde::{Deserialize, Serialize};

use super::package;
use super::release::member_of;
use netpipe_base::{Result, file};
use netpipe_context::{Context, agent};
use netpipe_host::setup::{Places, program_in, runtime, systemd, units};
use netpipe_observe::finding::{Finding, FindingId};
use netpipe_observe::health::{Extent, Health};
use netpipe_spec::Hex32;

/// The path of the program on a host that has none yet.
pub const USUAL: &str = "/usr/local/bin/netpipe";

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Facts {
    /// The host's name in a fabric.
    pub name: String,
    /// Identifies the running system. Cloned machines may have the same machine-id.
    pub machine: String,
    /// The id of its fabric, and its number there.
    pub fabric: Option<(Hex32, u16)>,
    pub has_systemd: bool,
    pub has_engine: bool,
    pub accepts_package: bool,
    /// Whether a Debian package was sent with the programs.
    pub has_package: bool,
    pub installed: Option<Installed>,
    /// Whether the directory of the program, or the one in which it would be installed, is read-only.
    pub is_read_only: bool,
    /// Its problems in a fabric. The new release finds them, so that a new check does not blame the upgrade.
    pub problems: Vec<FindingId>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Installed {
    pub path: PathBuf,
    /// Empty if the program does not run.
    pub version: String,
    pub is_packaged: bool,
    /// Whether both programs equal the ones that were sent.
    pub is_same: bool,
    /// Whether the agent and the controller run this file, and not one that it has replaced.
    pub is_running: bool,
}

pub fn machine(ctx: &Context) -> Result<String> {
    Ok(format!("{} {}", ctx.boot_id()?, ctx.host_cookie))
}

fn is_in_path(name: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|directory| directory.join(name).is_file())
}

/// Whether a process runs another file than the one that is at `program` now.
pub fn is_outdated(pid: u32, program: &Path) -> bool {
    fs::read_link(format!("/proc/{pid}/exe")).is_ok_and(|running| running != program)
}

fn are_equal(one: &Path, other: &Path) -> std::io::Result<bool> {
    let (one, other) = (fs::File::open(one)?, fs::File::open(other)?);
    let part = |file| file::read_up_to(file, 1 << 20);
    loop {
        match (part(&one)?, part(&other)?) {
            (one, other) if one != other => return Ok(false),
            (one, _) if one.is_empty() => return Ok(true),
            _ => {}
        }
    }
}

impl Installed {
    /// The program that the agent's unit starts, or else the package's, or else the one in the usual place.
    fn find(ctx: &Context, staged: &Path) -> Option<Self> {
        let unit = Places::of_host().unit_in_use(units::AGENT);
        let in_unit = program_in(&unit).ok().flatten();
        let usual = [package::PROGRAM, USUAL].map(PathBuf::from);
        let mut places = in_unit.into_iter().chain(usual);
        let path = places.find_map(|path| path.canonicalize().ok())?;
        let mut command = Command::new(&path);
        let printed = command.arg("--version").stdin(Stdio::null()).output();
        let printed = printed.map(|it| it.stdout).unwrap_or_default();
        let printed = String::from_utf8_lossy(&printed);
        let version = printed.trim().strip_prefix("netpipe ");
        let is_equal = |one: &Path, other: &Path| are_equal(one, other).unwrap_or(false);
        let is_current = |pid| !is_outdated(pid, &path);
        Some(Self {
            version: version.unwrap_or_default().into(),
            is_packaged: package::owns(&path),
            is_same: is_equal(&path, staged) && is_equal(&member_of(&path), &member_of(staged)),
            is_running: agent::process(&ctx.state_dir).is_some_and(is_current)
                && netpipe_fabric::process::running(&ctx.state_dir).is_none_or(is_current),
            path,
        })
    }
}

impl Facts {
    pub fn read(ctx: &Context) -> Result<Self> {
        let staged = runtime::program()?;
        let package = fs::metadata(package::beside(&staged));
        let installed = Installed::find(ctx, &staged);
        let path = installed
            .as_ref()
            .map_or(USUAL.as_ref(), |it| it.path.as_path());
        let directory = path.ancestors().skip(1).find(|it| it.exists());
        let judge = |_| Health::judge(ctx, &Places::of_host(), Extent::OwnView).findings;
        let problems = ctx.membership.iter().flat_map(judge);
        Ok(Self {
            problems: Vec::from_iter(problems.filter(Finding::is_problem).map(|it| it.id())),
            is_read_only: directory.is_some_and(|it| access(it, AccessFlags::W_OK).is_err()),
            name: ctx.host.clone(),
            machine: machine(ctx)?,
            fabric: (ctx.membership.as_ref()).map(|own| (own.fabric.id, own.number)),
            has_systemd: systemd::runs(),
            // Podman works without its socket.
            has_engine: ctx.engine().is_ok() || ["dockerd", "podman"].into_iter().any(is_in_path),
            accepts_package: package::is_installable(),
            has_package: package.is_ok_and(|about| about.len() > 0),
            installed,
        })
    }
}
