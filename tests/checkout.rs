//! The repository, and the programs that are built from it. Each suite includes this file.
//!
//! The suites of the package `netpipe-tests` do not depend on the package `netpipe`, so cargo does not build
//! the programs for them. The first use of a program in a process builds it, unless NETPIPE_TEST_BUILT
//! says that the caller has just done so.

#![allow(dead_code, reason = "no suite uses all of it")]

use std::env;
use std::path::Path;
use std::process::Command;
use std::sync::LazyLock;

/// The top directory of the repository.
pub const ROOT: &str = {
    let package = env!("CARGO_MANIFEST_DIR");
    match env!("CARGO_PKG_NAME").as_bytes() {
        b"netpipe" => package,
        _ => package.split_at(package.len() - "/tests".len()).0,
    }
};

pub fn root() -> &'static Path {
    Path::new(ROOT)
}

/// The path of `netpipe`. `netpipe-member` is in the same directory.
pub fn program() -> &'static str {
    static PROGRAM: LazyLock<String> = LazyLock::new(|| {
        // This test is TARGET/PROFILE/deps/NAME-HASH.
        let test = env::current_exe().unwrap();
        let directory = test.ancestors().nth(2).unwrap();
        if env::var_os("NETPIPE_TEST_BUILT").is_none() {
            build(directory);
        }
        format!("{}/netpipe", directory.display())
    });
    &PROGRAM
}

/// Brings the programs in a profile's directory up to date.
fn build(directory: &Path) {
    let profile = directory.file_name().unwrap().to_str().unwrap();
    let mut cargo = Command::new(env!("CARGO"));
    cargo
        .current_dir(ROOT)
        .args(["build", "--workspace", "--bins"]);
    // With a test among the targets, dependencies have the same features as in `cargo test`.
    cargo.args(["--test", env!("CARGO_CRATE_NAME")]);
    if env!("CARGO_CRATE_NAME") == "boot" {
        cargo.args(["--example", "static"]);
    }
    cargo.args([
        "--profile",
        if profile == "debug" { "dev" } else { profile },
    ]);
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
