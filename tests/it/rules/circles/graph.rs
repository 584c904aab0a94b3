//! The imports between the modules of a crate, read from its tokens: `use` in all its forms, and paths
//! in code, in macros and in tests.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;

use proc_macro2::{Delimiter, TokenStream, TokenTree};

use crate::rules::is_mark;

/// The segments of a path. That of a module starts below `crate`.
pub type ModulePath = Vec<String>;

/// How many re-exports are followed. The limit ends `use name::name` of another crate.
const MOST_HOPS: usize = 8;

#[derive(Default)]
struct Module {
    /// Every path that it mentions, as written.
    paths: BTreeSet<ModulePath>,
    /// The names that its `use` lines bind.
    names: BTreeSet<(String, ModulePath)>,
}

/// A path in the module `from` that leads into the module `to`.
pub struct Import {
    pub from: ModulePath,
    pub to: ModulePath,
    written: ModulePath,
}

impl fmt::Display for Import {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (from, written) = (self.from.join("::"), self.written.join("::"));
        write!(f, "{from} uses {written}")
    }
}

#[derive(Default)]
pub struct CrateModules(BTreeMap<ModulePath, Module>);

impl CrateModules {
    /// Adds a file by its name below `src`.
    pub fn add_file(&mut self, file: &str, text: &str) {
        let parts = file.trim_end_matches(".rs").split('/');
        let parts = parts.filter(|part| !["lib", "mod"].contains(part));
        self.read(&parts.map(String::from).collect(), text.parse().unwrap());
    }

    fn read(&mut self, at: &ModulePath, tokens: TokenStream) {
        self.0.entry(at.clone()).or_default();
        let tokens = Vec::from_iter(tokens);
        let mut rest = tokens.as_slice();
        while let [first, after @ ..] = rest {
            rest = match (first, after) {
                (TokenTree::Ident(word), [name, TokenTree::Group(body), after @ ..])
                    if word == "mod" =>
                {
                    self.read(&child(at, &name.to_string()), body.stream());
                    after
                }
                // The `use<…>` of a return type is no import.
                (TokenTree::Ident(word), [next, ..]) if word == "use" && !is_mark(next, '<') => {
                    self.0.get_mut(at).unwrap().read_use(ModulePath::new(), after)
                }
                (TokenTree::Ident(_), _) => {
                    let (path, after) = segments(rest);
                    if path.len() > 1 {
                        self.0.get_mut(at).unwrap().paths.insert(path);
                    }
                    after
                }
                (TokenTree::Group(group), _) => {
                    self.read(at, group.stream());
                    after
                }
                _ => after,
            };
        }
    }

    pub fn imports(&self) -> Vec<Import> {
        let mut all = Vec::new();
        for (from, module) in &self.0 {
            for written in &module.paths {
                let mut reached = BTreeSet::new();
                self.follow(from, written, MOST_HOPS, &mut reached);
                all.extend(reached.into_iter().map(|to| Import {
                    from: from.clone(),
                    to,
                    written: written.clone(),
                }));
            }
        }
        // A `use` line is a better example than the code that relies on it.
        let is_anchor = |first: &String| first == "crate" || first == "super";
        all.sort_by_key(|import| !import.written.first().is_some_and(is_anchor));
        all
    }

    /// Collects the modules on the way of a path. A glob reaches all that its module has or imports.
    fn follow(
        &self,
        at: &ModulePath,
        path: &[String],
        hops: usize,
        reached: &mut BTreeSet<ModulePath>,
    ) {
        reached.insert(at.clone());
        let [first, rest @ ..] = path else { return };
        let is_meant = |name: &String| first == name || first == "*";
        let next = match first.as_str() {
            "crate" => ModulePath::new(),
            "self" => at.clone(),
            "super" => at[..at.len() - 1].to_vec(),
            name => child(at, name),
        };
        if self.0.contains_key(&next) {
            return self.follow(&next, rest, hops, reached);
        }
        if first == "*" {
            let is_child = |other: &&ModulePath| other.len() == next.len() && other.starts_with(at);
            reached.extend(self.0.keys().filter(is_child).cloned());
        }
        for (name, bound) in &self.0[at].names {
            if is_meant(name) && hops > 0 {
                self.follow(at, &[bound, rest].concat(), hops - 1, reached);
            }
        }
    }
}

impl Module {
    /// Reads the tree of a `use`, and returns the tokens behind it.
    fn read_use<'t>(&mut self, mut path: ModulePath, tokens: &'t [TokenTree]) -> &'t [TokenTree] {
        let (more, rest) = segments(tokens);
        path.extend(more);
        if path.last().is_some_and(|last| last == "self") {
            path.pop();
        }
        let (name, rest) = match rest {
            [TokenTree::Group(group), rest @ ..] if group.delimiter() == Delimiter::Brace => {
                let inner = Vec::from_iter(group.stream());
                let trees = inner.split(|token| is_mark(token, ','));
                for tree in trees.filter(|tree| !tree.is_empty()) {
                    self.read_use(path.clone(), tree);
                }
                return rest;
            }
            [star, rest @ ..] if is_mark(star, '*') => {
                path.push("*".into());
                (None, rest)
            }
            [TokenTree::Ident(word), name, rest @ ..] if word == "as" => {
                (Some(name.to_string()), rest)
            }
            _ => (path.last().cloned(), rest),
        };
        self.names.extend(name.map(|name| (name, path.clone())));
        self.paths.insert(path);
        rest
    }
}

fn child(parent: &[String], name: &str) -> ModulePath {
    [parent, &[name.into()]].concat()
}

/// Splits `a::b::c` off the tokens.
fn segments(mut tokens: &[TokenTree]) -> (ModulePath, &[TokenTree]) {
    let mut path = ModulePath::new();
    while let [TokenTree::Ident(name), rest @ ..] = tokens {
        path.push(name.to_string());
        match rest {
            [one, two, rest @ ..] if is_mark(one, ':') && is_mark(two, ':') => tokens = rest,
            _ => return (path, rest),
        }
    }
    (path, tokens)
}

/// For each module with an import of a sibling, or of something inside one: an example by sibling.
type Siblings<'i> = BTreeMap<&'i [String], BTreeMap<&'i [String], &'i Import>>;

/// The shortest circle among the children of each module that has one, as an import for each step.
pub fn find_import_cycles(imports: &[Import]) -> BTreeMap<&[String], Vec<&Import>> {
    let mut siblings = Siblings::new();
    for import in imports {
        let Import { from, to, .. } = import;
        // There is no fork between a module and its own descendants.
        if let Some(fork) = from.iter().zip(to).position(|(one, other)| one != other) {
            let used = siblings.entry(&from[..=fork]).or_default();
            used.entry(&to[..=fork]).or_insert(import);
        }
    }
    let mut shortest = BTreeMap::<_, Vec<_>>::new();
    for start in siblings.keys() {
        let parent = &start[..start.len() - 1];
        let is_shorter =
            |new: &Vec<_>| shortest.get(parent).is_none_or(|old| new.len() < old.len());
        if let Some(circle) = way_back(&siblings, start).filter(is_shorter) {
            shortest.insert(parent, circle);
        }
    }
    shortest
}

/// Searches breadth first, so the first way found is a shortest one.
fn way_back<'i>(siblings: &Siblings<'i>, start: &'i [String]) -> Option<Vec<&'i Import>> {
    let mut seen = BTreeSet::new();
    let mut queue = VecDeque::from([(start, Vec::new())]);
    while let Some((at, way)) = queue.pop_front() {
        for (&next, &import) in siblings.get(at).into_iter().flatten() {
            let way = [way.as_slice(), &[import]].concat();
            if next == start {
                return Some(way);
            }
            if seen.insert(next) {
                queue.push_back((next, way));
            }
        }
    }
    None
}
