use super::find_hint_for_misplaced_word;
use super::tests::{render_usage_error, split_args};

const MAC: &str = "02:00:00:00:00:33";

#[test]
fn another_tools_syntax_is_answered_with_the_users_own_values() {
    const VXLAN: &str = "tunnel add vxlan vx0 --vni 42 --remote 192.0.2.2";
    const ATTACH: &str = "attach c3 br2 10.2.0.3/24";
    for (typed, mended) in [
        ("bridge add br1 10.1.0.1/24", "bridge add br1 --address 10.1.0.1/24"),
        ("network create --attachable n 10.1.0.0/24", "network add n --subnet 10.1.0.0/24"),
        ("tunnel add vx0 --type vxlan --vni 42 --remote 192.0.2.2", VXLAN),
        ("tunnel add vx0 type vxlan id 42 remote 192.0.2.2", VXLAN),
        ("tunnel add vx0 --vni 42 --remote 192.0.2.2", VXLAN),
        ("tunnel add vxlan vx0 --id=42 --peer 192.0.2.2", VXLAN),
        ("tunnel add g1 mode gre remote 192.0.2.2", "tunnel add gre g1 --remote 192.0.2.2"),
        (
            "tunnel add g1 --type gre --remote 192.0.2.2 --bridge br0",
            "tunnel add gretap g1 --remote 192.0.2.2 --bridge br0",
        ),
        ("apply net.yaml --prune=all --dry-run", "apply -f net.yaml --prune=all --dry-run"),
        ("plan net.yaml", "plan -f net.yaml"),
        (&format!("{ATTACH} {MAC}"), &format!("{ATTACH} --mac {MAC}")),
        (&format!("{ATTACH} {MAC}@10"), &format!("{ATTACH} --mac {MAC} --vlan 10")),
        (&format!("{ATTACH} @10 -i eth2"), &format!("{ATTACH} --vlan 10 -i eth2")),
        (&format!("{ATTACH} tag=10 mtu 1400"), &format!("{ATTACH} --vlan 10 --mtu 1400")),
        (&format!("{ATTACH} via 10.2.0.1"), &format!("{ATTACH} --gateway 10.2.0.1")),
        ("attach mtu --net shop --port 80:80", "attach mtu net:shop --publish 80:80"),
        ("detach -i np0 web", "detach web np0"),
        ("shape web np0 10mbit", "shape web np0 --rate 10mbit"),
        ("shape web dev np0 root netem delay 100ms", "shape web np0 --delay 100ms"),
        ("--wait -i eth1", "pipework --wait -i eth1"),
        ("bridge show", "bridge list"),
        ("tunnel show", "tunnel list"),
        ("network inspect", "network list"),
    ] {
        let text = render_usage_error(typed);
        assert!(text.contains(&format!("`netpipe {mended}`")), "{typed}: {text}");
    }
}

#[test]
fn a_line_is_not_respelled_in_part() {
    for typed in [
        "bridge add www 10.1.0.1/24 --speed 10",
        "attach www br0 auto mtu",
        "attach www br0 auto mtu huge",
        "apply www.yaml other.yaml",
        "apply www.yaml --kv-user root:secret",
    ] {
        let text = render_usage_error(typed);
        assert!(!text.contains("write `netpipe"), "{typed}: {text}");
    }
}

#[test]
fn a_shaping_value_is_told_from_an_interface() {
    for (word, options) in [
        ("10mbit", Some("--rate 10mbit")),
        ("1.5s", Some("--delay 1.5s")),
        ("off", Some("--clear")),
        ("np0", None),
        ("ms", None),
    ] {
        let hint = find_hint_for_misplaced_word(&split_args(&format!("netpipe shape web {word}")));
        assert_eq!(hint, options.map(|text| format!("did you mean `netpipe shape web {text}`?")));
    }
}
