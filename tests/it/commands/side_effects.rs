//! A command that succeeds says what it did beyond the obvious, and what it did not do.

use crate::support::{Host, needs};

const ATTACH: &str = "attach netns:web br0 10.0.0.5/24";

#[test]
fn an_added_route_names_the_option_that_lasts() {
    let host = Host::new();
    let web = host.add_container("web");
    host.netpipe(ATTACH).status(0);

    for (route, option) in [
        ("10.9.0.0/16 via 10.0.0.1", "--route 10.9.0.0/16,via=10.0.0.1"),
        ("default via 10.0.0.1", "--gateway 10.0.0.1"),
    ] {
        host.netpipe(format!("route netns:web add {route}")).stderr_has(&format!("add `{option}`"));
        host.netpipe(format!("{ATTACH} {option}")).status(0);
        web.sh(&format!("ip route del {route}"));
        host.netpipe("check --repair");
        assert!(web.sh("ip route").contains(route), "{route}");
    }
    host.netpipe("route netns:web add 10.8.0.0/16 via 10.0.0.1 table 7")
        .stderr_has("`--route SUBNET,via=GATEWAY`");
    for line in ["route netns:web show", "route netns:web del default", "tc netns:web qdisc show"] {
        host.netpipe(line).status(0).stderr("");
    }
}

#[test]
fn a_replaced_list_names_what_it_has_lost() {
    let host = Host::new();
    let _web = host.add_container("web");
    host.netpipe(format!("{ATTACH} --route 10.7.0.0/16")).status(0).stderr("");
    host.netpipe(format!("{ATTACH} --route 10.7.0.0/16 --route 10.8.0.0/16")).status(0).stderr("");

    host.netpipe(format!("{ATTACH} --route 10.8.0.0/16"))
        .status(0)
        .stdout_has("\n  before: it has the route 10.7.0.0/16\n")
        .stderr_has("--route replaces the whole list, which has lost `10.7.0.0/16`;");
    host.netpipe(format!("{ATTACH} --route 10.9.0.0/16 --exact")).status(0).stderr("");
}

#[test]
fn an_access_list_names_the_other_interfaces_once() {
    if !needs("nftables") {
        return;
    }
    let host = Host::new();
    let _containers = ["web", "db"].map(|name| host.add_container(name));
    host.netpipe("network add shop").status(0);
    host.netpipe(format!("{ATTACH} -i lan0")).status(0);

    let alone = host.netpipe("attach netns:db net:shop --in 10.8.0.0/24").status(0).err;
    assert!(!alone.contains("other interfaces"), "{alone}");
    host.netpipe("attach netns:web net:shop --in 10.8.0.0/24 -p 8080:80")
        .status(0)
        .stderr_has("also restricts the container's other interfaces (lan0)");

    let again = host
        .netpipe("attach netns:web net:shop --in 10.9.0.0/24 -p 8081:81")
        .status(0)
        .stderr_has("--in replaces the whole list, which has lost `10.8.0.0/24`")
        .stderr_has("--publish replaces the whole list, which has lost `8080:80/tcp`")
        .err;
    assert!(!again.contains("other interfaces"), "{again}");
}

#[test]
fn an_address_gets_the_prefix_length_of_its_link() {
    let host = Host::new();
    let _containers = ["web", "db"].map(|name| host.add_container(name));
    host.netpipe("network add lan --bridge br1 --subnet 10.1.0.0/20").status(0);
    host.netpipe("bridge add br2 --address 10.2.0.1/22").status(0);
    host.netpipe("attach netns:db br3 10.3.0.6/26").status(0);

    for (typed, mended) in [
        ("net:lan 10.1.0.5", "net:lan 10.1.0.5/20"),
        ("br1 10.1.0.5", "br1 10.1.0.5/20"),
        ("br2 10.2.0.5@10.2.0.1 -i lan0", "br2 10.2.0.5/22@10.2.0.1 -i lan0"),
        ("br3 10.3.0.5", "br3 10.3.0.5/26"),
        ("br4 10.4.0.5 255.255.0.0", "br4 10.4.0.5/16"),
    ] {
        host.netpipe(format!("attach netns:web {typed}"))
            .status(2)
            .stderr_has(&format!(": netpipe attach netns:web {mended}\n"));
    }
    host.netpipe("attach netns:web br2 10.9.0.5").status(2).stderr_has("if its subnet is a /24");
}
