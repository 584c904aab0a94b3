//! Tab completion in bash.

use std::fs;

use crate::checkout;
use crate::support::Host;

/// Calls the completion function as bash does. `words` is the line as bash splits it, and `last`
/// the text to replace.
const TAB: &str = r#"netpipe() { "$NETPIPE" "$@"; }
source <(netpipe completions bash)
COMP_LINE=$1 COMP_POINT=${#1} COMP_WORDS=($2) COMP_TYPE=9
[[ $1 != *' ' ]] || COMP_WORDS+=("")
COMP_CWORD=$((${#COMP_WORDS[@]} - 1))
$(complete -p netpipe | sed 's/.*-F \([^ ]*\).*/\1/') netpipe "$3"
echo "${COMPREPLY[*]}"
"#;

#[test]
fn bash_completes_the_names_of_objects_on_the_host() {
    let host = Host::new();
    host.add_container("web");
    host.sh("ip link add up0 type veth peer name down0");
    for line in [
        "network add lan --bridge br0 --subnet 10.0.0.0/24",
        "attach netns:web net:lan auto",
        "network add shop --tenant acme --subnet 10.1.0.0/24",
    ] {
        host.netpipe(line).status(0);
    }
    let script = host.directory().join("tab");
    fs::write(&script, TAB).unwrap();
    host.sh("ip netns add 'a b'");
    for (line, last, offered) in [
        ("show netns:a", "a", "a\\ b"),
        ("attach web br", "br", "br0"),
        ("attach netns:web br", "br", "br0"),
        ("attach web np", "np", ""),
        ("attach web net:l", "l", "lan"),
        ("attach web net:", "", "lan shop"),
        ("list --tenant a", "a", "acme"),
        ("tenant show a", "a", "acme"),
        ("service show api --tenant a", "a", "acme"),
        ("attach web macvlan:u", "u", "up0"),
        ("attach web veth:netns:w", "w", "web"),
        ("attach web br0 auto --network=l", "l", "lan"),
        ("trace netns:w", "w", "web"),
        ("trace netns:web ho", "ho", "host"),
        ("stats netns:", "", "a\\ b web"),
        ("netns del w", "w", "web"),
        ("bridge port add br0 u", "u", "up0"),
        ("network show ", "", "lan shop"),
        ("network show --js", "--js", "--json"),
        ("attach web br0 ", "", "auto dhcp dhcp6 slaac none"),
        ("tunnel add g", "g", "gre gretap geneve"),
        ("bridge add ovs0 --datapath n", "n", "netdev"),
    ] {
        let line = format!("netpipe {line}");
        let words = line.replace(':', " : ").replace('=', " = ");
        let call = host.command_as("bash", [script.to_str().unwrap(), &line, &words, last]);
        let run = call.env("NETPIPE", checkout::netpipe_binary()).run();
        assert_eq!(run.status(0).out.trim(), offered, "{line}");
    }
}
