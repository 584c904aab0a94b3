//! Reads table.txt.

use std::collections::BTreeMap;

/// Ordered from weakest to strongest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reach {
    Never,
    OnlyAfterFlush,
    Optional,
    Required,
}

type Row = BTreeMap<&'static str, Reach>;

pub struct ReachTable {
    pub rows: BTreeMap<&'static str, Row>,
}

impl ReachTable {
    pub fn parse(text: &'static str) -> Self {
        let (mut aliases, mut rows) = (BTreeMap::new(), BTreeMap::new());
        let lines = text.lines().map(str::trim);
        for line in lines.filter(|line| !line.is_empty() && !line.starts_with('#')) {
            if let Some((name, words)) = line.split_once('=') {
                let row = parse_row(words, &aliases);
                aliases.insert(name.trim(), row);
            } else {
                let (names, words) = line.split_once(':').unwrap();
                for name in names.split_whitespace() {
                    let row: &mut Row = rows.entry(name).or_default();
                    row.extend(parse_row(words, &aliases));
                }
            }
        }
        Self { rows }
    }

    pub fn get(&self, from: &str, to: &str) -> Reach {
        self.rows[from].get(to).copied().unwrap_or(Reach::Never)
    }
}

/// An alias's mark weakens each of its names. A name that appears twice has the stronger mark.
fn parse_row(words: &'static str, aliases: &BTreeMap<&str, Row>) -> Row {
    let mut row = Row::new();
    for word in words.split_whitespace() {
        let name = word.trim_end_matches(['?', '!']);
        let mark = match &word[name.len()..] {
            "?" => Reach::Optional,
            "!" => Reach::OnlyAfterFlush,
            _ => Reach::Required,
        };
        let single = Row::from([(name, Reach::Required)]);
        for (name, reach) in aliases.get(name).unwrap_or(&single) {
            let cell = row.entry(name).or_insert(Reach::Never);
            *cell = mark.min(*reach).max(*cell);
        }
    }
    row
}

#[test]
fn reach_table_parser_applies_marks_through_aliases() {
    let table = ReachTable::parse("# a: b\nout = b c:port? d?\na: out d\nb: out!");
    let row = |from| ["a", "b", "c:port", "d"].map(|to| table.get(from, to));
    use Reach::{Never, OnlyAfterFlush, Optional, Required};
    assert_eq!(row("a"), [Never, Required, Optional, Required]);
    assert_eq!(row("b")[1..], [OnlyAfterFlush; 3]);
}
