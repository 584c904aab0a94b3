//! Installs the Debian package, and brings the earlier one back.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::release::uname_to_release_arch;
use netpipe_base::{Error, Result, ResultExt as _};

/// The path of the packaged program.
pub const PROGRAM_PATH: &str = "/usr/bin/netpipe";

const PACKAGE_NAME: &str = "netpipe";

/// The package that was sent with a staged program.
pub fn staged_package_path(staged: &Path) -> PathBuf {
    staged.with_file_name("netpipe.deb")
}

/// Runs a program of dpkg, and returns its output.
fn run_dpkg_command(command: &mut Command) -> Result<String> {
    let name = command.get_program().display().to_string();
    let ended = command.stdin(Stdio::null()).output();
    let ended = ended.or_fail_with(|| format!("cannot run {name}"))?;
    if !ended.status.success() {
        let errors = String::from_utf8_lossy(&ended.stderr);
        let words = Vec::from_iter(errors.split_whitespace().take(60));
        return Err(Error::failed(format!(
            "{name} has failed: {}",
            words.join(" ")
        )));
    }
    Ok(String::from_utf8_lossy(&ended.stdout).into_owned())
}

fn run_dpkg_query(words: &[&str]) -> Result<String> {
    run_dpkg_command(Command::new("dpkg-query").args(words).arg(PACKAGE_NAME))
}

pub fn is_owned_by_dpkg(path: &Path) -> bool {
    run_dpkg_command(Command::new("dpkg-query").arg("--search").arg(path)).is_ok()
}

/// Whether a first installation may use the package. 32-bit Raspberry Pi OS runs the programs for arm64, but its dpkg
/// refuses them. The package would also remove that of pipework, which no undo could bring back.
pub fn is_installable() -> bool {
    let own = run_dpkg_command(Command::new("dpkg").arg("--print-architecture"));
    let pipework = run_dpkg_command(Command::new("dpkg-query").args(["--status", "pipework"]));
    own.is_ok_and(|own| own.trim() == uname_to_release_arch(std::env::consts::ARCH))
        && pipework.is_err()
}

/// Builds a package from the installed files, because dpkg keeps no copy of the package itself.
fn repack_installed_package(directory: &Path) -> Result<PathBuf> {
    let root = directory.join("earlier");
    let package = directory.join("earlier.deb");
    let files = run_dpkg_query(&["--listfiles"])?;
    let status = run_dpkg_query(&["--status"])?;
    let scripts = run_dpkg_query(&["--control-path"])?;
    let copy = || {
        let control = root.join("DEBIAN");
        fs::create_dir_all(&control)?;
        for line in files.lines().filter(|line| line.starts_with('/')) {
            let from = Path::new(line);
            let to = root.join(line.trim_start_matches('/'));
            // Some hosts exclude documentation from their packages, so a listed file may be missing.
            if from.is_dir() {
                fs::create_dir_all(to)?;
            } else if let Ok(target) = fs::read_link(from) {
                std::os::unix::fs::symlink(target, to)?;
            } else if from.exists() {
                fs::copy(from, to)?;
            }
        }
        for script in scripts.lines().map(Path::new) {
            fs::copy(script, control.join(script.extension().unwrap_or_default()))?;
        }
        let is_state =
            |line: &str| line.starts_with("Status:") || line.starts_with("Config-Version:");
        let fields = Vec::from_iter(status.lines().filter(|line| !is_state(line)));
        fs::write(control.join("control"), fields.join("\n") + "\n")
    };
    copy().or_fail_with(|| "cannot save the installed package".into())?;
    let mut build = Command::new("dpkg-deb");
    run_dpkg_command(build.args(["-Znone", "--build"]).arg(&root).arg(&package))?;
    Ok(package)
}

/// The package's state before an installation.
pub struct PackageBackup {
    /// The output of `dpkg-query --status`; none if dpkg does not know the package.
    status: Option<String>,
    package: Option<PathBuf>,
    is_replaced: bool,
}

impl PackageBackup {
    pub fn save(staged: &Path) -> Result<Self> {
        let directory = staged
            .parent()
            .filter(|_| is_owned_by_dpkg(PROGRAM_PATH.as_ref()));
        Ok(Self {
            status: run_dpkg_query(&["--status"]).ok(),
            package: directory.map(repack_installed_package).transpose()?,
            is_replaced: false,
        })
    }

    pub fn install_new_package(&mut self, staged: &Path) -> Result<()> {
        let done = run_dpkg_command(
            Command::new("dpkg")
                .arg("--install")
                .arg(staged_package_path(staged)),
        );
        // dpkg changes nothing if it is locked, for example.
        self.is_replaced = done.is_ok() || run_dpkg_query(&["--status"]).ok() != self.status;
        done.map(drop)
    }

    /// A purge deletes netpipe's records and settings, so it is only for a host that had none.
    pub fn restore(&self, may_purge: bool) -> Result<()> {
        let mut dpkg = Command::new("dpkg");
        match &self.package {
            _ if !self.is_replaced => return Ok(()),
            Some(package) => dpkg.arg("--install").arg(package),
            None if may_purge => dpkg.args(["--purge", PACKAGE_NAME]),
            None => dpkg.args(["--remove", PACKAGE_NAME]),
        };
        run_dpkg_command(&mut dpkg).map(drop)
    }
}
