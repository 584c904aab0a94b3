//! The repository, and the programs that are built from it.
//!
//! The suites of the package `netpipe-tests` do not depend on the package `netpipe`, so cargo does not build
//! the programs for them. The first use of a program in a process builds it, unless NETPIPE_TEST_BUILT
//! says that the caller has just done so.

use std::env;
use std::fs::OpenOptions;
use std::io::Write;
use std::path::Path;
use std::process::Command;
use std::sync::LazyLock;

pub const REPO_ROOT: &str = {
    let package = env!("CARGO_MANIFEST_DIR");
    package.split_at(package.len() - "/tests/support".len()).0
};

pub fn repo_root() -> &'static Path {
    Path::new(REPO_ROOT)
}

/// The path of `netpipe`. `netpipe-member` is in the same directory.
pub fn netpipe_binary() -> &'static str {
    static NETPIPE_BINARY: LazyLock<String> = LazyLock::new(|| {
        // This test is TARGET/PROFILE/build/PACKAGE/HASH/out/NAME-HASH.
        let test = env::current_exe().unwrap();
        let directory = test.ancestors().nth(5).unwrap();
        if env::var_os("NETPIPE_TEST_BUILT").is_none() {
            let name = test.file_name().unwrap().to_str().unwrap();
            build_binaries(directory, name.split('-').next().unwrap());
        }
        format!("{}/netpipe", directory.display())
    });
    &NETPIPE_BINARY
}

/// Returns the path of a download or an engine's file that `scripts/test` has put into `variable`.
/// If it is unset, the test ends here, and the runner reports it as not run.
#[track_caller]
pub fn require_env_var(variable: &str) -> String {
    if let Ok(path) = env::var(variable) {
        return path;
    }
    record_skip_reason("variable", variable);
    panic!("{variable} is not set: run this test with scripts/test");
}

/// The command prefix that runs a program in a private mount namespace, also without root. Root
/// gets no user namespace, in which it could not read a checkout in another user's home.
pub fn unshare_mounts_prefix() -> &'static [&'static str] {
    if nix::unistd::geteuid().is_root() {
        &["unshare", "--mount"]
    } else {
        &["unshare", "--mount", "--map-root-user"]
    }
}

/// Adds a line to the file that NETPIPE_TEST_SKIPS names, which tells the runner what a test lacks.
pub fn record_skip_reason(subject: &str, lacking: &str) {
    let Some(path) = env::var_os("NETPIPE_TEST_SKIPS") else {
        return;
    };
    let file = OpenOptions::new().append(true).create(true).open(path);
    // One write, so that tests that run at once do not mix their lines.
    let line = format!("{subject} {lacking}\n");
    file.unwrap().write_all(line.as_bytes()).unwrap();
}

/// Brings the programs in a profile's directory up to date.
fn build_binaries(directory: &Path, suite: &str) {
    let profile = directory.file_name().unwrap().to_str().unwrap();
    let mut cargo = Command::new(env!("CARGO"));
    cargo.current_dir(REPO_ROOT).args(["build", "--workspace", "--bins"]);
    // With a test among the targets, dependencies have the same features as in `cargo test`.
    cargo.args(["--test", suite]);
    if suite == "boot" {
        cargo.args(["--example", "static"]);
    }
    cargo.args(["--profile", if profile == "debug" { "dev" } else { profile }]);
    cargo.arg("--target-dir").arg(directory.parent().unwrap());
    // Cargo sets these for a test. Build scripts that watch them would run again.
    for (name, _) in env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            cargo.env_remove(&name);
        }
    }
    let output = cargo.output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{cargo:?}\n{errors}");
}
