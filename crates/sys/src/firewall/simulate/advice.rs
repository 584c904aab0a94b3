//! Tells the user which firewall rule blocks netpipe's traffic, and builds the command that allows
//! it.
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

use std::fmt;

use super::allow_command::{
    InsertPosition, find_nftables_conf_with_chain, format_firewalld_allow_command,
    format_iptables_allow_command, format_nft_allow_command, format_ufw_allow_command,
    is_ufw_user_chain, protocol_name,
};
use super::chain_walk::{DropCause, DropLocation};
use super::flow::{FilterHook, FlowProtocol, SimulatedFlow};
use crate::firewall::FirewallBackend;
use crate::firewall::base_chains::BaseChain;
use netpipe_base::command;
use netpipe_spec::escape_and_truncate;

/// The table of Docker's nftables backend. Docker rewrites this table, so netpipe never suggests
/// editing it.
pub const DOCKER_NFT_TABLE: &str = "docker-bridges";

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
            DropCause::Missed => write!(f, "{}; {}", self.detail, self.fix),
            _ => write!(f, "{}; to allow it,{run} {}", self.detail, self.fix),
        }
    }
}

impl FirewallBlockerAdvice {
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
        let fix = firewall.format_fix_allowing_flow(flow, base, drop_location, visited_chains);

        let blocker = firewall.describe_blocker(base, dropping_chain);
        let cause = drop_location.cause;
        let by_policy = if cause == DropCause::Policy { " by its policy" } else { "" };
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
    pub fn would_fix_renumber_rule_of_other_fix(&self, other: &Self) -> bool {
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
    pub fn advice_for_rule_missing_published_port(
        flow: &SimulatedFlow,
        chain: &str,
        port: u16,
    ) -> Self {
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
                "repeat the rule with `{}` in place of the address and the port",
                command!(
                    "-o npr+ -p",
                    protocol,
                    "-m conntrack --ctdir ORIGINAL --ctorigdstport",
                    port
                )
            ),
            is_command: false,
            position: None,
        }
    }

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
        let is_ufw_active = visited_chains.iter().any(|visited| is_ufw_user_chain(visited));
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
                let legacy = if self == Self::IptablesLegacy { "the legacy " } else { "" };
                format!("chain `{chain}` of {legacy}`table {table}`")
            }
        }
    }

    /// Formats the command that allows the flow in this firewall's syntax, or prose for a `bridge`
    /// table.
    fn format_fix_allowing_flow(
        self,
        flow: &SimulatedFlow,
        base: &BaseChain,
        drop_location: &DropLocation,
        visited_chains: &[String],
    ) -> String {
        let dropping_chain = drop_location.chain.as_str();
        let (accept_chain, after_rule) = &drop_location.accept_position;
        let position = InsertPosition { chain: accept_chain, after_rule: *after_rule };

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

/// Returns the family and name of the chain's table, such as `inet filter`.
fn qualified_table_name(base: &BaseChain) -> String {
    format!("{} {}", base.family_name(), base.table)
}
