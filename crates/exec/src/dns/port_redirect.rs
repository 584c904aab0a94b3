//! Brings questions for port 53 to netpipe, which listens at another port and leaves that one to others.
//!
//! The port of a packet is rewritten after all filters, and that of an answer before them. So firewalls
//! and connection tracking see port 53 alone, and no state outlives the table, which ends when the server is stopped.
//!
//! | Question to an address of netpipe | Goes to |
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

/// netpipe's port, above those that the kernel gives to clients by default.
pub const NETPIPE_DNS_PORT: u16 = 61053;

/// Before the translations of the engines, which are at -100.
pub(super) const PRIORITY_BEFORE_ENGINE_NAT: i32 = -110;
/// Before connection tracking and the table `raw`.
pub(super) const PRIORITY_FIRST: i32 = -450;
pub(super) const PRIORITY_LAST: i32 = 1 << 30;

const SERVERS_SET: &str = "servers";
const CLIENTS_SET: &str = "askers";

/// The addresses at which netpipe listens, and each container with the one that it asks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RedirectedServerAndClientIps {
    pub servers: BTreeSet<IpAddr>,
    pub askers: BTreeSet<(IpAddr, IpAddr)>,
}

pub struct DnsRedirectTable {
    _kept: StoredFdGuard,
    table: SocketOwnedTable,
    now: RedirectedServerAndClientIps,
}

impl DnsRedirectTable {
    /// Makes the table, or takes the former server's. `probe` is the question by which commands find the server.
    pub fn create_or_inherit(probe: &[u8]) -> Result<Self> {
        let cannot = || "cannot create the nftables table `netpipe-dns`".to_owned();
        let create = || {
            SocketOwnedTable::create(
                "dns",
                &build_server_and_client_nft_sets(),
                &build_redirect_nft_chains(probe),
            )
        };
        let (socket, kept) = fd_store::claim_or_create_fd("h", create).or_fail_with(cannot)?;
        Ok(Self {
            _kept: kept,
            table: SocketOwnedTable::from_socket("dns", socket).or_fail_with(cannot)?,
            now: RedirectedServerAndClientIps::default(),
        })
    }

    pub fn write_addresses(&mut self, wanted: RedirectedServerAndClientIps) -> Result<()> {
        if wanted == self.now {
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
        let mut all = Vec::from_iter(wanted.servers.iter().map(|ip| element(SERVERS_SET, &[*ip])));
        for (from, to) in &wanted.askers {
            all.push(element(CLIENTS_SET, &[*from, *to]));
        }
        let filled = self
            .table
            .replace_set_elements(&build_server_and_client_nft_sets(), &all);
        filled.or_fail_with(|| "cannot change the nftables table `netpipe-dns`".into())?;
        self.now = wanted;
        Ok(())
    }
}

fn build_server_and_client_nft_sets() -> Vec<NftSet> {
    let both = |family| {
        let set = |stem, key: &[NftDataType]| {
            NftSet::new(NftSet::name_with_family_suffix(stem, family), key, &[])
        };
        let address = NftDataType::Address(family);
        [
            set(SERVERS_SET, &[address]),
            set(CLIENTS_SET, &[address, address]),
        ]
    };
    IpFamily::ALL.into_iter().flat_map(both).collect()
}

fn build_set_match(stem: &str, family: IpFamily, ends: &[PacketSide]) -> NftExpr {
    let key = ends.iter().map(|end| SetKeyField::Address(family, *end));
    NftExpr::In(NftSet::name_with_family_suffix(stem, family), key.collect())
}

fn build_redirect_nft_chains(probe: &[u8]) -> [NftChain; 4] {
    let mut keep = Vec::new();
    let mut take = Vec::new();
    let mut rest = Vec::new();
    let mut back = Vec::new();
    for transport in [L4Protocol::Udp, L4Protocol::Tcp] {
        let asks = NftExpr::Port(transport, PacketSide::Destination, DNS_PORT);
        let to_agent = |rule: &Vec<NftExpr>| {
            build_port_rewrite_nft_rules(rule, transport, PacketSide::Destination, NETPIPE_DNS_PORT)
        };
        rest.push(vec![asks.clone(), NftExpr::HasSocket, NftExpr::Accept]);
        for family in IpFamily::ALL {
            let to_server = vec![
                asks.clone(),
                build_set_match(SERVERS_SET, family, &[PacketSide::Destination]),
            ];
            let is_asker = build_set_match(
                CLIENTS_SET,
                family,
                &[PacketSide::Source, PacketSide::Destination],
            );
            let mut own = vec![vec![asks.clone(), is_asker]];
            if transport == L4Protocol::Udp {
                own.push(concat_matches_and_final_expr(
                    &to_server,
                    NftExpr::Datagram(probe.to_vec()),
                ));
            }
            // Otherwise `docker run -p 53:53` would take them.
            keep.extend(
                own.iter().map(|rule| {
                    concat_matches_and_final_expr(rule, NftExpr::KeepDestination(family))
                }),
            );
            take.extend(own.iter().flat_map(to_agent));
            rest.extend(to_agent(&to_server));
            let answer = [
                NftExpr::Port(transport, PacketSide::Source, NETPIPE_DNS_PORT),
                build_set_match(SERVERS_SET, family, &[PacketSide::Source]),
            ];
            back.extend(build_port_rewrite_nft_rules(
                &answer,
                transport,
                PacketSide::Source,
                DNS_PORT,
            ));
        }
    }
    take.extend(rest);
    let chain = |name, hook, priority, rules| NftChain {
        is_nat: priority == PRIORITY_BEFORE_ENGINE_NAT,
        ..NftChain::new_base(name, hook, priority, rules)
    };
    [
        chain(
            "keep",
            NfHook::Prerouting,
            PRIORITY_BEFORE_ENGINE_NAT,
            keep.clone(),
        ),
        chain("keep_own", NfHook::Output, PRIORITY_BEFORE_ENGINE_NAT, keep),
        chain("questions", NfHook::Input, PRIORITY_LAST, take),
        chain("answers", NfHook::Output, PRIORITY_FIRST, back),
    ]
}

/// The rules that rewrite a port. `matches` must test that port, so that only one of them applies.
pub(super) fn build_port_rewrite_nft_rules(
    matches: &[NftExpr],
    transport: L4Protocol,
    end: PacketSide,
    port: u16,
) -> Vec<Vec<NftExpr>> {
    let bare = (transport == L4Protocol::Udp).then_some(NftExpr::SetPortWithoutChecksum(end, port));
    let all = bare
        .into_iter()
        .chain([NftExpr::SetPort(transport, end, port)]);
    all.map(|last| concat_matches_and_final_expr(matches, last))
        .collect()
}

fn concat_matches_and_final_expr(matches: &[NftExpr], last: NftExpr) -> Vec<NftExpr> {
    [matches, &[last]].concat()
}
