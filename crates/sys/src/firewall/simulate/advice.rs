//! Tells the user which firewall rule blocks netpipe's traffic, and builds the command that allows
//! it.
//!
//! The simulator has walked a sample packet, called a *flow*, through the host's firewall, and has
//! found where it is dropped. After `netpipe tunnel add`, that might be VXLAN from `192.0.2.20` in
//! the chain `input` of `table inet host`. The warning then ends with a command to paste: `nft
//! 'insert rule inet host input ip saddr 192.0.2.20 udp dport 4789 accept'`.
//!
//! The command must be in the language of whichever program manages that chain, because ufw or
//! firewalld would lose a raw rule at their next reload. Where the syntax allows, the new rule goes
//! after the user's earlier denials, so that those still apply.
//!
//! Up to four chain names play a part, and they may all differ:
//!
//! - The *base* chain is where the packet enters the table, such as `INPUT`.
//! - The *visited* chains are those that the packet passes through. Their names reveal ufw, or
//!   firewalld's zone.
//! - The *dropping* chain has the rule or policy that drops the packet.
//! - The chain of the `InsertPosition` gets the new rule. This is the dropping chain or, if that
//!   just drops everything, a chain that leads to it.
//!
//! Start at `FirewallBlockerAdvice::new`, which finds out which `Firewall` manages the dropping
//! chain. The shared formatting helpers follow, and then one section each for ufw, iptables, nft
//! and firewalld.

use std::{fmt, fs};

use ipnetwork::IpNetwork;

use super::chain_walk::{DropCause, DropLocation};
use super::flow::{AllowRuleLinksAndSubnets, FilterHook, FlowProtocol, SimulatedFlow};
use crate::firewall::FirewallBackend;
use crate::firewall::base_chains::BaseChain;
use netpipe_spec::escape_and_truncate;

/// The files that nftables.service loads: the first on Debian and Arch, the second on Fedora.
const NFTABLES_CONFIG_FILES: [&str; 2] = ["/etc/nftables.conf", "/etc/sysconfig/nftables.conf"];

/// The table of Docker's nftables backend. Docker rewrites this table, so netpipe never suggests
/// editing it.
pub const DOCKER_NFT_TABLE: &str = "docker-bridges";

/// What blocks a flow, and how the user can allow it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FirewallBlockerAdvice {
    pub cause: DropCause,
    /// A sentence that says which firewall or chain drops which traffic.
    pub detail: String,
    /// How to allow the flow: a shell command, or prose if no command is specific enough. A
    /// command's change persists across reloads and reboots for ufw, firewalld and most rules of an
    /// nftables configuration file; otherwise the command ends with a reminder comment.
    pub fix: String,
    /// Whether `fix` is a shell command, rather than prose.
    pub is_command: bool,
    /// The chain, and the number of the rule after which the fix inserts its rule. `None` for
    /// advice that inserts no rule.
    position: Option<(String, usize)>,
}

impl fmt::Display for FirewallBlockerAdvice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let run = if self.is_command { " run:" } else { "" };
        match self.cause {
            // Nothing is blocked, so there is nothing to allow: see `from_bypassed_rule`.
            DropCause::Missed => write!(f, "{}; {}", self.detail, self.fix),
            _ => write!(f, "{}; to allow it,{run} {}", self.detail, self.fix),
        }
    }
}

impl FirewallBlockerAdvice {
    /// Builds the advice for a flow that is dropped at `drop_location`. `visited_chains` are the
    /// chains that the packet has passed through.
    pub(super) fn new(
        flow: &SimulatedFlow,
        backend: FirewallBackend,
        base: &BaseChain,
        drop_location: &DropLocation,
        visited_chains: &[String],
    ) -> Self {
        let dropping_chain = drop_location.chain.as_str();
        if base.table == DOCKER_NFT_TABLE {
            return Self::from_docker_isolation(flow, dropping_chain);
        }

        let flow = &widen_flow_for_allow_rule(flow);
        let firewall = Firewall::detect(backend, base, dropping_chain, visited_chains);
        let fix = firewall.format_fix(flow, base, drop_location, visited_chains);

        let blocker = firewall.describe_blocker(base, dropping_chain);
        let cause = drop_location.cause;
        let by_policy = if cause == DropCause::Policy {
            " by its policy"
        } else {
            ""
        };
        Self {
            cause,
            detail: format!("{blocker} drops {}{by_policy}", flow.description),
            fix,
            is_command: firewall != Firewall::NftBridgeFamily,
            position: Some(drop_location.accept_position.clone()),
        }
    }

    /// Returns whether running this fix first would change the rule number that `other`'s fix
    /// refers to.
    pub fn would_shift_rule_index_of(&self, other: &Self) -> bool {
        let (Some((chain, after_rule)), Some((other_chain, other_after_rule))) =
            (&self.position, &other.position)
        else {
            return false;
        };
        // A new rule renumbers the rules below it in the same chain.
        chain == other_chain && after_rule < other_after_rule
    }

    /// Builds the advice for a firewall rule in `chain` that fails to protect a published `port`.
    ///
    /// The user has written a rule for a container's own address or port, which works on Docker's
    /// bridges. This container belongs to a tenant, an isolated group of networks behind its own
    /// router, so the host sees neither, and the rule does not match `flow`. In the suggested rule,
    /// `npr+` matches the host's links to those routers.
    pub fn from_bypassed_rule(flow: &SimulatedFlow, chain: &str, port: u16) -> Self {
        let protocol = protocol_name(flow);
        let family = flow.family();
        Self {
            cause: DropCause::Missed,
            detail: format!(
                "a rule in chain `{}` guards the ports of Docker's bridges, but not a tenant's \
                 port {port}/{protocol} in {family}: the host sees neither the container's \
                 address nor its port",
                escape_and_truncate(chain)
            ),
            fix: format!(
                "repeat the rule with `-o npr+ -p {protocol} -m conntrack --ctdir ORIGINAL \
                 --ctorigdstport {port}` in place of the address and the port"
            ),
            is_command: false,
            position: None,
        }
    }

    /// Builds the advice for a flow that Docker drops in `chain`, to keep its networks apart.
    fn from_docker_isolation(flow: &SimulatedFlow, chain: &str) -> Self {
        Self {
            cause: DropCause::Docker,
            detail: format!(
                "Docker keeps its networks apart: chain `{}` of table `{DOCKER_NFT_TABLE}` \
                 drops {}",
                escape_and_truncate(chain),
                flow.description
            ),
            fix: "connect both to one network with `docker network connect`, or publish the port"
                .to_owned(),
            is_command: false,
            position: None,
        }
    }
}

/// The program that manages a dropping chain, and so decides the syntax of the fix.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Firewall {
    /// A table of the `bridge` family. It gets only prose, no command: its rules see ports as
    /// interfaces, and not every kernel can match on the ports' bridge.
    NftBridgeFamily,
    Firewalld,
    Ufw,
    /// iptables on its old kernel interface, which `iptables-legacy` edits.
    IptablesLegacy,
    /// iptables on top of nf_tables.
    IptablesNft,
    /// Any other nftables table, such as one from `/etc/nftables.conf`.
    Nft,
}

impl Firewall {
    /// Guesses from the names of tables and chains which program manages the dropping `chain`.
    /// `base` is the chain at which the packet entered the table.
    fn detect(
        backend: FirewallBackend,
        base: &BaseChain,
        chain: &str,
        visited_chains: &[String],
    ) -> Self {
        // Detect an active ufw by its `-user-` chains. Its top-level chains prove nothing, because
        // a disabled ufw leaves them in place, empty.
        let is_ufw_active = visited_chains
            .iter()
            .any(|visited| is_ufw_user_chain(visited));
        // The drop is ufw's if it happens in the base chain, whose policy ufw sets, or in one of
        // ufw's own chains.
        let is_ufws_chain = chain == base.name || chain.starts_with("ufw");

        // firewalld and ufw write iptables or nftables rules themselves, so test for them before
        // plain iptables and nftables.
        if base.family_name() == "bridge" {
            Self::NftBridgeFamily
        } else if base.table == "firewalld" {
            Self::Firewalld
        } else if is_ufw_active && is_ufws_chain {
            Self::Ufw
        } else if backend == FirewallBackend::Legacy {
            Self::IptablesLegacy
        } else if base.is_iptables_filter_chain() {
            Self::IptablesNft
        } else {
            Self::Nft
        }
    }

    /// Names the firewall or the `chain` that drops the flow.
    fn describe_blocker(self, base: &BaseChain, chain: &str) -> String {
        let chain = escape_and_truncate(chain);
        let table = qualified_table_name(base);
        let table = escape_and_truncate(&table);
        match self {
            Self::Firewalld => format!("firewalld (chain `{}`)", base.name),
            Self::Ufw => format!("ufw (chain `{}`)", base.name),
            Self::NftBridgeFamily => format!("chain `{chain}` of `table {table}`"),
            Self::IptablesLegacy | Self::IptablesNft | Self::Nft => {
                let legacy = if self == Self::IptablesLegacy {
                    "the legacy "
                } else {
                    ""
                };
                format!("chain `{chain}` of {legacy}`table {table}`")
            }
        }
    }

    /// Formats the command that allows the flow in this firewall's syntax, or prose for a `bridge`
    /// table.
    fn format_fix(
        self,
        flow: &SimulatedFlow,
        base: &BaseChain,
        drop_location: &DropLocation,
        visited_chains: &[String],
    ) -> String {
        let dropping_chain = drop_location.chain.as_str();
        let (accept_chain, after_rule) = &drop_location.accept_position;
        let position = InsertPosition {
            chain: accept_chain,
            after_rule: *after_rule,
        };

        match self {
            Self::NftBridgeFamily => {
                let bridge = &flow.input;
                format!(
                    "add a rule there for the ports of `{bridge}` alone; `meta ibrname` matches \
                     them if the kernel has nft_meta_bridge"
                )
            }
            Self::Firewalld => format_firewalld_allow_command(flow, visited_chains, dropping_chain),
            Self::Ufw => format_ufw_allow_command(flow, is_ufw_user_chain(dropping_chain)),
            Self::IptablesLegacy => format_iptables_allow_command(flow, "-legacy", position),
            // The program's name needs no suffix, so the command is plain `iptables` or
            // `ip6tables`.
            Self::IptablesNft => format_iptables_allow_command(flow, "", position),
            Self::Nft => {
                let table = qualified_table_name(base);
                let file = find_nftables_conf_with_chain(&table, accept_chain);
                format_nft_allow_command(flow, &table, position, drop_location.cause, file)
            }
        }
    }
}

/// Returns the flow that the suggested firewall rule should allow.
///
/// Three kinds of flow are widened to all protocols:
///
/// - Traffic between the ports of one bridge.
/// - A forwarded ping, which is just a sample for all forwarded traffic.
/// - Traffic to a published port (`is_translated`), because netpipe's own table already blocks
///   everything else.
fn widen_flow_for_allow_rule(flow: &SimulatedFlow) -> SimulatedFlow {
    let is_forwarded_ping = flow.hook == FilterHook::Forward && flow.service == FlowProtocol::Ping;
    let mut widened = flow.clone();
    if flow.is_bridged || flow.is_translated || is_forwarded_ping {
        widened.service = FlowProtocol::Any;
    }
    widened
}

/// Where a fix inserts its accept rule.
#[derive(Clone, Copy)]
struct InsertPosition<'a> {
    chain: &'a str,
    /// The 1-based number of the rule after which to insert, or 0 for the top.
    after_rule: usize,
}

/// Returns the family and name of the chain's table, such as `inet filter`.
fn qualified_table_name(base: &BaseChain) -> String {
    format!("{} {}", base.family_name(), base.table)
}

fn protocol_number(flow: &SimulatedFlow) -> u8 {
    let (number, _) = flow.protocol();
    number
}

fn protocol_name(flow: &SimulatedFlow) -> &'static str {
    let (_, name) = flow.protocol();
    name
}

/// Quotes `text` as one shell word, if necessary.
fn shell_quote(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.:/".contains(c);
    if text.chars().all(is_plain) {
        text.to_owned()
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}

/// Formats a link name or name prefix in the syntax of iptables and ufw.
fn format_iptables_ifname(name: &str) -> String {
    match name.strip_suffix('*') {
        Some(prefix) => format!("{}+", shell_quote(prefix)),
        None => shell_quote(name),
    }
}

/// Formats a single address without a prefix length, and a subnet as in `10.0.0.0/24`.
fn format_ip_or_subnet(subnet: IpNetwork) -> String {
    if subnet == IpNetwork::from(subnet.ip()) {
        subnet.ip().to_string()
    } else {
        format!("{}/{}", subnet.network(), subnet.prefix())
    }
}

/// The words with which a firewall's syntax introduces each condition.
#[derive(Clone, Copy)]
struct MatchKeywords<'a> {
    input: &'a str,
    output: &'a str,
    source: &'a str,
    destination: &'a str,
}

/// Formats the conditions of `scope`, each with a leading space.
fn format_match_conditions(
    scope: &AllowRuleLinksAndSubnets,
    keywords: MatchKeywords<'_>,
    format_link: fn(&str) -> String,
) -> String {
    let conditions = [
        (keywords.input, scope.input.as_deref().map(format_link)),
        (keywords.output, scope.output.as_deref().map(format_link)),
        (keywords.source, scope.source.map(format_ip_or_subnet)),
        (
            keywords.destination,
            scope.destination.map(format_ip_or_subnet),
        ),
    ];
    conditions
        .into_iter()
        .filter_map(|(keyword, value)| Some(format!(" {keyword} {}", value?)))
        .collect()
}

// ---- ufw ----

/// Returns whether `chain` has the rules that the user has added to ufw.
fn is_ufw_user_chain(chain: &str) -> bool {
    chain.starts_with("ufw") && chain.contains("-user-")
}

/// Formats the ufw command that allows the flow. `is_denied` means that a user's ufw rule drops the
/// flow, so the new rule must come first.
fn format_ufw_allow_command(flow: &SimulatedFlow, is_denied: bool) -> String {
    let route = if flow.hook == FilterHook::Forward {
        " route"
    } else {
        ""
    };
    // ufw assumes incoming traffic. An outgoing rule needs `out`, unless it gets `out on <LINK>`
    // below.
    let out = if flow.hook == FilterHook::Output && flow.scope.output.is_none() {
        " out"
    } else {
        ""
    };

    let keywords = MatchKeywords {
        input: "in on",
        output: "out on",
        source: "from",
        destination: "to",
    };
    let scope = format_match_conditions(&flow.scope, keywords, format_iptables_ifname);
    // In ufw's syntax, a port follows a destination, so `to any` stands in for a missing one.
    let destination = if flow.scope.destination.is_none() {
        " to any"
    } else {
        ""
    };
    let service = match flow.service {
        FlowProtocol::Any | FlowProtocol::Ping | FlowProtocol::Pong => String::new(),
        FlowProtocol::Tcp(port) => format!("{destination} port {port} proto tcp"),
        FlowProtocol::Udp(port) => format!("{destination} port {port} proto udp"),
        FlowProtocol::Dns => format!("{destination} port 53"),
        FlowProtocol::Gre => format!("{destination} proto gre"),
    };

    let rule = format!("allow{out}{scope}{service}");
    if is_denied {
        // ufw refuses to prepend a rule if it already has any rule for the same traffic, and only a
        // plain `allow` replaces such a rule. So allow, delete, and then prepend.
        format!("ufw{route} {rule}; ufw{route} delete {rule}; ufw{route} prepend {rule}")
    } else {
        format!("ufw{route} {rule}")
    }
}

// ---- iptables ----

/// Formats the iptables command that inserts an accept rule. `flavour` is the program name's
/// suffix, empty or `-legacy`.
fn format_iptables_allow_command(
    flow: &SimulatedFlow,
    flavour: &str,
    InsertPosition { chain, after_rule }: InsertPosition<'_>,
) -> String {
    let keywords = MatchKeywords {
        input: "-i",
        output: "-o",
        source: "-s",
        destination: "-d",
    };
    let scope = format_match_conditions(&flow.scope, keywords, format_iptables_ifname);
    // Each entry of `services` becomes one command. DNS takes two, because `-p` names a single
    // protocol.
    let services = match flow.service {
        FlowProtocol::Any if flow.is_translated => vec![" -m conntrack --ctstate DNAT".into()],
        FlowProtocol::Any => vec![String::new()],
        FlowProtocol::Pong => vec![" -m conntrack --ctstate RELATED,ESTABLISHED".into()],
        FlowProtocol::Ping | FlowProtocol::Gre => vec![format!(" -p {}", protocol_number(flow))],
        FlowProtocol::Tcp(port) => vec![format!(" -p tcp --dport {port}")],
        FlowProtocol::Udp(port) => vec![format!(" -p udp --dport {port}")],
        FlowProtocol::Dns => vec![" -p udp --dport 53".into(), " -p tcp --dport 53".into()],
    };

    let program = flow.family().iptables_program();
    let mut chain_and_position = shell_quote(chain);
    // `-I` inserts at the top of the chain, unless it is given the number that the new rule should
    // get.
    if after_rule > 0 {
        chain_and_position = format!("{chain_and_position} {}", after_rule + 1);
    }

    let format_command =
        |service| format!("{program}{flavour} -I {chain_and_position}{scope}{service} -j ACCEPT");
    let commands: Vec<_> = services.iter().map(format_command).collect();
    format!(
        "{} # and save it with your other rules",
        commands.join(" && ")
    )
}

// ---- nft ----

/// Returns the configuration file of nftables.service if it defines the chain. Appending a rule for
/// an undefined chain would make the whole file fail to load.
fn find_nftables_conf_with_chain(table: &str, chain: &str) -> Option<&'static str> {
    let defines_chain = |file: &&str| {
        fs::read_to_string(file).is_ok_and(|script| script_defines_chain(&script, table, chain))
    };
    NFTABLES_CONFIG_FILES.into_iter().find(defines_chain)
}

/// Returns whether an nft(8) script defines `chain` inside the block of `table`.
fn script_defines_chain(script: &str, table: &str, chain: &str) -> bool {
    let target_blocks = [format!("table {table}"), format!("chain {chain}")];
    let mut open_blocks = Vec::new();
    let mut statement = String::new();
    let mut rest = script.chars();

    // Track the headings of the enclosing `{ }` blocks. Skip comments and quoted strings.
    while let Some(character) = rest.next() {
        // Collect text up to the next delimiter. If that is `{`, the text is the heading of a
        // block.
        if !matches!(character, '{' | '}' | '#' | '"' | ';' | '\n') {
            statement.push(character);
            continue;
        }

        match character {
            '{' => open_blocks.push(statement.split_whitespace().collect::<Vec<_>>().join(" ")),
            '}' => {
                open_blocks.pop();
            }
            '#' => skip_past(&mut rest, '\n'),
            '"' => skip_past(&mut rest, '"'),
            _ => {}
        }
        // The chain is found once the open blocks are exactly the table and, inside it, the chain.
        if open_blocks == target_blocks {
            return true;
        }
        statement.clear();
    }
    false
}

/// Consumes characters up to and including the next `end`.
fn skip_past(characters: &mut std::str::Chars<'_>, end: char) {
    while characters.next().is_some_and(|character| character != end) {}
}

/// Formats the nft command that allows the flow, and saves the rule in `file` if possible. The rule
/// is added to the running ruleset directly, because reloading the file would flush the container
/// engines' rules.
fn format_nft_allow_command(
    flow: &SimulatedFlow,
    table: &str,
    InsertPosition { chain, after_rule }: InsertPosition<'_>,
    cause: DropCause,
    file: Option<&str>,
) -> String {
    let ip = if flow.source.is_ipv4() { "ip" } else { "ip6" };
    let source = format!("{ip} saddr");
    let destination = format!("{ip} daddr");
    let keywords = MatchKeywords {
        input: "iifname",
        output: "oifname",
        source: &source,
        destination: &destination,
    };
    let scope = format_match_conditions(&flow.scope, keywords, |name| format!("\"{name}\""));

    let service = match flow.service {
        FlowProtocol::Any if flow.is_translated => " ct status dnat".to_owned(),
        FlowProtocol::Any => String::new(),
        FlowProtocol::Pong => " ct state related,established".to_owned(),
        FlowProtocol::Ping | FlowProtocol::Gre => {
            format!(" meta l4proto {}", protocol_number(flow))
        }
        FlowProtocol::Tcp(port) => format!(" tcp dport {port}"),
        FlowProtocol::Udp(port) => format!(" udp dport {port}"),
        FlowProtocol::Dns => " meta l4proto { tcp, udp } th dport 53".to_owned(),
    };

    // The new rule goes into one of three places. If no earlier denial must stay ahead of it
    // (`after_rule` is 0), it goes to the top. Otherwise it goes to the end if the chain's policy
    // drops the flow, and into the middle, by index, if a later rule does.
    let needs_index = after_rule > 0 && cause != DropCause::Policy;
    let rule = if needs_index {
        // nft counts rules from 0, and adds the new rule after the one at `index`.
        let index = after_rule - 1;
        format!("add rule {table} {chain} index {index}{scope}{service} accept")
    } else if after_rule == 0 {
        format!("insert rule {table} {chain}{scope}{service} accept")
    } else {
        format!("add rule {table} {chain}{scope}{service} accept")
    };

    let nft_command = format!("nft {}", shell_quote(&rule));
    // sed's `$a` appends a line to the end of the file.
    let sed_script = shell_quote(&format!("$a {rule}"));
    // Do not save a rule that has an index: a later edit could invalidate the index, and make the
    // whole file fail to load.
    match file {
        Some(file) if !needs_index => format!("{nft_command} && sed -i {sed_script} {file}"),
        _ => format!("{nft_command} # and add it to the file that defines the chain"),
    }
}

// ---- firewalld ----

const FIREWALL_CMD_PERMANENT: &str = "firewall-cmd --permanent";

/// Finds the firewalld zone that the packet passed through, from the names of the visited chains.
fn find_firewalld_zone(visited_chains: &[String]) -> Option<&str> {
    visited_chains.iter().find_map(|chain| {
        // A zone's chains have names such as `filter_IN_public_allow`. Those of a policy look the
        // same, but have `policy_` before the name.
        let (_direction, rest) = chain.strip_prefix("filter_")?.split_once('_')?;
        (rest.strip_suffix("_deny").or(rest.strip_suffix("_allow")))
            .filter(|zone| !zone.starts_with("policy_"))
    })
}

/// Formats the firewall-cmd commands that allow the flow, which firewalld drops in
/// `dropping_chain`.
fn format_firewalld_allow_command(
    flow: &SimulatedFlow,
    visited_chains: &[String],
    dropping_chain: &str,
) -> String {
    // firewalld keeps the deny rules of a zone or policy in a chain whose name ends in `_deny`.
    let is_denied = dropping_chain.ends_with("_deny");
    let zone_option =
        find_firewalld_zone(visited_chains).map(|zone| format!(" --zone={}", shell_quote(zone)));
    let zone_command = format!(
        "{FIREWALL_CMD_PERMANENT}{}",
        zone_option.unwrap_or_default()
    );
    let rich_rule = format_firewalld_rich_rule(flow, is_denied);

    // Zones filter only traffic to the host, so routed and outgoing traffic needs a policy.
    let commands = match flow.hook {
        FilterHook::Input => format_zone_rule_command(&zone_command, &rich_rule),
        FilterHook::Output => OUTPUT_POLICY.format_commands(&rich_rule),
        FilterHook::Forward if flow.is_bridged => {
            format_zone_forward_commands(&zone_command, &flow.input)
        }
        // A deny rule or another policy drops the flow, so the accept rule goes into a policy that
        // runs early.
        FilterHook::Forward if is_denied || dropping_chain.contains("_policy_") => {
            EARLY_FORWARD_POLICY.format_commands(&rich_rule)
        }
        // Only the zone's default blocks the flow, so let all other policies run first.
        FilterHook::Forward => LAST_FORWARD_POLICY.format_commands(&rich_rule),
    };

    // A rich rule cannot match an interface, so warn that the rule is wider than needed.
    let scope_warning = match (flow.hook, &flow.scope.input, &flow.scope.output) {
        (FilterHook::Input, Some(_), _) => " # this opens it on every interface of the zone",
        (FilterHook::Output, _, Some(_)) => " # this opens it on every interface",
        _ => "",
    };
    format!("{commands} && firewall-cmd --reload{scope_warning}")
}

/// Adds `rich_rule` to a zone. `zone_command` is the start of a firewall-cmd command for that zone.
fn format_zone_rule_command(zone_command: &str, rich_rule: &str) -> String {
    format!("{zone_command} --add-rich-rule={rich_rule}")
}

/// Adds the bridge to the zone that already handles it by default, and allows forwarding within
/// that zone.
///
/// Keeping the zone leaves the bridge's access to the host unchanged. `zone_command` is the start
/// of a firewall-cmd command for that zone.
fn format_zone_forward_commands(zone_command: &str, bridge: &str) -> String {
    let bridge = shell_quote(bridge);
    format!("{zone_command} --add-interface={bridge} && {zone_command} --add-forward")
}

/// A firewalld policy that a fix creates. Policies with a lower priority run first.
#[derive(Clone, Copy)]
struct FirewalldPolicy {
    name: &'static str,
    ingress_zone: &'static str,
    priority: i32,
}

const OUTPUT_POLICY: FirewalldPolicy = FirewalldPolicy {
    name: "netpipe-out",
    ingress_zone: "HOST",
    priority: -1,
};
const EARLY_FORWARD_POLICY: FirewalldPolicy = FirewalldPolicy {
    name: "netpipe",
    ingress_zone: "ANY",
    priority: -1,
};
const LAST_FORWARD_POLICY: FirewalldPolicy = FirewalldPolicy {
    name: "netpipe-last",
    ingress_zone: "ANY",
    priority: 32767,
};

impl FirewalldPolicy {
    /// Creates the policy, which may already exist, and adds `rich_rule` to it.
    fn format_commands(self, rich_rule: &str) -> String {
        let Self {
            name,
            ingress_zone,
            priority,
        } = self;
        let policy = format!("{FIREWALL_CMD_PERMANENT} --policy={name}");
        format!(
            "{FIREWALL_CMD_PERMANENT} -q --new-policy={name} || true; {policy} \
             --set-priority={priority} && {policy} --add-ingress-zone={ingress_zone} && \
             {policy} --add-egress-zone=ANY && {policy} --add-rich-rule={rich_rule}"
        )
    }
}

/// Formats a firewalld rich rule that accepts the flow. A rich rule cannot match an interface, so a
/// forwarding rule without addresses uses the sample packet's addresses. `is_denied` means that a
/// deny rule drops the flow.
fn format_firewalld_rich_rule(flow: &SimulatedFlow, is_denied: bool) -> String {
    let mut scope = flow.scope.clone();
    if scope.source.or(scope.destination).is_none() && flow.hook == FilterHook::Forward {
        scope.source = Some(flow.source.into());
        scope.destination = Some(flow.destination.into());
    }

    let format_address = |key: &str, subnet: Option<IpNetwork>| {
        subnet.map_or_else(String::new, |subnet| {
            format!(" {key} address={}", format_ip_or_subnet(subnet))
        })
    };
    let source = format_address("source", scope.source);
    let destination = format_address("destination", scope.destination);
    let service = match flow.service {
        FlowProtocol::Any => String::new(),
        FlowProtocol::Ping | FlowProtocol::Pong | FlowProtocol::Gre => {
            format!(" protocol value={}", protocol_name(flow))
        }
        FlowProtocol::Tcp(port) => format!(" port port={port} protocol=tcp"),
        FlowProtocol::Udp(port) => format!(" port port={port} protocol=udp"),
        FlowProtocol::Dns => " service name=dns".to_owned(),
    };

    let family = if flow.source.is_ipv4() {
        "ipv4"
    } else {
        "ipv6"
    };
    // Without an explicit priority, firewalld evaluates deny rules before allow rules.
    let priority = if is_denied { " priority=-1" } else { "" };
    shell_quote(&format!(
        "rule{priority} family={family}{source}{destination}{service} accept"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_firewall_is_told_in_its_own_words() {
        let source = "10.0.0.5".parse().unwrap();
        let destination = "10.0.0.1".parse().unwrap();
        let flow = SimulatedFlow::new_to_host(
            String::new(),
            "br$0",
            source,
            destination,
            FlowProtocol::Dns,
        );
        assert_eq!(
            format_ufw_allow_command(&flow, false),
            "ufw allow in on 'br$0' to 10.0.0.1 port 53"
        );

        let visited_chains =
            ["filter_IN_policy_a_allow", "filter_IN_my_lan_allow"].map(String::from);
        assert_eq!(
            format_firewalld_allow_command(&flow, &visited_chains, "filter_INPUT"),
            "firewall-cmd --permanent --zone=my_lan --add-rich-rule='rule family=ipv4 destination \
             address=10.0.0.1 service name=dns accept' && firewall-cmd --reload \
             # this opens it on every interface of the zone"
        );

        let rule = "insert rule inet f in iifname \"br$0\" ip daddr 10.0.0.1 \
                    meta l4proto { tcp, udp } th dport 53 accept";
        let top = InsertPosition {
            chain: "in",
            after_rule: 0,
        };
        assert_eq!(
            format_nft_allow_command(&flow, "inet f", top, DropCause::Policy, Some("/f")),
            format!("nft '{rule}' && sed -i '$a {rule}' /f")
        );
    }

    #[test]
    fn a_file_has_to_define_the_chain_in_the_table() {
        let script = "table inet filter { # }\n chain input { log prefix \"}\"; tcp dport { 22 } accept; }\n\
                      # chain old {\n\tchain  output{\n}\n}\ntable ip nat { chain late { }; }";
        let chains = ["input", "output", "old", "late", "in"];
        let is_defined = chains.map(|chain| script_defines_chain(script, "inet filter", chain));
        assert_eq!(is_defined, [true, true, false, false, false]);
    }
}
