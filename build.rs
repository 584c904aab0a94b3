//! Links the released programs statically where the C library allows it: a third of the time that a
//! short command takes is the dynamic loader's. Their load address is random all the same
//! (static-pie).
//!
//! `-C target-feature=+crt-static` would do the same, but without `--target` it also reaches the
//! procedural macros, which cannot be linked so. Here the programs alone are: the names of the
//! shared libraries lead to linker scripts that name the static ones. NETPIPE_DYNAMIC=1 leaves them
//! dynamic, for a linker that takes no such scripts.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs, io};

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rerun-if-env-changed=NETPIPE_DYNAMIC");
    if !wanted() {
        return;
    }
    let is_debug = env::var("PROFILE").is_ok_and(|profile| profile == "debug");
    if is_debug {
        // The tests run it thousands of times, and relocating itself is a third of a short run.
        println!("cargo::rustc-link-arg-bins=-no-pie");
    }
    // The example `static` is the program that the tests of the package take.
    if prepare(if is_debug { "examples" } else { "bins" }).is_none() {
        println!(
            "cargo::warning=no static C library (libc6-dev): the program is linked dynamically"
        );
    }
}

fn wanted() -> bool {
    let is = |name: &str, value: &str| env::var(name).is_ok_and(|found| found == value);
    is("CARGO_CFG_TARGET_OS", "linux")
        && is("CARGO_CFG_TARGET_ENV", "gnu")
        && compiler().is_some()
        && env::var_os("NETPIPE_DYNAMIC").is_none()
}

/// Makes the linker scripts, and has this kind of targets linked with them; none if a library is missing.
fn prepare(targets: &str) -> Option<()> {
    let directory = PathBuf::from(env::var_os("OUT_DIR")?).join("static");
    let [c, m, eh, gcc] = ["libc.a", "libm.a", "libgcc_eh.a", "libgcc.a"].map(archive);
    let (c, m, eh, gcc) = (c?, m?, eh?, gcc?);
    let libraries = [
        ("c", vec![&c, &eh, &gcc]),
        ("m", vec![&m]),
        ("gcc_s", vec![&eh, &gcc, &c]),
    ];
    scripts(&directory, &libraries).ok()?;
    println!("cargo::rustc-link-arg-{targets}=-L{}", directory.display());
    println!("cargo::rustc-link-arg-{targets}=-static-pie");
    // A table of the places to relocate that is a tenth as long.
    println!("cargo::rustc-link-arg-{targets}=-Wl,-z,pack-relative-relocs");
    Some(())
}

fn scripts(directory: &Path, libraries: &[(&str, Vec<&String>)]) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    libraries.iter().try_for_each(|(name, archives)| {
        let text: String = archives.iter().map(|path| format!(" {path}")).collect();
        fs::write(
            directory.join(format!("lib{name}.so")),
            format!("GROUP({text} )\n"),
        )
    })
}

/// The C compiler that links the programs. For another architecture, only cargo's settings can name it.
fn compiler() -> Option<String> {
    if env::var("HOST") == env::var("TARGET") {
        Some("cc".to_owned())
    } else {
        env::var("RUSTC_LINKER").ok()
    }
}

/// Where the C compiler finds a library.
fn archive(name: &str) -> Option<String> {
    let output = Command::new(compiler()?)
        .arg(format!("-print-file-name={name}"))
        .output()
        .ok()?;
    let path = String::from_utf8(output.stdout).ok()?.trim().to_owned();
    // What is not found is repeated as it was asked.
    Path::new(&path).is_absolute().then_some(path)
}
