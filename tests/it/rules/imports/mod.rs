//! The layers of `src`: which module may import which.

mod graph;

use std::collections::BTreeSet;
use std::fs;

use super::{Files, files};
use crate::checkout::root;
use graph::{Crate, Import, circles};

/// The modules inside which no children import each other in a circle, at any depth.
const ROOMS: [&str; 6] = [
    "agent",
    "engines",
    "observe",
    "ops",
    "reconcile",
    "topology",
];

/// The imports of a library, from the files below its `src`.
fn imports(files: &Files) -> Vec<Import> {
    let mut library = Crate::default();
    for (name, text) in files {
        if name != "main.rs" && !name.starts_with("bin/") {
            library.add(name, text);
        }
    }
    library.imports()
}

fn in_words(circle: &[&Import]) -> String {
    let steps: Vec<_> = circle.iter().map(ToString::to_string).collect();
    steps.join("; ")
}

/// The imports that lead upwards in a page's table of modules, and the modules that the table lacks.
fn upward(page: &str, imports: &[Import]) -> BTreeSet<String> {
    let (_, table) = page.split_once("\n## Dependencies\n").unwrap();
    let rows = table.lines().skip_while(|line| !line.starts_with('|'));
    let modules: Vec<&str> = rows
        .take_while(|line| line.starts_with('|'))
        .filter_map(|line| line.strip_prefix("| `")?.split('`').next())
        .collect();
    let row = |module: &String| modules.iter().position(|known| known == module);
    let violation = |import: &Import| {
        let (from, to) = (import.from.first()?, import.to.first()?);
        match [from, to].into_iter().find(|module| row(module).is_none()) {
            Some(module) => Some(format!("the table lacks `{module}`")),
            None => (row(to) < row(from)).then(|| import.to_string()),
        }
    };
    imports.iter().filter_map(violation).collect()
}

/// The circles inside the modules of [`ROOMS`].
fn circles_in_rooms(imports: &[Import]) -> Vec<String> {
    let mut found = circles(imports);
    found.retain(|parent, _| parent.first().is_some_and(|room| ROOMS.contains(&&**room)));
    found.values().map(|circle| in_words(circle)).collect()
}

#[test]
fn a_module_uses_only_those_below_it() {
    let page = fs::read_to_string(root().join("docs/design/overview.md")).unwrap();
    let found = upward(&page, &imports(&files("src", ".rs")));
    assert!(found.is_empty(), "{found:#?}");
}

#[test]
fn an_upward_import_and_an_unlisted_module_are_found() {
    let page = "\n## Dependencies\n\n| Module |\n|---|\n| `high` |\n| `low` |\n";
    let files = super::sample(&[
        ("lib.rs", ""),
        ("high.rs", "use crate::low::Down;"),
        ("low/mod.rs", ""),
        ("low/inner.rs", "fn f() { crate::high::up() }"),
        ("new.rs", "use crate::low::Down;"),
    ]);
    let expected = ["low::inner uses crate::high::up", "the table lacks `new`"];
    assert_eq!(Vec::from_iter(upward(page, &imports(&files))), expected);
}

#[test]
fn no_modules_of_a_room_import_each_other_in_a_circle() {
    let imports = imports(&files("src", ".rs"));
    for room in ROOMS {
        let is_its = |import: &Import| import.from.first().is_some_and(|first| first == room);
        assert!(imports.iter().any(is_its), "there is no room `{room}`");
    }
    let found = circles_in_rooms(&imports);
    assert!(found.is_empty(), "{found:#?}");
}

#[test]
fn a_circle_in_a_room_is_found() {
    let files = super::sample(&[
        ("lib.rs", ""),
        ("ops/mod.rs", ""),
        ("ops/a.rs", "use super::b;"),
        ("ops/b.rs", "use super::a;"),
    ]);
    let expected = ["ops::a uses super::b; ops::b uses super::a"];
    assert_eq!(circles_in_rooms(&imports(&files)), expected);
}

/// The circles of a crate in which `room::b::inner` imports `room::a`, with these files added.
fn sample(files: &[(&str, &str)]) -> Vec<String> {
    let mut sample = Crate::default();
    sample.add("lib.rs", "");
    sample.add("room/mod.rs", "use a::Own; pub use b::inner::Thing;");
    sample.add("room/a.rs", "");
    sample.add("room/b/mod.rs", "use inner::Thing;");
    sample.add("room/b/inner.rs", "use crate::room::a::Own;");
    for (name, text) in files {
        sample.add(name, text);
    }
    let imports = sample.imports();
    circles(&imports)
        .values()
        .map(|circle| in_words(circle))
        .collect()
}

#[test]
fn every_form_of_import_closes_a_circle() {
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
fn parents_comments_strings_and_other_crates_close_no_circle() {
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
fn the_shortest_circle_of_each_parent_is_shown() {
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
