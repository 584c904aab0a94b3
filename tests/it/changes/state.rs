//! The state by which two hosts are compared.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::support::{Host, Snapshot, TestCommand, routers};

/// Lines about the kernel and the records, each with the number of times that it occurs.
pub type StateLineCounts = BTreeMap<String, usize>;

/// What a snapshot lacks: STP, the modes of macvlans, and the parameters and peers of tunnels.
const LINK_DETAILS: &str = "{ ip -d link; nsenter --net=/run/netns/web ip -d link; } | \
    grep -oE '^ +(vxlan|gre|gretap|macvlan) .*|stp_state .|isolated on' | grep -v 'remote any'; \
    bridge fdb | grep ' dst .*permanent'; true";

/// `command` builds a command of netpipe for the host's store.
pub fn read_state<'a>(host: &Host, command: impl Fn(&str) -> TestCommand<'a>) -> StateLineCounts {
    let kernel = routers::add_to_snapshot(host.kernel_snapshot(), host);
    let mut lines = Snapshot::default().difference(&kernel);
    // A router keeps the chain for each number of backends that a service has had.
    lines.retain(|line| {
        !line.contains("netpipe-services") || line.contains(" : ") && !line.contains("one_of_")
    });
    lines.extend(host.sh(LINK_DETAILS).lines().map(str::to_owned));
    let export = command("export --json").run().status(0).json();
    add_leaves("export", &export, &mut lines);
    let addresses = command("ip list").run().status(0).out;
    lines.extend(addresses.lines().map(str::to_owned));

    let mut facts = StateLineCounts::new();
    for line in lines.iter().filter(|line| !line.starts_with("export.name=")) {
        *facts.entry(remove_random_parts(line)).or_default() += 1;
    }
    facts
}

pub fn compare_states(
    found: &StateLineCounts,
    wanted: &StateLineCounts,
    moment: &str,
) -> Result<(), String> {
    if found == wanted {
        return Ok(());
    }

    let mut message = moment.to_owned();
    for (word, one, other) in [("surplus", found, wanted), ("missing", wanted, found)] {
        let more = one.iter().filter(|(line, count)| other.get(*line) < Some(count));
        message.extend(more.take(6).map(|(line, _)| format!("\n  {word} {line}")));
    }
    Err(message)
}

/// Flattens JSON into lines, ignoring the order within lists.
fn add_leaves(path: &str, value: &Value, lines: &mut Vec<String>) {
    match value {
        Value::Object(fields) => {
            for (key, field) in fields {
                add_leaves(&format!("{path}.{key}"), field, lines);
            }
        }
        Value::Array(items) => {
            for item in items {
                add_leaves(path, item, lines);
            }
        }
        leaf => lines.push(format!("{path}={leaf}")),
    }
}

/// Removes the names, MACs and IPv6 addresses that derive from a namespace's cookie or the store's ID.
fn remove_random_parts(line: &str) -> String {
    let bytes = line.as_bytes();
    let mut kept = line.to_owned();
    let mut end = bytes.len();
    while end > 0 {
        let mut start = end;
        while start > 0 && matches!(bytes[start - 1], b'0'..=b'9' | b'a'..=b'f' | b':') {
            start -= 1;
        }
        if end - start >= 8 && is_random(&line[start..end]) {
            kept.replace_range(start..end, "");
        }
        end = start.saturating_sub(1);
    }
    kept
}

fn is_random(digits: &str) -> bool {
    let is_mac = digits.split(':').filter(|part| part.len() == 2).count() == 6;
    let is_from_table = digits.starts_with("02:00:00:00:");
    let is_hash = digits.split(':').any(|part| part.len() >= 8);
    // The table's own subnets have only one group before the `::`.
    let is_chosen_subnet = digits.starts_with("fd") && !digits[4..].starts_with("::");
    is_hash || is_chosen_subnet || digits.starts_with("fe80:") || (is_mac && !is_from_table)
}
