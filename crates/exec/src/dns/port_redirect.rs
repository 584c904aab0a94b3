//! Redirects DNS queries for port 53 to netpipe, which listens on another port and leaves port 53
//! free for other servers.
//!
//! A query's port is rewritten after all filters, and a reply's port before them. So firewalls and
//! connection tracking see only port 53, and no state outlives the table, which is deleted when the
//! server stops.
//!
//! | Query to an address of netpipe | Goes to |
//! |---|---|
//! | from a container on that bridge; the probe | netpipe |
//! | all others | another server at port 53 if there is one, otherwise netpipe |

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

const SERVERS_SET: &str = "servers";
const CLIENTS_SET: &str = "askers";

/// The addresses on which netpipe's DNS server listens, and each container's address paired with
/// the server address that it queries.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RedirectedServerAndClientIps {
    pub servers: BTreeSet<IpAddr>,
    pub clients: BTreeSet<(IpAddr, IpAddr)>,
}

pub struct DnsRedirectTable {
    /// Keeps the table's socket in the file descriptor store, for the next DNS server process.
    _kept: StoredFdGuard,
    table: SocketOwnedTable,
    /// The addresses that this process last wrote to the table.
    current: RedirectedServerAndClientIps,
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
        // "h" is the socket's name in the file descriptor store.
        let (socket, stored_fd) =
            fd_store::claim_or_create_fd("h", create).or_fail_with(error_message)?;
        Ok(Self {
            _kept: stored_fd,
            table: SocketOwnedTable::from_socket("dns", socket).or_fail_with(error_message)?,
            current: RedirectedServerAndClientIps::default(),
        })
    }

    /// Replaces the addresses in the table's sets, unless they are unchanged.
    pub fn write_addresses(&mut self, desired: RedirectedServerAndClientIps) -> Result<()> {
        if desired == self.current {
            return Ok(());
        }

        let element = |stem, addresses: &[IpAddr]| {
            let key = Vec::from_iter(addresses.iter().copied().map(NftValue::Address));
            SetElement::new(
                NftSet::name_with_family_suffix(stem, IpFamily::from_ip(addresses[0])),
                &key,
                &[],
            )
        };
        let mut elements = Vec::from_iter(
            desired
                .servers
                .iter()
                .map(|ip| element(SERVERS_SET, &[*ip])),
        );
        for (client, server) in &desired.clients {
            elements.push(element(CLIENTS_SET, &[*client, *server]));
        }

        let result = self
            .table
            .replace_set_elements(&build_server_and_client_nft_sets(), &elements);
        result.or_fail_with(|| "cannot change the nftables table `netpipe-dns`".into())?;
        self.current = desired;
        Ok(())
    }
}

fn build_server_and_client_nft_sets() -> Vec<NftSet> {
    let sets_of_family = |family| {
        let set = |stem, key: &[NftDataType]| {
            NftSet::new(NftSet::name_with_family_suffix(stem, family), key, &[])
        };
        let address = NftDataType::Address(family);
        [
            set(SERVERS_SET, &[address]),
            set(CLIENTS_SET, &[address, address]),
        ]
    };
    IpFamily::ALL.into_iter().flat_map(sets_of_family).collect()
}

fn build_set_match(stem: &str, family: IpFamily, sides: &[PacketSide]) -> NftExpr {
    let key = sides.iter().map(|side| SetKeyField::Address(family, *side));
    NftExpr::In(NftSet::name_with_family_suffix(stem, family), key.collect())
}

/// The rules of the redirect table, by purpose.
#[derive(Default)]
struct RedirectRules {
    /// Keep the queries for netpipe from being translated. The DNAT rule of `docker run -p 53:53`
    /// would otherwise capture them.
    keep: Vec<Vec<NftExpr>>,
    /// Send the queries of netpipe's containers, and the probe, to netpipe's port.
    queries: Vec<Vec<NftExpr>>,
    /// Send all other queries to netpipe's port, unless another server listens on port 53.
    fallback: Vec<Vec<NftExpr>>,
    /// Give netpipe's answers the source port 53.
    answers: Vec<Vec<NftExpr>>,
}

impl RedirectRules {
    fn add_for_family(&mut self, transport: L4Protocol, family: IpFamily, probe: &[u8]) {
        use PacketSide::{Destination, Source};
        let is_query = NftExpr::Port(transport, Destination, DNS_PORT);
        let is_client = build_set_match(CLIENTS_SET, family, &[Source, Destination]);
        let to_server = vec![
            is_query.clone(),
            build_set_match(SERVERS_SET, family, &[Destination]),
        ];
        let to_netpipe_port = |matches: &[NftExpr]| {
            build_port_rewrite_nft_rules(matches, transport, Destination, NETPIPE_DNS_PORT)
        };

        let mut netpipe_matches = vec![vec![is_query, is_client]];
        if transport == L4Protocol::Udp {
            let is_probe = NftExpr::Datagram(probe.to_vec());
            netpipe_matches.push(concat_matches_and_final_expr(&to_server, is_probe));
        }
        for matches in &netpipe_matches {
            let keep = NftExpr::KeepDestination(family);
            self.keep.push(concat_matches_and_final_expr(matches, keep));
            self.queries.extend(to_netpipe_port(matches));
        }
        self.fallback.extend(to_netpipe_port(&to_server));

        let answer = [
            NftExpr::Port(transport, Source, NETPIPE_DNS_PORT),
            build_set_match(SERVERS_SET, family, &[Source]),
        ];
        self.answers.extend(build_port_rewrite_nft_rules(
            &answer, transport, Source, DNS_PORT,
        ));
    }
}

fn build_redirect_nft_chains(probe: &[u8]) -> [NftChain; 4] {
    let mut rules = RedirectRules::default();
    for transport in [L4Protocol::Udp, L4Protocol::Tcp] {
        let is_query = NftExpr::Port(transport, PacketSide::Destination, DNS_PORT);
        let to_other_server = vec![is_query, NftExpr::HasSocket, NftExpr::Accept];
        rules.fallback.push(to_other_server);
        for family in IpFamily::ALL {
            rules.add_for_family(transport, family, probe);
        }
    }

    let query_rules = [rules.queries, rules.fallback].concat();
    let chain = |name, hook, priority, rules| NftChain {
        is_nat: priority == PRIORITY_BEFORE_ENGINE_NAT,
        ..NftChain::new_base(name, hook, priority, rules)
    };
    [
        chain(
            "keep",
            NfHook::Prerouting,
            PRIORITY_BEFORE_ENGINE_NAT,
            rules.keep.clone(),
        ),
        chain(
            "keep_own",
            NfHook::Output,
            PRIORITY_BEFORE_ENGINE_NAT,
            rules.keep,
        ),
        chain("questions", NfHook::Input, PRIORITY_LAST, query_rules),
        chain("answers", NfHook::Output, PRIORITY_FIRST, rules.answers),
    ]
}

/// Builds the rules that rewrite a port. UDP gets an extra first rule, for packets without a
/// checksum. `matches` must test that same port, so that only one of the rules applies to a packet.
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
