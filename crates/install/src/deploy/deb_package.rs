//! Installs netpipe's Debian package on a host, in a way that can be undone.
//!
//! `dpkg` does not keep the file from which a package was installed. So the previous package is
//! first rebuilt from the installed files, and a rollback installs that one.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::release::uname_to_release_arch;
use netpipe_base::{Error, Result, ResultExt as _};

/// The path at which the Debian package installs `netpipe`.
pub const PROGRAM_PATH: &str = "/usr/bin/netpipe";

const PACKAGE_NAME: &str = "netpipe";

const MAX_QUOTED_WORDS: usize = 60;

/// The state of netpipe's Debian package before an installation, for rolling it back.
pub struct PackageBackup {
    /// The output of `dpkg-query --status`; `None` if dpkg does not know the package.
    status: Option<String>,
    /// The previous package, rebuilt from its installed files; `None` if none was installed.
    package: Option<PathBuf>,
    /// Whether the installation changed the package's state, so that there is something to restore.
    is_replaced: bool,
}

impl PackageBackup {
    /// Notes the package's state, and rebuilds an installed package in the directory of `staged`,
    /// the uploaded executable.
    pub fn save(staged: &Path) -> Result<Self> {
        let is_installed = is_owned_by_dpkg(PROGRAM_PATH.as_ref());
        let status = run_dpkg_query(&["--status"]).ok();
        let package = match staged.parent() {
            Some(directory) if is_installed => Some(repack_installed_package(directory)?),
            _ => None,
        };
        Ok(Self { status, package, is_replaced: false })
    }

    pub fn install_new_package(&mut self, staged: &Path) -> Result<()> {
        let result = run_dpkg_command(
            Command::new("dpkg").arg("--install").arg(staged_package_path(staged)),
        );

        // A failed dpkg run may have changed nothing, for example if its database was locked, so
        // compare the status.
        self.is_replaced = result.is_ok() || run_dpkg_query(&["--status"]).ok() != self.status;
        result.map(drop)
    }

    /// Restores the previous package, or removes the new one. A purge deletes netpipe's records and
    /// settings, so `may_purge` is only for a host that had none.
    pub fn restore(&self, may_purge: bool) -> Result<()> {
        if !self.is_replaced {
            return Ok(());
        }

        let mut dpkg = Command::new("dpkg");
        match &self.package {
            Some(package) => dpkg.arg("--install").arg(package),
            None if may_purge => dpkg.args(["--purge", PACKAGE_NAME]),
            None => dpkg.args(["--remove", PACKAGE_NAME]),
        };
        run_dpkg_command(&mut dpkg).map(drop)
    }
}

pub fn staged_package_path(staged: &Path) -> PathBuf {
    staged.with_file_name("netpipe.deb")
}

fn run_dpkg_command(command: &mut Command) -> Result<String> {
    let name = command.get_program().display().to_string();
    let output = command.stdin(Stdio::null()).output();
    let output = output.or_fail_with(|| format!("cannot run {name}"))?;

    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        let words = Vec::from_iter(stderr.split_whitespace().take(MAX_QUOTED_WORDS));
        return Err(Error::failed(format!("{name} has failed: {}", words.join(" "))));
    }

    Ok(String::from_utf8_lossy_owned(output.stdout))
}

fn run_dpkg_query(args: &[&str]) -> Result<String> {
    run_dpkg_command(Command::new("dpkg-query").args(args).arg(PACKAGE_NAME))
}

pub fn is_owned_by_dpkg(path: &Path) -> bool {
    run_dpkg_command(Command::new("dpkg-query").arg("--search").arg(path)).is_ok()
}

/// Returns whether a first installation may use the Debian package. The package is unusable if dpkg
/// has another architecture: 32-bit Raspberry Pi OS runs arm64 binaries, but rejects arm64
/// packages. It is also not used if `pipework` is installed, because installing would remove that
/// package, and a rollback could not restore it.
pub fn is_installable() -> bool {
    let architecture = run_dpkg_command(Command::new("dpkg").arg("--print-architecture"));
    let pipework = run_dpkg_command(Command::new("dpkg-query").args(["--status", "pipework"]));
    let has_own_architecture = architecture.is_ok_and(|architecture| {
        architecture.trim() == uname_to_release_arch(std::env::consts::ARCH)
    });
    has_own_architecture && pipework.is_err()
}

/// Returns the path of a package that is rebuilt from the installed files, in `directory`.
fn repack_installed_package(directory: &Path) -> Result<PathBuf> {
    let root = directory.join("earlier");
    let package = directory.join("earlier.deb");
    let files = run_dpkg_query(&["--listfiles"])?;
    let status = run_dpkg_query(&["--status"])?;
    let scripts = run_dpkg_query(&["--control-path"])?;

    write_package_tree(&root, &files, &status, &scripts)
        .or_fail_with(|| "cannot save the installed package".into())?;
    let mut build = Command::new("dpkg-deb");
    run_dpkg_command(build.args(["-Znone", "--build"]).arg(&root).arg(&package))?;
    Ok(package)
}

/// Fills `root` with the input of `dpkg-deb --build`. The other arguments are the outputs of
/// `dpkg-query` for the installed package.
fn write_package_tree(
    root: &Path,
    files: &str,
    status: &str,
    scripts: &str,
) -> std::io::Result<()> {
    let control = root.join("DEBIAN");
    fs::create_dir_all(&control)?;
    for line in files.lines().filter(|line| line.starts_with('/')) {
        let source = Path::new(line);
        let destination = root.join(line.trim_start_matches('/'));
        // A listed file may be missing, because some hosts exclude documentation when installing
        // packages.
        if source.is_dir() {
            fs::create_dir_all(destination)?;
        } else if let Ok(target) = fs::read_link(source) {
            std::os::unix::fs::symlink(target, destination)?;
        } else if source.exists() {
            fs::copy(source, destination)?;
        }
    }

    // dpkg stores a maintainer script as `netpipe.postinst`; a package calls it `postinst`.
    for script in scripts.lines().map(Path::new) {
        fs::copy(script, control.join(script.extension().unwrap_or_default()))?;
    }

    let is_state_field =
        |line: &str| line.starts_with("Status:") || line.starts_with("Config-Version:");
    let fields = Vec::from_iter(status.lines().filter(|line| !is_state_field(line)));
    fs::write(control.join("control"), fields.join("\n") + "\n")
}
