//! Only `exec` changes the system. Clippy enforces the rule for the functions that `disallowed-methods` in
//! clippy.toml lists. These tests keep that list complete and current, and limit the exemptions from it.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use proc_macro2::{Delimiter, TokenStream, TokenTree};

use super::{Files, files, is_mark, product, sample};
use crate::checkout::{repo_root, require_env_var};

/// A function whose name starts with one of these words only reads, and needs no entry in either list.
const READING: [&str; 7] = ["as", "find", "get", "has", "is", "list", "read"];

/// The files that may switch the lint off.
const EXEMPT: [&str; 4] = [
    "crates/exec/src/lib.rs",
    "crates/observe/src/doctor/kernel_features.rs",
    "crates/store/src/proto.rs", // generated code
    "crates/sys/src/lib.rs",
];

/// The paths, below `sys`, that clippy.toml disallows.
fn disallowed() -> BTreeSet<String> {
    let config = fs::read_to_string(repo_root().join("clippy.toml")).unwrap();
    let paths =
        config.lines().filter_map(|line| line.trim().strip_circumfix("\"netpipe_sys::", "\","));
    paths.map(String::from).collect()
}

/// The paths in a list of lines `MODULE: FUNCTION…`.
fn allowed(list: &str) -> BTreeSet<String> {
    let lines = list.lines().filter(|line| !line.starts_with('#'));
    let rows = lines.filter_map(|line| line.split_once(": "));
    rows.flat_map(|(module, names)| names.split(' ').map(move |name| format!("{module}::{name}")))
        .collect()
}

/// The name of the type in the tokens between `impl` and its body.
fn implemented_type(header: &[TokenTree]) -> String {
    let mut depth = 0;
    for (at, token) in header.iter().enumerate() {
        let is_arrow = at > 0 && is_mark(&header[at - 1], '-');
        match token {
            TokenTree::Ident(name) if depth == 0 => return name.to_string(),
            _ if is_mark(token, '<') => depth += 1,
            _ if is_mark(token, '>') && !is_arrow => depth -= 1,
            _ => {}
        }
    }
    panic!("an impl without a type: {header:?}")
}

/// Collects the functions that code outside `sys` may call. A `const fn` cannot change anything.
fn collect(path: &str, code: TokenStream, in_trait: bool, found: &mut BTreeSet<String>) {
    let tokens = Vec::from_iter(code);
    let is_body = |token: &TokenTree| matches!(token, TokenTree::Group(group) if group.delimiter() == Delimiter::Brace);
    for item in tokens.split_inclusive(|token| is_body(token) || is_mark(token, ';')) {
        let words: Vec<_> = item.iter().map(ToString::to_string).collect();
        let has = |word: &str| words.iter().any(|other| other == word);
        let is_public = has("pub") && !has("(super)");
        let keyword = words
            .iter()
            .position(|word| ["fn", "impl", "mod", "trait", "type", "static"].contains(&&**word));
        let Some(at) = keyword else { continue };
        let name = &words[at + 1];
        match (words[at].as_str(), item.last()) {
            ("fn", _) if (is_public || in_trait) && !words[..at].contains(&"const".into()) => {
                found.insert(format!("{path}::{name}"));
            }
            ("impl", Some(TokenTree::Group(body))) => {
                let path = format!("{path}::{}", implemented_type(&item[at + 1..]));
                collect(&path, body.stream(), false, found);
            }
            (kind @ ("mod" | "trait"), Some(TokenTree::Group(body))) => {
                collect(
                    &format!("{path}::{name}"),
                    body.stream(),
                    kind == "trait" && is_public,
                    found,
                );
            }
            _ => {}
        }
    }
}

/// The mistakes in the two lists, given the files below `crates/sys/src`.
fn mistakes(sys: &Files, disallowed: &BTreeSet<String>, allowed: &BTreeSet<String>) -> Vec<String> {
    let mut functions = BTreeSet::new();
    for (file, text) in sys {
        let module = file.trim_end_matches(".rs").trim_end_matches("/mod").replace('/', "::");
        collect(&module, text.parse().unwrap(), false, &mut functions);
    }
    let only_reads = |path: &str| {
        let name = path.rsplit("::").next().unwrap();
        READING.contains(&name.split('_').next().unwrap())
    };
    let listed = disallowed | allowed;
    let unlisted = functions.difference(&listed).filter(|path| !only_reads(path));
    let mut found: Vec<_> = unlisted.map(|path| format!("{path} is in neither list")).collect();
    found.extend(listed.difference(&functions).map(|path| format!("{path} does not exist")));
    found.extend(disallowed.intersection(allowed).map(|path| format!("{path} is in both lists")));
    found
}

/// The files that name the lint, or a group of lints that contains it.
fn exempt(files: &Files) -> Vec<&str> {
    let names =
        ["disallowed_methods", "clippy::style", "clippy::all)", "clippy::all,", "allow(warnings"];
    let exempt = files.iter().filter(|(_, text)| names.iter().any(|name| text.contains(name)));
    exempt.map(|(name, _)| name.as_str()).collect()
}

#[test]
fn every_function_of_sys_is_classified() {
    let allowed = allowed(include_str!("sys_allowed.txt"));
    let found = mistakes(&files("crates/sys/src", ".rs"), &disallowed(), &allowed);
    assert!(
        found.is_empty(),
        "a function that changes the system belongs in clippy.toml, any other in tests/it/rules/sys_allowed.txt: {found:#?}"
    );
}

#[test]
fn checker_detects_new_renamed_and_twice_listed_functions() {
    let code = "
        pub fn add() {} pub fn get_mtu() {} pub fn both() {} fn private() {} pub(super) fn inner() {}
        pub const fn constant() {} pub type Callback = fn();
        #[cfg(test)] mod tests {}
        pub(crate) async fn late(_: impl Fn()) {}
        impl<F: Fn() -> u8> Socket<F> { pub fn send(&self) {} }
        pub trait Change { fn apply(&self); }";
    let sys = sample(&[("link/mod.rs", code), ("new.rs", "pub fn getaway() {}")]);
    let found = mistakes(&sys, &allowed("link: add both renamed"), &allowed("link: both"));
    let expected = [
        "link::Change::apply is in neither list",
        "link::Socket::send is in neither list",
        "link::late is in neither list",
        "new::getaway is in neither list",
        "link::renamed does not exist",
        "link::both is in both lists",
    ];
    assert_eq!(found, expected);
}

#[test]
fn only_exec_changes_the_system() {
    assert_eq!(exempt(&product()), EXEMPT, "make the change a step of a plan");
}

#[test]
fn checker_detects_a_clippy_exemption() {
    let files = sample(&[
        ("a.rs", "#[expect(clippy::disallowed_methods)] fn f() {}"),
        ("b.rs", "#![allow(clippy::all)]"),
        ("c.rs", "#![allow(clippy::panic)]"),
    ]);
    assert_eq!(exempt(&files), ["a.rs", "b.rs"]);
}

/// Runs clippy with the repository's configuration on a small crate that uses one with the name of `sys`.
#[test]
fn clippy_refuses_a_change_outside_exec() {
    let sys = "
        #![allow(clippy::all)]
        pub mod link { pub fn set_up() {} pub fn list() {} }
        pub mod netlink { pub struct NetlinkSocket; impl NetlinkSocket { pub fn send_change(&self) {} } }";
    let planted = "
        use netpipe_sys::link::{list, set_up as renamed};
        pub fn planted() { list(); renamed(); netpipe_sys::netlink::NetlinkSocket.send_change(); }";
    let directory = tempfile::tempdir().unwrap();
    let lint = |file: &str, code: &str, options: &[&str]| {
        fs::write(directory.path().join(file), code).unwrap();
        let mut clippy = Command::new(require_env_var("NETPIPE_TEST_CLIPPY"));
        clippy.args([file, "--edition=2024", "--crate-type=lib", "--emit=metadata"]);
        clippy.env("CLIPPY_CONF_DIR", repo_root()).args(options);
        clippy.current_dir(&directory).output().unwrap()
    };
    assert!(lint("netpipe_sys.rs", sys, &[]).status.success());
    let options = ["--extern=netpipe_sys=libnetpipe_sys.rmeta", "-Dwarnings"];
    let output = lint("planted.rs", planted, &options);
    let errors = String::from_utf8(output.stderr).unwrap();
    let refused: Vec<_> = errors
        .lines()
        .filter_map(|line| line.strip_prefix("error: use of a disallowed method "))
        .collect();
    let expected =
        ["`netpipe_sys::link::set_up`", "`netpipe_sys::netlink::NetlinkSocket::send_change`"];
    assert_eq!(refused, expected, "{errors}");
    assert!(!output.status.success());
}
