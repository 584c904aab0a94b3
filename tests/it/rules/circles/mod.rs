//! Cargo refuses a circle of crates. These tests find the circles of modules inside a crate.

mod graph;

use super::{Files, files};
use graph::{CrateModules, Import, find_import_cycles};

/// The crates in which no children of a module import each other in a circle, at any depth.
const CRATES: [&str; 10] = [
    "agent",
    "attach",
    "context",
    "dns",
    "host",
    "observe",
    "plugins",
    "reconcile",
    "tenants",
    "topology",
];

/// The circles of a crate, from the files below its `src`.
fn circles_in(files: &Files) -> Vec<String> {
    let mut library = CrateModules::default();
    for (name, text) in files {
        library.add_file(name, text);
    }
    let mut imports = library.imports();
    // A subject's `validate` or `allocate` calls `converge`, which calls the subject's other files.
    // So it counts as a folder of its own.
    for path in imports.iter_mut().flat_map(|it| [&mut it.from, &mut it.to]) {
        let may_call_converge =
            path.get(1).is_some_and(|name| name == "validate" || name == "allocate");
        if may_call_converge && files.contains_key("converge.rs") {
            *path = vec![path[..2].join("::")];
        }
    }
    let in_words = |circle: &Vec<&Import>| Vec::from_iter(circle.iter().map(ToString::to_string));
    let found = find_import_cycles(&imports);
    found.values().map(|it| in_words(it).join("; ")).collect()
}

#[test]
fn modules_have_no_import_cycles() {
    let circles = |name| (name, circles_in(&files(format!("crates/{name}/src"), ".rs")));
    let mut found = Vec::from(CRATES.map(circles));
    found.retain(|(_, circles)| !circles.is_empty());
    assert!(found.is_empty(), "{found:#?}");
}

/// The circles of a crate in which `room::b::inner` imports `room::a`, with these files added.
fn sample(files: &[(&str, &str)]) -> Vec<String> {
    let mut all = super::sample(&[
        ("lib.rs", ""),
        ("room/mod.rs", "use a::Own; pub use b::inner::Thing;"),
        ("room/a.rs", ""),
        ("room/b/mod.rs", "use inner::Thing;"),
        ("room/b/inner.rs", "use crate::room::a::Own;"),
    ]);
    all.extend(super::sample(files));
    circles_in(&all)
}

#[test]
fn only_validate_may_import_converge_which_imports_its_folder() {
    let converge = ("converge.rs", "use crate::room::a;");
    let call = "use crate::converge;";
    assert_eq!(sample(&[converge, ("room/validate.rs", call)]), [""; 0]);
    assert_eq!(sample(&[converge, ("room/table.rs", call)]).len(), 1);
}

#[test]
fn every_form_of_import_counts_towards_a_cycle() {
    for (text, written) in [
        ("use crate::room::b;", "crate::room::b"),
        ("use crate::{room::{b::{self}}, x};", "crate::room::b"),
        ("use super::{\n x,\n b::{X as Y},\n};", "super::b::X"),
        ("pub use self::super::b::X;", "self::super::b::X"),
        ("use crate::room::Thing;", "crate::room::Thing"),
        ("use super::*;", "super::*"),
        ("use crate::room as r; type T = r::b::X;", "r::b::X"),
        ("fn f() { use super::b; }", "super::b"),
        ("fn f(x: Vec<super::b::X>) {}", "super::b::X"),
        ("fn f() { m!(0..super::b::g::<u8>()) }", "super::b::g"),
    ] {
        let circle = format!("room::a uses {written}; room::b::inner uses crate::room::a::Own");
        assert_eq!(sample(&[("room/a.rs", text)]), [circle], "{text}");
    }
    let inline = sample(&[("room/a.rs", "mod tests { use super::super::b; }")]);
    assert!(inline[0].starts_with("room::a::tests uses"), "{inline:?}");
}

#[test]
fn parents_comments_strings_and_other_crates_create_no_cycle() {
    for text in [
        "use super::OfParent; pub(in crate::room) struct Own;",
        "/// [`super::b`]\nfn f() {} // use super::b;",
        r#"const TEXT: &str = "use super::b;";"#,
        "use ::b::X; fn f() -> impl Sized + use<> {}",
        "use b::b; use other::room::b as c; fn f() { b::g() }",
    ] {
        assert_eq!(sample(&[("room/a.rs", text)]), [""; 0], "{text}");
    }
}

#[test]
fn shortest_cycle_of_each_parent_is_reported() {
    let found = sample(&[
        ("room/a.rs", "use super::c;"),
        ("room/c.rs", "use super::{b, d};"),
        ("room/d.rs", "use super::c;"),
        ("room/b/inner.rs", "use super::outer;"),
        ("room/b/outer.rs", "use super::inner;"),
    ]);
    let expected = [
        "room::c uses super::d; room::d uses super::c",
        "room::b::inner uses super::outer; room::b::outer uses super::inner",
    ];
    assert_eq!(found, expected);
}
