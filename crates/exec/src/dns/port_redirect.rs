//! Lets netpipe's DNS server answer on port 53 without occupying that port.
//!
//! The host may run a server such as dnsmasq on that port, or want to start one later. So netpipe
//! listens on port 61053, and an nftables table redirects the queries.
//!
//! A query to one of netpipe's addresses always goes to netpipe if it comes from a *client*, one of
//! the containers that netpipe serves at that address. So does the *probe*, the query by which
//! commands detect the server. Any other query goes to another server at port 53 if there is one,
//! and otherwise to netpipe.
//!
//! This is a plain rewrite of the port, not NAT. A query's port is rewritten after all filters, and
//! a reply's port before them. So firewalls and connection tracking see only port 53, and no state
//! outlives the table, which is deleted when the server stops.

use std::collections::BTreeSet;
use std::net::IpAddr;

use netpipe_base::{Result, ResultExt as _};
use netpipe_sys::fd_store::{self, StoredFdGuard};
use netpipe_sys::firewall::{
    IpFamily, L4Protocol, NfHook, NftChain, NftDataType, NftExpr, NftSet, NftValue, PacketSide,
    SetElement, SetKeyField, SocketOwnedTable,
};

pub const DNS_PORT: u16 = 53;

/// The port of netpipe's DNS server. It is above the kernel's default ephemeral ports.
pub const NETPIPE_DNS_PORT: u16 = 61053;

/// A chain priority that runs before the container engines' NAT chains, which have priority -100.
pub(super) const PRIORITY_BEFORE_ENGINE_NAT: i32 = -110;
/// A chain priority that runs before connection tracking and the `raw` table.
pub(super) const PRIORITY_FIRST: i32 = -450;
pub(super) const PRIORITY_LAST: i32 = 1 << 30;

/// The name of the table's socket in the file descriptor store, which keeps a descriptor open from
/// one server process to the next.
const STORED_SOCKET_NAME: &str = "h";

type RuleExprs = Vec<NftExpr>;

// Each set exists once per IP family, and its name gets that family as a suffix.
const SERVERS_SET: &str = "servers";
const CLIENTS_SET: &str = "askers";

/// The addresses on which netpipe's DNS server listens, and each container's address paired with
/// the server address that it queries.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DnsRedirectAddresses {
    pub servers: BTreeSet<IpAddr>,
    pub clients: BTreeSet<(IpAddr, IpAddr)>,
}

pub struct DnsRedirectTable {
    /// Keeps the table's socket in the file descriptor store, for the next DNS server process.
    _kept: StoredFdGuard,
    table: SocketOwnedTable,
    /// The addresses that this process last wrote to the table.
    current: DnsRedirectAddresses,
}

impl DnsRedirectTable {
    /// Creates the table, or inherits it from the previous DNS server process. `probe` is the query
    /// by which commands detect the server.
    pub fn create_or_inherit(probe: &[u8]) -> Result<Self> {
        let error_message = || "cannot create the nftables table `netpipe-dns`".to_owned();
        let create = || {
            SocketOwnedTable::create(
                "dns",
                &build_server_and_client_nft_sets(),
                &build_redirect_nft_chains(probe),
            )
        };
        let (socket, stored_fd) =
            fd_store::claim_or_create_fd(STORED_SOCKET_NAME, create).or_fail_with(error_message)?;
        Ok(Self {
            _kept: stored_fd,
            table: SocketOwnedTable::from_socket("dns", socket).or_fail_with(error_message)?,
            current: DnsRedirectAddresses::default(),
        })
    }

    /// Replaces the addresses in the table's sets, unless they are unchanged.
    pub fn replace_ips_in_redirect_nft_sets(
        &mut self,
        desired: DnsRedirectAddresses,
    ) -> Result<()> {
        if desired == self.current {
            return Ok(());
        }

        let element = |set_name, addresses: &[IpAddr]| {
            let key = Vec::from_iter(addresses.iter().copied().map(NftValue::Address));
            SetElement::new(
                NftSet::name_with_family_suffix(set_name, IpFamily::from_ip(addresses[0])),
                &key,
                &[],
            )
        };
        let mut elements =
            Vec::from_iter(desired.servers.iter().map(|ip| element(SERVERS_SET, &[*ip])));
        for (client, server) in &desired.clients {
            elements.push(element(CLIENTS_SET, &[*client, *server]));
        }

        let result =
            self.table.replace_set_elements(&build_server_and_client_nft_sets(), &elements);
        result.or_fail_with(|| "cannot change the nftables table `netpipe-dns`".into())?;
        self.current = desired;
        Ok(())
    }
}

fn build_server_and_client_nft_sets() -> Vec<NftSet> {
    let sets_of_family = |family| {
        let set = |set_name, key: &[NftDataType]| {
            NftSet::new(NftSet::name_with_family_suffix(set_name, family), key, &[])
        };
        let address = NftDataType::Address(family);
        [set(SERVERS_SET, &[address]), set(CLIENTS_SET, &[address, address])]
    };
    IpFamily::ALL.into_iter().flat_map(sets_of_family).collect()
}

fn build_set_match(set_name: &str, family: IpFamily, sides: &[PacketSide]) -> NftExpr {
    let key = sides.iter().map(|side| SetKeyField::Address(family, *side));
    NftExpr::In(NftSet::name_with_family_suffix(set_name, family), key.collect())
}

#[derive(Default)]
struct RedirectRules {
    /// Keep the queries for netpipe from being translated. The DNAT rule of `docker run -p 53:53`
    /// would otherwise capture them.
    nat_exemptions: Vec<RuleExprs>,
    /// Send the queries of netpipe's containers, and the query by which commands detect the server,
    /// to netpipe's port.
    queries: Vec<RuleExprs>,
    /// Send all other queries to netpipe's port, unless another server listens on port 53.
    fallback: Vec<RuleExprs>,
    /// Give netpipe's answers the source port 53.
    answers: Vec<RuleExprs>,
}

impl RedirectRules {
    fn add_redirect_rules_for_ip_family(
        &mut self,
        transport: L4Protocol,
        family: IpFamily,
        probe: &[u8],
    ) {
        use PacketSide::{Destination, Source};
        let to_dns_port = NftExpr::Port(transport, Destination, DNS_PORT);
        let to_server = build_set_match(SERVERS_SET, family, &[Destination]);
        let from_client = build_set_match(CLIENTS_SET, family, &[Source, Destination]);

        self.add_rules_forcing_queries_to_netpipe(
            transport,
            family,
            &[to_dns_port.clone(), from_client],
        );
        if transport == L4Protocol::Udp {
            let has_probe_payload = NftExpr::Datagram(probe.to_vec());
            self.add_rules_forcing_queries_to_netpipe(
                transport,
                family,
                &[to_dns_port.clone(), to_server.clone(), has_probe_payload],
            );
        }
        self.fallback
            .extend(build_rules_rewriting_to_netpipe_port(transport, &[to_dns_port, to_server]));

        let answer = [
            NftExpr::Port(transport, Source, NETPIPE_DNS_PORT),
            build_set_match(SERVERS_SET, family, &[Source]),
        ];
        self.answers.extend(build_port_rewrite_nft_rules(&answer, transport, Source, DNS_PORT));
    }

    /// Sends the queries that `matches` selects to netpipe, whatever else uses port 53.
    fn add_rules_forcing_queries_to_netpipe(
        &mut self,
        transport: L4Protocol,
        family: IpFamily,
        matches: &[NftExpr],
    ) {
        let keep_destination = NftExpr::KeepDestination(family);
        self.nat_exemptions.push(concat_matches_and_final_expr(matches, keep_destination));
        self.queries.extend(build_rules_rewriting_to_netpipe_port(transport, matches));
    }
}

fn build_rules_rewriting_to_netpipe_port(
    transport: L4Protocol,
    matches: &[NftExpr],
) -> Vec<RuleExprs> {
    build_port_rewrite_nft_rules(matches, transport, PacketSide::Destination, NETPIPE_DNS_PORT)
}

fn build_redirect_nft_chains(probe: &[u8]) -> [NftChain; 4] {
    let mut rules = RedirectRules::default();
    for transport in [L4Protocol::Udp, L4Protocol::Tcp] {
        let to_dns_port = NftExpr::Port(transport, PacketSide::Destination, DNS_PORT);
        let to_other_server = vec![to_dns_port, NftExpr::HasSocket, NftExpr::Accept];
        rules.fallback.push(to_other_server);
        for family in IpFamily::ALL {
            rules.add_redirect_rules_for_ip_family(transport, family, probe);
        }
    }

    let query_rules = [rules.queries, rules.fallback].concat();
    let nat_chain = |name, hook, rules| NftChain {
        is_nat: true,
        ..NftChain::new_filter_base_chain(name, hook, PRIORITY_BEFORE_ENGINE_NAT, rules)
    };
    [
        nat_chain("keep", NfHook::Prerouting, rules.nat_exemptions.clone()),
        // The chain `keep_own` exempts the host's own queries from NAT too.
        nat_chain("keep_own", NfHook::Output, rules.nat_exemptions),
        NftChain::new_filter_base_chain("questions", NfHook::Input, PRIORITY_LAST, query_rules),
        NftChain::new_filter_base_chain("answers", NfHook::Output, PRIORITY_FIRST, rules.answers),
    ]
}

/// Builds the rules that set the port on `side` to `port`, in the packets that `matches` selects.
///
/// UDP needs two rules: one for packets without a checksum, and then one for the others. `matches`
/// must test the old port on that side, so that a packet which the first rule has changed skips the
/// second.
pub(super) fn build_port_rewrite_nft_rules(
    matches: &[NftExpr],
    transport: L4Protocol,
    side: PacketSide,
    port: u16,
) -> Vec<Vec<NftExpr>> {
    let mut rules = Vec::new();
    if transport == L4Protocol::Udp {
        let action = NftExpr::SetPortWithoutChecksum(side, port);
        rules.push(concat_matches_and_final_expr(matches, action));
    }
    let action = NftExpr::SetPort(transport, side, port);
    rules.push(concat_matches_and_final_expr(matches, action));
    rules
}

fn concat_matches_and_final_expr(matches: &[NftExpr], last: NftExpr) -> Vec<NftExpr> {
    [matches, &[last]].concat()
}
