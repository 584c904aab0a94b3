use std::ffi::OsString;

use super::guesses::{MISSING_ARGUMENT, all_guesses};
use super::{add_corrected_command_hint, add_hint_if_group_was_taken_for_container};
use crate::cli::build_clap_command;
use netpipe_base::Error;

fn split_args(line: &str) -> Vec<OsString> {
    let words = shlex::split(line).unwrap();
    words.into_iter().map(Into::into).collect()
}

fn render_usage_error(line: &str) -> String {
    let args = split_args(&format!("netpipe {line}"));
    let error = build_clap_command()
        .try_get_matches_from(&args)
        .unwrap_err();
    add_corrected_command_hint(&args, error).to_string()
}

#[test]
fn a_wrong_guess_names_the_right_command() {
    for (guess, command) in [
        ("uninstall", "setup --undo --all"),
        ("capture web", "exec web -- tcpdump -ni any"),
        ("link a b", "attach a veth:b ADDRESS --peer-address PEER"),
        ("limit web 10mbit", "shape web --rate 10mbit"),
        (
            "publish web 8080:80",
            "attach web net:NETWORK --publish 8080:80",
        ),
        (
            "ip add web 10.0.0.9/24",
            "attach web LINK 10.0.0.9/24 --ifname IFNAME",
        ),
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
        ("vlan add web 10", "attach web BRIDGE ADDRESS --vlan 10"),
        ("create network shop --ipv6", "network add shop --ipv6"),
        ("delete bridge br0", "bridge del br0"),
        ("tunnels", "tunnel list"),
        ("drain h2", "host drain h2"),
        ("br0 web 10.0.0.5/24", "attach web br0 10.0.0.5/24"),
        ("capture 'my web'", "exec 'my web' -- tcpdump -ni any"),
    ] {
        let text = render_usage_error(guess);
        assert!(
            text.contains(&format!("`netpipe {command}`")),
            "{guess}: {text}"
        );
    }
}

#[test]
fn only_a_typing_error_gets_a_similar_name() {
    for (line, tip) in [
        ("attch web", "'attach'"),
        ("network lst", "'list'"),
        ("attach web br0 auto --gatway 10.0.0.1", "'--gateway'"),
        ("attach web br0 auto --dry", "'--dry-run'"),
        ("funnelweb", "`netpipe help commands`"),
        ("bridge br0", "the subcommands are: add, del"),
        (
            "attach web br0 auto --probe",
            "for example: `netpipe attach ",
        ),
        ("attach web", "for example: `netpipe attach "),
    ] {
        let text = render_usage_error(line);
        assert!(
            text.contains(tip) && text.matches("tip:").count() == 1,
            "{line}: {text}"
        );
    }
}

#[test]
fn a_tip_repeats_no_password_and_no_control_character() {
    for line in [
        "attach web br0 --ip 10.0.0.5/24 --kv-user root:secret",
        "drain h2 --kv-user=root:secret",
        "capture secret\u{1b}[2J",
    ] {
        let text = render_usage_error(line);
        assert!(!text.contains("secret"), "{text}");
    }
}

#[test]
fn a_group_is_told_from_a_missing_container() {
    let hints_for = |line: &str| {
        let error = Error::not_found("no such container");
        let error = add_hint_if_group_was_taken_for_container(&split_args(line), error);
        error.hints().join("\n")
    };

    assert!(hints_for("netpipe ls networks").contains("`netpipe network list`"));
    assert!(hints_for("netpipe show bridges").contains("`netpipe bridge list`"));
    assert!(hints_for("netpipe rm network shop").contains("`netpipe network del shop`"));
    assert_eq!(hints_for("netpipe show web"), "");
    assert_eq!(hints_for("netpipe show host"), "");
}

#[test]
fn no_guess_exists_as_a_command_or_has_two_rows() {
    let mut seen = std::collections::BTreeSet::new();
    for guess in all_guesses() {
        for command in guess.commands {
            for word in guess.words.split(' ') {
                assert!(seen.insert((command, word)), "{command} {word}");

                let typed_word = word.replace(MISSING_ARGUMENT, "");
                let text = render_usage_error(&format!("{command} {typed_word}"));
                let start_of_tip = guess.tips[0].split('{').next().unwrap();
                assert!(text.contains(start_of_tip), "{command} {word}: {text}");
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
        "HOST-PORT" | "PORT" | "N" => "1400".to_owned(),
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
        let line = quote.split('|').next().unwrap().replace(['{', '}'], "");
        let line = Vec::from_iter(line.split(' ').map(fill_word)).join(" ");
        let parsed = build_clap_command().try_get_matches_from(split_args(&line));
        assert!(parsed.is_ok(), "{line}: {}", parsed.unwrap_err());
    }
}
