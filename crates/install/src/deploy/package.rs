//! Installs the Debian package, and brings the earlier one back.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::release::architecture;
use netpipe_base::{Context as _, Error, Result};

/// The path of the packaged program.
pub const PROGRAM: &str = "/usr/bin/netpipe";

const NAME: &str = "netpipe";

/// The package that was sent with a staged program.
pub fn beside(staged: &Path) -> PathBuf {
    staged.with_file_name("netpipe.deb")
}

/// Runs a program of dpkg, and returns its output.
fn run(command: &mut Command) -> Result<String> {
    let name = command.get_program().display().to_string();
    let ended = command.stdin(Stdio::null()).output();
    let ended = ended.or_failed(|| format!("cannot run {name}"))?;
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

fn query(words: &[&str]) -> Result<String> {
    run(Command::new("dpkg-query").args(words).arg(NAME))
}

pub fn owns(path: &Path) -> bool {
    run(Command::new("dpkg-query").arg("--search").arg(path)).is_ok()
}

/// Whether a first installation may use the package. 32-bit Raspberry Pi OS runs the programs for arm64, but its dpkg
/// refuses them. The package would also remove that of pipework, which no undo could bring back.
pub fn is_installable() -> bool {
    let own = run(Command::new("dpkg").arg("--print-architecture"));
    let pipework = run(Command::new("dpkg-query").args(["--status", "pipework"]));
    own.is_ok_and(|own| own.trim() == architecture(std::env::consts::ARCH)) && pipework.is_err()
}

/// Builds a package from the installed files, because dpkg keeps no copy of the package itself.
fn repack(directory: &Path) -> Result<PathBuf> {
    let (root, package) = (directory.join("earlier"), directory.join("earlier.deb"));
    let (files, status) = (query(&["--listfiles"])?, query(&["--status"])?);
    let scripts = query(&["--control-path"])?;
    let copy = || {
        let control = root.join("DEBIAN");
        fs::create_dir_all(&control)?;
        for line in files.lines().filter(|line| line.starts_with('/')) {
            let (from, to) = (Path::new(line), root.join(line.trim_start_matches('/')));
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
    copy().or_failed(|| "cannot save the installed package".into())?;
    let mut build = Command::new("dpkg-deb");
    run(build.args(["-Znone", "--build"]).arg(&root).arg(&package))?;
    Ok(package)
}

/// The package's state before an installation.
pub struct Earlier {
    /// The output of `dpkg-query --status`; none if dpkg does not know the package.
    status: Option<String>,
    package: Option<PathBuf>,
    is_replaced: bool,
}

impl Earlier {
    pub fn save(staged: &Path) -> Result<Self> {
        let directory = staged.parent().filter(|_| owns(PROGRAM.as_ref()));
        Ok(Self {
            status: query(&["--status"]).ok(),
            package: directory.map(repack).transpose()?,
            is_replaced: false,
        })
    }

    pub fn replace(&mut self, staged: &Path) -> Result<()> {
        let done = run(Command::new("dpkg").arg("--install").arg(beside(staged)));
        // dpkg changes nothing if it is locked, for example.
        self.is_replaced = done.is_ok() || query(&["--status"]).ok() != self.status;
        done.map(drop)
    }

    /// A purge deletes netpipe's records and settings, so it is only for a host that had none.
    pub fn restore(&self, may_purge: bool) -> Result<()> {
        let mut dpkg = Command::new("dpkg");
        match &self.package {
            _ if !self.is_replaced => return Ok(()),
            Some(package) => dpkg.arg("--install").arg(package),
            None if may_purge => dpkg.args(["--purge", NAME]),
            None => dpkg.args(["--remove", NAME]),
        };
        run(&mut dpkg).map(drop)
    }
}
