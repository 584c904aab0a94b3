//! Dependencies between crates that the compiler would accept, but that slow the build or break a crate's promise.

use std::collections::BTreeSet;

use super::{Files, files, product, sample};

/// A crate, and all crates that an edit of it compiles again.
fn find_dependents<'a>(manifests: &'a Files, name: &'a str) -> BTreeSet<&'a str> {
    let wanted = format!("netpipe-{name}");
    let names_it = |line: &str| line.split([' ', '.']).next() == Some(&wanted);
    let mut all = BTreeSet::from([name]);
    for (path, text) in manifests {
        let mut lines = text.lines().take_while(|it| *it != "[dev-dependencies]");
        if lines.any(names_it) {
            all.extend(find_dependents(manifests, path.split('/').next().unwrap()));
        }
    }
    all
}

#[test]
fn the_networking_code_is_not_built_on_the_raft_server() {
    let manifests = files("crates", "Cargo.toml");
    assert_eq!(find_dependents(&manifests, "kv-server"), ["kv-cli", "kv-server"].into());
    assert!(!find_dependents(&manifests, "observe").contains("fabric"));
}

#[test]
fn checker_detects_an_indirect_dependent() {
    let manifests = sample(&[
        ("b/Cargo.toml", "netpipe-a = { optional = true }"),
        ("c/Cargo.toml", "netpipe-b.workspace = true"),
        ("d/Cargo.toml", "netpipe-ab = {}\n[dev-dependencies]\nnetpipe-a = {}"),
    ]);
    assert_eq!(find_dependents(&manifests, "a"), ["a", "b", "c"].into());
}

/// `exec` also has the parser of resolv.conf.
#[test]
fn observe_crate_calls_no_code_that_changes_the_system() {
    let mut code = product();
    code.retain(|name, _| name.starts_with("crates/observe/"));
    assert!(!code.is_empty());
    for (name, text) in code {
        let text = text.replace("netpipe_exec::dns::resolv_conf", "");
        for change in ["netpipe_exec", "HostQueryKind::Close", "converge("] {
            assert!(!text.contains(change), "{name} uses {change}");
        }
    }
}
