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
    let libraries = [("c", vec![&c, &eh, &gcc]), ("m", vec![&m]), ("gcc_s", vec![&eh, &gcc, &c])];
    scripts(&directory, &libraries).ok()?;
    println!("cargo::rustc-link-arg-{targets}=-L{}", directory.display());
    println!("cargo::rustc-link-arg-{targets}=-static-pie");
    // This table of relocations is a tenth as long. Before 2.36, glibc ignores it and the program crashes.
    if glibc_minor_version().is_some_and(|minor| minor >= 36) {
        println!("cargo::rustc-link-arg-{targets}=-Wl,-z,pack-relative-relocs");
    }
    Some(())
}

fn glibc_minor_version() -> Option<u32> {
    let macros = ask_compiler(&["-E", "-dM", "-include", "features.h", "-xc", "/dev/null"])?;
    let mut lines = macros.lines();
    let minor = lines.find_map(|line| line.strip_prefix("#define __GLIBC_MINOR__ "))?;
    minor.parse().ok()
}

fn scripts(directory: &Path, libraries: &[(&str, Vec<&String>)]) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    libraries.iter().try_for_each(|(name, archives)| {
        let text: String = archives.iter().map(|path| format!(" {path}")).collect();
        fs::write(directory.join(format!("lib{name}.so")), format!("GROUP({text} )\n"))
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

fn ask_compiler(arguments: &[&str]) -> Option<String> {
    let output = Command::new(compiler()?).args(arguments).output().ok()?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}

/// Where the C compiler finds a library.
fn archive(name: &str) -> Option<String> {
    let path = ask_compiler(&[&format!("-print-file-name={name}")])?;
    // What is not found is repeated as it was asked.
    Path::new(&path).is_absolute().then_some(path)
}
