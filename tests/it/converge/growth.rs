//! The commands that compare a whole host read each table of the store and the kernel a fixed number of times.

use std::fmt::Write as _;
use std::fs;
use std::path::PathBuf;

use super::wired;
use crate::checkout::netpipe_binary;
use crate::support::poll::until;
use crate::support::{Host, TestEtcd};

/// Writes a file with `count` networks, each with a bridge, a tunnel, and two links in `web`.
fn write_topology(host: &Host, name: &str, octet: u8, count: u8) -> PathBuf {
    let [mut networks, mut bridges, mut tunnels, mut links] = [const { String::new() }; 4];
    for nth in 0..count {
        let (id, net) = (format!("{name}{nth}"), format!("10.{octet}.{nth}"));
        let vni = u32::from(octet) * 100 + u32::from(nth);
        writeln!(networks, "  {id}: {{bridge: br{id}, subnet: {net}.0/24}}").unwrap();
        writeln!(bridges, "  br{id}: {{address: {net}.1/24}}").unwrap();
        let tunnel = format!("kind: vxlan, vni: {vni}, remote: 192.168.7.9, bridge: br{id}");
        writeln!(tunnels, "  vx{id}: {{{tunnel}}}").unwrap();
        for (prefix, address) in [("s", format!("{net}.9/24")), ("d", "auto".into())] {
            let link = format!("link: 'net:{id}', ifname: {prefix}{id}, address: {address}");
            let options = "no-probe: true, same-subnet: true";
            writeln!(links, "    - {{{link}, {options}}}").unwrap();
        }
    }

    let path = host.directory().join(format!("{name}.yaml"));
    let sections = format!("networks:\n{networks}bridges:\n{bridges}tunnels:\n{tunnels}");
    let text = format!("version: 1\nname: {name}\n{sections}attachments:\n  netns:web:\n{links}");
    fs::write(&path, text).unwrap();
    path
}

/// Applies a file with `count` networks, and returns what `measure` finds for each command.
fn measure_commands(
    host: &Host,
    etcd: &TestEtcd,
    count: u8,
    measure: impl Fn(&str) -> [usize; 2],
) -> [[usize; 2]; 5] {
    let apply = format!("apply -f {}", write_topology(host, "a", 1, count).display());
    let plan_new = format!("plan -f {}", write_topology(host, "b", 2, count).display());
    let plan = apply.replacen("apply", "plan --exit-code", 1);
    let first_apply = host.command(apply.as_str()).env("NETPIPE_KV", &etcd.url);
    first_apply.run().status(0);
    [&plan, &plan_new, &apply, "check", "export"].map(measure)
}

#[test]
fn store_requests_and_link_dumps_do_not_grow_with_objects() {
    let host = wired();
    host.add_container("web");
    let etcd = TestEtcd::start(host.namespaces());
    // Too many to be read along with this host's records.
    let reservation =
        |nth| (format!("/netpipe/v1/addresses/lab/10.9.0.{nth}"), r#"{"version":1}"#.into());
    etcd.put(&Vec::from_iter((1..=250).map(reservation)));

    let count_requests = || -> usize {
        let metrics = host.sh(&format!("curl -sf {}/metrics", etcd.url));
        let lines = metrics.lines().filter(|line| line.starts_with("grpc_server_started_total"));
        lines.map(|line| line.rsplit(' ').next().unwrap().parse::<usize>().unwrap()).sum()
    };
    let log = host.directory().join("calls");
    let measure = |line: &str| {
        let before = count_requests();
        let (output, program) = (log.display(), netpipe_binary());
        let options = format!("-fqq --seccomp-bpf -X raw -e trace=sendto -o {output}");
        let traced = host.command_as("strace", format!("{options} {program} {line}"));
        traced.env("NETPIPE_KV", &etcd.url).run().status(0);

        // `RTM_GETLINK` with `NLM_F_REQUEST | NLM_F_DUMP`.
        let dumps = fs::read_to_string(&log).unwrap();
        let dumps = dumps.matches("nlmsg_type=0x12, nlmsg_flags=0x301").count();
        [count_requests() - before, dumps]
    };

    let few = measure_commands(&host, &etcd, 2, measure);
    let many = measure_commands(&host, &etcd, 6, measure);
    for (before, after) in few.as_flattened().iter().zip(many.as_flattened()) {
        // A request may be repeated. One for each object would make four more.
        assert!((1..=before + 2).contains(after), "{few:?}, then {many:?}");
    }
}

#[test]
fn check_does_not_report_a_concurrent_command_as_drift() {
    let host = Host::new();
    let _containers = ["web", "db"].map(|name| host.add_container(name));
    host.netpipe("attach netns:web br0 10.0.0.2/24").status(0);
    let log = host.directory().join("calls");
    let trace_check = |options: &str| {
        let (output, program) = (log.display(), netpipe_binary());
        let line = format!("-fqq -X raw -e trace=sendto {options} -o {output} {program} check");
        host.command_as("strace", line)
    };

    for command in ["attach netns:db br0 10.0.0.3/24", "detach netns:db"] {
        // The check stops after it has read the records, at its first dump of links.
        trace_check("").run().status(0);
        let calls = fs::read_to_string(&log).unwrap();
        let is_dump = |line: &str| line.contains("nlmsg_type=0x12, nlmsg_flags=0x301");
        let first_dump = calls.lines().position(is_dump).unwrap() + 1;
        let stop = format!("-e inject=sendto:signal=STOP:when={first_dump}");
        let mut check = trace_check(&stop).spawn();
        let pid = until("the check does not stop", || {
            let calls = fs::read_to_string(&log).unwrap();
            let line = calls.lines().find(|line| line.contains("stopped by SIGSTOP"));
            line.and_then(|line| line.split(' ').next()).map(str::to_owned).ok_or(())
        });

        host.netpipe(command).status(0);
        // strace counts each thread's calls, so it may stop the check again.
        let status = until("the check does not end", || {
            host.try_sh(&format!("kill -CONT {pid}"));
            check.try_wait().unwrap().ok_or(())
        });
        assert!(status.success(), "{command}");
    }
}
