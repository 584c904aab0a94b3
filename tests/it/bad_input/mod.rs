//! Invalid requests are refused with the right exit status, a message that names the problem and a
//! hint, and change nothing.

mod addresses;
mod compose;
mod dhcp;
mod engines;
mod expansion;
mod graph;
mod kinds;
mod lan;
mod names;
mod nics;
mod options;
mod ovs;
mod pipework;
mod shapes;
mod store;
mod targets;
mod tenants;
mod topology;
mod tunnels;
mod users;
mod vlans;

use std::sync::Mutex;
use std::thread;

use crate::support::{Host, RunOutput};

pub struct BadInputCase<'a> {
    args: &'a [&'a str],
    status: i32,
    says: &'a str,
    hint: &'a str,
}

/// A table row: arguments, exit status, a piece of the message, and a piece of the hint (empty if
/// no hint is expected).
pub const fn bad<'a>(
    args: &'a [&'a str],
    status: i32,
    says: &'a str,
    hint: &'a str,
) -> BadInputCase<'a> {
    BadInputCase { args, status, says, hint }
}

/// A host with a container `blue`, a NIC `nic0`, and a foreign bridge `lan9`.
pub fn new_test_host() -> Host {
    let host = Host::new();
    host.add_container("blue");
    host.sh("ip link add nic0 type veth peer name nic1 && \
         ip link add lan9 address 02:00:00:00:00:09 type bridge");
    host
}

/// How many rows of a table run at once.
const AT_ONCE: usize = 3;

/// Runs all rows concurrently on a host from `make`. Refused commands change nothing, so one
/// snapshot afterwards is enough. On a failure, the rows run again one by one on a new host, to
/// find the culprit.
pub fn assert_all_rejected(make: impl Fn() -> Host, table: &[BadInputCase<'_>]) {
    let host = make();
    let before = host.snapshot();
    let calls: Vec<_> = table.iter().map(|row| (row, host.command(row.args))).collect();
    let calls = Mutex::new(calls.into_iter());
    let next = || calls.lock().unwrap().next();
    let all_fit = || {
        let mut fit = true;
        while let Some((row, call)) = next() {
            fit &= row.fits(&call.run());
        }
        fit
    };
    let fit = thread::scope(|scope| {
        let workers = [(); AT_ONCE].map(|()| scope.spawn(all_fit));
        workers.map(|worker| worker.join().unwrap()) == [true; AT_ONCE]
    });
    let changed = before.difference(&host.snapshot());
    if !fit || !changed.is_empty() {
        assert_each_rejected(&make(), table);
    }
    assert!(
        changed.is_empty(),
        "each row alone changes nothing, but all of them do:\n{}",
        changed.join("\n")
    );
}

/// Runs the rows one by one, and compares a snapshot after each.
pub fn assert_each_rejected(host: &Host, table: &[BadInputCase<'_>]) {
    let before = host.snapshot();
    let mut wrong = String::new();
    for row in table {
        let run = host.netpipe(row.args);
        let changed = before.difference(&host.snapshot());
        if !(row.fits(&run) && changed.is_empty()) {
            wrong += &format!(
                "\n{:.200}: {:?}, not {}: `{}`, hint `{}`\n{}{}{}\n",
                format!("{:?}", row.args),
                run.code(),
                row.status,
                row.says,
                row.hint,
                run.out,
                run.err,
                changed.join("\n")
            );
        }
    }
    assert!(wrong.is_empty(), "{wrong}");
}

impl BadInputCase<'_> {
    fn fits(&self, run: &RunOutput) -> bool {
        let mut hints = run.err.lines().filter(|line| line.starts_with("hint: "));
        let hinted = self.hint.is_empty() || hints.any(|line| line.contains(self.hint));
        let told = run.err.starts_with("error: ") && run.err.contains(self.says);
        let clean =
            run.err.len() < 1000 && !run.err.contains(|c: char| c.is_control() && c != '\n');
        run.code() == Some(self.status) && run.out.is_empty() && told && hinted && clean
    }
}

#[test]
fn bad_input_tables_have_at_least_100_cases() {
    let kinds = kinds::CASES.len();
    let rows = addresses::CASES.len() + names::CASES.len() + options::CASES.len() + kinds;
    assert!(rows >= 100, "only {rows} rows");
}
