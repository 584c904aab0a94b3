//! Compares the probes' answers with the manual's table of differences, in both directions.
//!
//! A probe expects Docker's answer unless a row of the table applies to its placement (`project/see.sh`). So a
//! missing row and an outdated row both show as a wrong answer. This file also demands that each row has probes.

use std::collections::BTreeSet;

/// Where the project runs. A difference of one placement is also one of those after it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Placement {
    Bridge,
    Tenant,
    Fabric,
}

/// The topic of each row, and the first placement to which the row applies.
pub struct DifferencesTable<'a>(Vec<(&'a str, Placement)>);

impl<'a> DifferencesTable<'a> {
    pub fn parse(page: &'a str) -> Self {
        let (_, section) = page.split_once("\n## Differences").unwrap();
        let lines = section.lines().skip_while(|line| !line.starts_with('|'));
        let rows = lines.take_while(|line| line.starts_with('|')).skip(2);
        let row = |line: &'a str| match line.split('|').map(str::trim).collect::<Vec<_>>()[..] {
            ["", topic, "any", _, _, ""] => (topic, Placement::Tenant),
            ["", topic, "several", _, _, ""] => (topic, Placement::Fabric),
            _ => panic!("this is no row of differences: {line}"),
        };
        Self(rows.map(row).collect())
    }

    /// The topics of the rows that apply to a placement.
    pub fn topics(&self, placement: Placement) -> Vec<&'a str> {
        let rows = self.0.iter().filter(|(_, first)| *first <= placement);
        rows.map(|(topic, _)| *topic).collect()
    }

    /// Everything in which the outputs of `observe.sh` contradict the table or each other.
    pub fn find_mismatches(&self, outputs: &[(Placement, String)]) -> Vec<String> {
        let mut faults = BTreeSet::new();
        let topics = self.topics(Placement::Fabric);
        let all = || outputs.iter().flat_map(|(_, output)| probes(output));
        for (placement, output) in outputs {
            let mut missing: BTreeSet<_> = all().map(|[_, _, situation, ..]| situation).collect();
            for [_, _, situation, expected, seen] in probes(output) {
                missing.remove(situation);
                if seen != expected {
                    faults.insert(format!(
                        "{placement:?}: {situation}: `{seen}` instead of `{expected}`"
                    ));
                }
            }
            let report = |situation| format!("{placement:?}: {situation}: no answer");
            faults.extend(missing.into_iter().map(report));
        }
        for [kind, topic, ..] in all() {
            if kind != "same" && !topics.contains(&topic) {
                faults.insert(format!("the table has no row `{topic}`"));
            }
        }
        for topic in topics {
            for kind in ["differs", "workaround"] {
                if !all().any(|probe| probe[..2] == [kind, topic]) {
                    faults.insert(format!("the row `{topic}` has no probe `{kind}`"));
                }
            }
        }
        faults.into_iter().collect()
    }
}

/// The kind, row, situation, expected answer and real answer of each probe.
fn probes(output: &str) -> impl Iterator<Item = [&str; 5]> {
    output.lines().map(|line| {
        let fields: Vec<_> = line.split('\t').collect();
        let probe = fields.try_into();
        probe.unwrap_or_else(|_| panic!("this is no line of a probe: {line}"))
    })
}

#[test]
fn judge_detects_missing_and_outdated_table_rows() {
    let table =
        DifferencesTable::parse("\n## Differences\n\n| |\n|-|\n| MTU | several | less | none |\n");
    assert!(table.topics(Placement::Tenant).is_empty());
    assert_eq!(table.topics(Placement::Fabric), ["MTU"]);
    let faults =
        |output: &str| table.find_mismatches(&[(Placement::Fabric, output.replace(',', "\t"))]);
    let right = "differs,MTU,size,1450,1450\nworkaround,MTU,echo,yes,yes\n";
    assert!(faults(right).is_empty());
    for (output, fault) in [
        (format!("{right}same,,ping,yes,no"), "Fabric: ping: `no` instead of `yes`"),
        (right.replace("1450\n", "1500\n"), "Fabric: size: `1500` instead of `1450`"),
        (format!("{right}differs,DNS,name,1,1"), "the table has no row `DNS`"),
        (right.replace("differs,MTU", "same,"), "the row `MTU` has no probe `differs`"),
        (right.replace("workaround,MTU", "same,"), "the row `MTU` has no probe `workaround`"),
    ] {
        assert_eq!(faults(&output), [fault]);
    }
    let outputs =
        [(Placement::Bridge, right.replace(',', "\t")), (Placement::Tenant, String::new())];
    assert_eq!(table.find_mismatches(&outputs)[0], "Tenant: echo: no answer");
}
