//! Release files of the current debug programs, and the release from which the upgrades start.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

use crate::checkout;
use crate::machine::Machine;

pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// `netpipe` and `netpipe-member` in the directory `bin` of a temporary directory.
pub struct Release(TempDir);

impl Release {
    /// The current programs. They are stripped, because the tests copy and compress them.
    pub fn current() -> Self {
        Self::from_program(checkout::netpipe_binary())
    }

    pub fn from_program(program: impl AsRef<Path>) -> Self {
        let release = Self::empty();
        release.sh(&format!(
            "strip -o bin/netpipe '{}'; strip -o bin/netpipe-member '{}-member'",
            program.as_ref().display(),
            checkout::netpipe_binary()
        ));
        release
    }

    /// The release whose `netpipe` NETPIPE_TEST_OLD_PROGRAM names, with the package that
    /// `scripts/package-of` has put beside it. Without the variable, the current programs with one
    /// byte appended, so that their files differ.
    pub fn previous() -> Self {
        let Ok(program) = env::var("NETPIPE_TEST_OLD_PROGRAM") else {
            let release = Self::current();
            release.sh("echo >>bin/netpipe; echo >>bin/netpipe-member");
            return release;
        };
        let release = Self::empty();
        release.sh(&format!(
            "old=$(realpath '{program}'); ln -s \"$old\" \"$old-member\" bin; ln -s \"$old.deb\" netpipe.deb"
        ));
        release
    }

    fn empty() -> Self {
        let release = Self(tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap());
        release.sh("mkdir bin");
        release
    }

    /// Runs lines of `sh -e` in the directory.
    #[track_caller]
    pub fn sh(&self, lines: &str) {
        let mut shell = Command::new("sh");
        let output = shell.args(["-ec", lines]).current_dir(&self.0).output();
        let output = output.unwrap();
        assert!(output.status.success(), "{lines}\n{output:?}");
    }

    pub fn program_path(&self) -> String {
        format!("{}/bin/netpipe", self.0.path().display())
    }

    /// Copies the programs into a machine's /usr/local/bin.
    pub fn install(&self, machine: &Machine) {
        for suffix in ["", "-member"] {
            let to = format!("/usr/local/bin/netpipe{suffix}");
            machine.copy_in(self.program_path() + suffix, &to);
        }
    }

    /// An archive with the programs where those of `scripts/release` have them.
    pub fn build_archive(&self) -> PathBuf {
        self.sh("tar -c -I 'gzip -1' -f netpipe.tar.gz bin/netpipe bin/netpipe-member");
        self.0.path().join("netpipe.tar.gz")
    }

    pub fn build_deb_package(&self) -> PathBuf {
        let package = self.0.path().join("netpipe.deb");
        if !package.is_symlink() {
            checkout::require_env_var("NETPIPE_TEST_GIT"); // A package is made from a git checkout.
            self.sh(&format!(
                "NETPIPE_PACKAGE_BIN=bin/netpipe DPKG_DEB_COMPRESSOR_TYPE=none '{}/scripts/package' .
                mv netpipe_*.deb netpipe.deb",
                checkout::REPO_ROOT
            ));
        }
        package
    }
}

/// Installs an archive or a package of `scripts/release`, or the programs that `cargo install` has
/// put into a directory.
pub fn install_by_the_manual(machine: &Machine, path: &Path) {
    let name = path.file_name().unwrap().display();
    let command = if path.is_dir() {
        for program in ["netpipe", "netpipe-member"] {
            machine.copy_in(path.join(program), &format!("/usr/local/bin/{program}"));
        }
        "netpipe setup"
    } else {
        machine.copy_in(path, &format!("/download/{name}"));
        if path.extension().is_some_and(|extension| extension == "deb") {
            "cd /download; apt install ./netpipe_*_amd64.deb"
        } else {
            machine.copy_in(path.with_file_name("install.sh"), "/download/install.sh");
            "cd /download; sh install.sh netpipe-*-linux-amd64.tar.gz"
        }
    };
    machine.run_slow(command).status(0);
}
