use std::ffi::OsString;

use super::guesses::all_guesses;
use super::typed_line::TypedLine;
use super::{add_corrected_command_hint, find_hint_for_misplaced_word};
use crate::cli::build_clap_command;

pub(super) fn split_args(line: &str) -> Vec<OsString> {
    let words = shlex::split(line).unwrap();
    words.into_iter().map(Into::into).collect()
}

pub(super) fn render_usage_error(line: &str) -> String {
    let args = split_args(&format!("netpipe {line}"));
    let error = build_clap_command().try_get_matches_from(&args).unwrap_err();
    add_corrected_command_hint(&args, error).to_string()
}

#[test]
fn a_similar_option_is_offered_only_if_it_means_the_same() {
    let attach = "attach web br0 10.0.0.5/24";
    assert!(render_usage_error(&format!("{attach} --route-default")).contains("'--default-route'"));
    assert!(render_usage_error(&format!("{attach} --no-prob")).contains("'--no-probe'"));
    assert!(!render_usage_error("network add shop --no-nat").contains("'--no-out'"));
}

#[test]
fn a_wrong_guess_names_the_right_command() {
    for (guess, command) in [
        ("uninstall", "setup --undo --all"),
        ("network add lan --ip-range 10.6.0.0/28", "network add lan --range 10.6.0.0/28"),
        ("capture web", "exec web -- tcpdump -ni any"),
        ("link a b", "attach a veth:b ADDRESS --peer-address PEER"),
        ("link add br5 type bridge", "bridge add BRIDGE"),
        ("ip link del br5", "bridge del BRIDGE"),
        ("addr add 10.0.0.9/24 dev np0", "attach CONTAINER LINK ADDRESS --ifname IFNAME"),
        ("addr add br0 10.0.0.9/24 dev", "attach dev br0 10.0.0.9/24 --ifname IFNAME"),
        ("limit web 10mbit", "shape web --rate 10mbit"),
        ("publish web 8080:80", "attach web net:NETWORK --publish 8080:80"),
        ("ip add web 10.0.0.9/24", "attach web LINK 10.0.0.9/24 --ifname IFNAME"),
        (
            "attach web br0 10.0.0.5/24 --nat",
            "network add br0 --bridge br0 --subnet 10.0.0.0/24 --nat",
        ),
        (
            "attach --mtu 1400 --bridge br0 web --ip=10.0.0.5/24 -i eth7",
            "attach web br0 10.0.0.5/24 --mtu 1400 -i eth7",
        ),
        ("attach web lan --dhcp", "attach web lan dhcp"),
        ("connect br0 web", "attach web br0 ADDRESS"),
        ("network connect lan web", "attach web net:lan"),
        ("delete web", "detach web"),
        ("prune", "gc"),
        ("host undrain h2", "host drain h2 --undo"),
        ("limit show", "shape CONTAINER --rate RATE"),
        ("--all-hosts ls", "list"),
        ("--vlan 10 attach web br0", "attach"),
        ("network --subnet 10.1.0.0/24 add shop", "network add"),
        ("join abc", "fabric join …"),
        ("web eth0 10.0.0.5/24", "attach web eth0 10.0.0.5/24"),
        ("attach engine1 lan --ip 10.0.0.5/24", "attach engine1 lan 10.0.0.5/24"),
        ("ip web", "list web"),
        ("fabric remove h3", "host del h3"),
        ("tenant add acme", "network add acme"),
        ("vlan add web 10", "attach web BRIDGE ADDRESS --vlan 10"),
        ("create network shop --ipv6", "network add shop --ipv6"),
        ("delete bridge br0", "bridge del br0"),
        ("tunnels", "tunnel list"),
        ("drain h2", "host drain h2"),
        ("br0 web 10.0.0.5/24", "attach web br0 10.0.0.5/24"),
        ("capture 'my web'", "exec 'my web' -- tcpdump -ni any"),
    ] {
        let text = render_usage_error(guess);
        assert!(text.contains(&format!("`netpipe {command}`")), "{guess}: {text}");
    }
}

#[test]
fn a_tip_has_all_of_the_users_arguments_or_none() {
    for (guess, loses_options) in [
        ("connect www br0 10.0.0.5/24 --vlan 10", true),
        ("set www br0 10.0.0.5/24 --mtu 1300", true),
        ("disconnect www --dry-run", true),
        ("prune --dry-run", true),
        ("--state-dir /run/x delete www", true),
        ("network connect --alias db shop www", true),
        ("attach www br0 10.0.0.5/24 --nat --vlan 10", true),
        ("attach www br0 --ip 10.0.0.5/24 --gw 10.0.0.1", true),
        ("attach www br0 --ip 10.0.0.5/24 --ip6 fd00::5/64", false),
        ("attach www net:shop --nat", false),
        ("disconnect www br0", false),
    ] {
        let text = render_usage_error(guess);
        assert!(!text.contains("www"), "{guess}: {text}");
        assert_eq!(text.contains("the other options"), loses_options, "{guess}: {text}");
    }
}

#[test]
#[cfg(feature = "cluster")]
fn only_a_typing_error_gets_a_similar_name() {
    for (line, tip) in [
        ("attch web", "'attach'"),
        ("atach web 10.0.0.5/24", "'attach'"),
        ("up", "`netpipe help commands`"),
        ("stauts", "'status'"),
        ("agent unpause", "the subcommands are: "),
        ("fabric unjoin", "the subcommands are: "),
        ("network lst", "'list'"),
        ("attach web br0 auto --gatway 10.0.0.1", "'--gateway'"),
        ("attach web br0 auto --dry", "'--dry-run'"),
        ("funnelweb", "`netpipe help commands`"),
        ("bridge add br0 --speed 10", "the options are: --"),
        ("bridge br0", "the subcommands are: add, del"),
        ("attach web br0 auto --probe", "for example: `netpipe attach "),
        ("attach web", "for example: `netpipe attach "),
    ] {
        let text = render_usage_error(line);
        assert!(text.contains(tip) && text.matches("tip:").count() == 1, "{line}: {text}");
    }
}

#[test]
fn a_tip_repeats_no_password_and_no_control_character() {
    for line in [
        "attach web br0 --ip 10.0.0.5/24 --kv-user root:secret",
        "drain h2 --kv-user=root:secret",
        "join npt1.secret",
        "put key value --kv https://root:secret@192.0.2.1",
        "capture secret\u{1b}[2J",
    ] {
        let text = render_usage_error(line);
        assert!(!text.contains("secret"), "{text}");
    }
}

#[test]
fn a_misplaced_word_is_told_from_a_missing_container() {
    let hints_for =
        |line: &str| find_hint_for_misplaced_word(&split_args(line)).unwrap_or_default();

    assert!(hints_for("netpipe ls networks").contains("`netpipe network list`"));
    assert!(hints_for("netpipe show bridges").contains("`netpipe bridge list`"));
    assert!(hints_for("netpipe rm network shop").contains("`netpipe network del shop`"));
    assert!(
        hints_for("netpipe route add web default via 10.0.0.1")
            .contains("route web add default via")
    );
    assert!(
        hints_for("netpipe route add default via 10.0.0.1").contains("route CONTAINER add default")
    );
    assert!(hints_for("netpipe route add blackhole fd00::/8").contains("CONTAINER add blackhole"));
    assert!(hints_for("netpipe route add fd00::/8 dev eth1").contains("CONTAINER add fd00::/8"));
    assert!(hints_for("netpipe tc qdisc show").contains("`netpipe tc CONTAINER qdisc show`"));
    assert_eq!(hints_for("netpipe route web show"), "");
    assert_eq!(hints_for("netpipe show web"), "");
    assert_eq!(hints_for("netpipe show host"), "");
}

#[test]
#[cfg(feature = "cluster")]
fn no_guess_exists_as_a_command_or_has_two_rows() {
    let root = super::build_full_command();
    let mut seen = std::collections::BTreeSet::new();
    for guess in all_guesses() {
        for command in guess.commands {
            for word in guess.words.split(' ') {
                assert!(seen.insert((command, word)), "{command} {word}");

                let args = split_args(&format!("netpipe {command} {word}"));
                let line = TypedLine::scan(&root, &args).unwrap();
                assert_eq!(line.path, *command, "{word}");
                assert!(line.known_options.is_empty(), "{command} {word}");
            }
        }
    }
}

#[test]
#[cfg(feature = "cluster")]
fn every_command_in_a_tip_is_valid() {
    let sample_value = |piece: &str| match piece {
        "ADDRESS" | "PEER" => "10.0.0.5/24".to_owned(),
        "SUBNET" => "10.0.0.0/24".to_owned(),
        "HOST" | "IP" => "192.0.2.2".to_owned(),
        "HOST-PORT" | "PORT" | "N" | "ID" => "1400".to_owned(),
        "RATE" => "10mbit".to_owned(),
        "TIME" => "10ms".to_owned(),
        "PERCENT" => "1%".to_owned(),
        "OPTIONS" => String::new(),
        other => other.to_lowercase(),
    };
    let fill_word = |word: &str| Vec::from_iter(word.split(':').map(sample_value)).join(":");

    let tips = all_guesses().flat_map(|guess| guess.tips);
    let quotes = tips.flat_map(|tip| tip.split('`').skip(1).step_by(2));
    for quote in quotes.filter(|quote| quote.starts_with("netpipe ") && *quote != "netpipe attach")
    {
        let line = quote.split(['|', '>']).next().unwrap().replace(['{', '}'], "");
        let line = Vec::from_iter(line.split(' ').map(fill_word)).join(" ");
        let parsed = build_clap_command().try_get_matches_from(split_args(&line));
        assert!(parsed.is_ok(), "{line}: {}", parsed.unwrap_err());
    }
}
