//! A host keeps its records after its host name changes.

use crate::checkout;
use crate::support::Host;

/// Runs netpipe with the kernel's host name set to `name`.
fn named(host: &Host, name: &str, line: &str) -> (Option<i32>, String) {
    let run = host.try_sh(&format!(
        "unshare --uts sh -c 'hostname {name} && exec {} --state-dir {} {line}'",
        checkout::netpipe_binary(),
        host.state_dir().display()
    ));
    (run.code(), run.out)
}

#[test]
fn a_renamed_host_keeps_its_old_name_in_the_local_store() {
    let host = Host::new();
    host.add_container("blue");
    let attach = "attach netns:blue br0 10.0.0.5/24 -i eth1";
    assert_eq!(named(&host, "first", attach).0, Some(0));
    let before = host.snapshot();
    let list = named(&host, "second", "list --json").1;
    assert!(list.contains(r#""host": "first""#), "{list}");
    assert_eq!(named(&host, "second", "check").0, Some(0));
    assert_eq!(named(&host, "second", "bridge del br0").0, Some(3));
    assert_eq!(named(&host, "second", attach).0, Some(0));
    before.assert_same(&host.snapshot());
    // An explicit --host-name takes precedence.
    let given = named(&host, "second", "--host-name second list --json").1;
    assert_eq!(given.trim(), "[]");
    // Earlier releases did not store the host's name, so it is inferred from the records.
    host.sh(&format!("rm {}/host", host.state_dir().display()));
    assert_eq!(named(&host, "second", "detach netns:blue").0, Some(0));
    assert_eq!(host.dump_store(), []);
}
