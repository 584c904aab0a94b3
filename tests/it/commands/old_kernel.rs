//! A kernel before Linux 5.14, which has no cookies for namespaces.

use crate::checkout;
use crate::support::Host;

#[test]
fn commands_that_create_links_refuse_a_kernel_before_5_14() {
    let host = Host::new();
    let _web = host.add_container("web");
    host.netpipe("attach netns:web br0 10.0.0.5/24").status(0);
    host.sh("ip address add 10.9.0.1/32 dev lo");
    let before = host.snapshot();
    let old = |line: &str| {
        let strace = "-f -o /dev/null -e trace=getsockopt -e inject=getsockopt:error=ENOPROTOOPT";
        let program = checkout::netpipe_binary();
        host.command_as("strace", format!("{strace} {program} {line}")).run()
    };
    for line in [
        "attach netns:web br1 10.0.1.5/24 -i eth2",
        "setup --dry-run",
        "agent",
        "fabric init --advertise 10.9.0.1",
    ] {
        old(line).status(1).stderr_has("Linux 5.14");
    }
    old("doctor").status(1).stdout_has("Linux 5.14");
    assert_eq!(host.snapshot(), before);
}
