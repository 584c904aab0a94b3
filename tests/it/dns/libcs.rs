//! Programs with glibc and with musl resolve the same names in a container as on the host.

use super::{Scene, start_dnsmasq};
use crate::support::TestCommand;

/// Prints how many addresses a name has.
pub(super) const GETADDRINFO_C_SOURCE: &str = r#"
#include <netdb.h>
#include <stdio.h>
int main(int argc, char **argv) {
    struct addrinfo hints = { .ai_socktype = SOCK_STREAM }, *found = 0;
    int count = 0;
    if (argc == 2 && !getaddrinfo(argv[1], 0, &hints, &found))
        for (; found; found = found->ai_next) count++;
    printf("%d", count);
}"#;

#[test]
fn glibc_and_musl_resolve_in_a_container_as_on_the_host() {
    let scene = Scene::new("");
    let (host, directory) = (&scene.host, scene.host.directory().display());
    std::fs::write(format!("{directory}/find.c"), GETADDRINFO_C_SOURCE).unwrap();
    host.sh(&format!(
        "cd {directory} && gcc -o glibc find.c && musl-gcc -static -o musl find.c && \
         ip link add up0 type bridge && ip address add fe80::53/64 dev up0 nodad && ip link set up0 up"
    ));
    let many = (1..=40).map(|last| format!(" --host-record=many.test,192.0.2.{last}"));
    let records = format!("--local=/test/{}", many.collect::<String>());
    let _servers = [
        format!("--listen-address=127.0.0.53 --interface=up0 --except-interface=lo {records}"),
        "--listen-address=127.0.0.2".into(),
        "--listen-address=127.0.0.1 --local=/test/ --host-record=one.test,192.0.2.1".into(),
    ]
    .map(|options| start_dnsmasq(host, &options));
    let inside = |libc: &str, options: &str, name: &str| {
        let line = format!(
            "cd {directory} && printf 'nameserver 10.0.0.1\\n{options}\\n' >web.conf && \
             mount --bind web.conf /etc/resolv.conf && ./{libc} {name}"
        );
        let words = ["--mount", "--propagation", "private", "sh", "-c", &line];
        let found = TestCommand::new(scene.web.namespaces(), "unshare", words).run();
        found.status(0).out.parse::<usize>().unwrap()
    };
    for (text, name, count) in [
        ("nameserver\t127.0.0.53 # the stub\n", "many.test.", 40),
        ("nameserver fe80::53%up0\n", "many.test.", 40),
        ("nameserver 127.53\noptions use-vc\n", "many.test.", 40),
        ("nameserver 127.0.0.2\nnameserver 127.0.0.9\nnameserver 127.0.0.53\n", "many.test.", 40),
        ("search lan\n nameserver 127.0.0.2\nnameserver x\n", "one.test.", 1),
        ("nameserver 127.0.0.53\n", "one.test.", 0),
    ] {
        scene.set_resolv_conf(text);
        let on_host = host.sh(&format!("{directory}/glibc {name}"));
        assert_eq!(on_host.trim(), count.to_string(), "on the host: {text}");
        for options in ["", "options edns0", "options use-vc"] {
            assert_eq!(inside("glibc", options, name), count, "{options}: {text}");
        }
        // Before 1.2.4, musl has no DNS over TCP, and uses what fits into a datagram.
        let found = inside("musl", "", name);
        assert!([count, count.min(30)].contains(&found), "{found}: {text}");
    }
    for libc in ["glibc", "musl"] {
        assert_eq!(inside(libc, "", "db"), 1, "{libc}");
    }
}
