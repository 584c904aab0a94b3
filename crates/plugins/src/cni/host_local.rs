//! Interprets the keys of CNI's `host-local` IPAM plugin, for configurations in which netpipe
//! replaces that plugin.
//!
//! A container gets one address from each *range set*, so a dual-stack network has two sets.
//! netpipe allocates from a *pool* instead: a `NetworkSpec` with only subnets, ranges, gateways and
//! exclusions. The pool excludes the addresses that `host-local` has recorded on disk.

use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use ipnetwork::IpNetwork;
use serde::Deserialize;
use serde_json::{Value, json};

use super::config::{CniConfig, CniConfigMap, deserialize_json_value_of_key, take_typed_key};
use super::result::{CniResult, CniRoute};
use netpipe_attach::engine_host;
use netpipe_base::{Error, ErrorKind, Result, ResultExt as _, file};
use netpipe_context::Context;
use netpipe_plan::router::allocation;
use netpipe_spec::{AddressRange, NetworkName, NetworkSpec, escape_and_truncate};

/// Where `host-local` keeps a directory for each network, unless `dataDir` says otherwise.
const DEFAULT_DATA_DIR: &str = "/var/lib/cni/networks";

/// Each range may cost a search of the store for a free address.
const MAX_RANGES: usize = 256;

const MAX_RESOLV_CONF_BYTES: u64 = 64 << 10;

#[derive(Debug, Default)]
pub(crate) struct HostLocalConfig {
    /// The range sets, none of them empty. A container gets one address per set.
    sets: Vec<RangeSet>,
    pub routes: Vec<CniRoute>,
    /// The file from which the DNS settings of the CNI result are read.
    resolv_conf: Option<PathBuf>,
    /// The directory in which `host-local` keeps one file per allocated address.
    allocations_dir: PathBuf,
}

impl HostLocalConfig {
    pub fn take_from_ipam_section(ipam: &mut CniConfigMap, config: &CniConfig) -> Result<Self> {
        let sets = Self::take_range_sets(ipam, config)?;

        let data_dir: PathBuf =
            take_typed_key(ipam, "dataDir")?.unwrap_or_else(|| PathBuf::from(DEFAULT_DATA_DIR));
        // Use only the last component of the network's name, so that a name with slashes cannot
        // lead out of the directory.
        let network_dir = Path::new(&config.name).file_name().unwrap_or_default();
        Ok(Self {
            sets,
            routes: take_typed_key(ipam, "routes")?.unwrap_or_default(),
            resolv_conf: take_typed_key(ipam, "resolvConf")?,
            allocations_dir: data_dir.join(network_dir),
        })
    }

    /// Collects and validates the range sets. They come from three keys, in this order:
    ///
    /// - `ipRanges`: a list of sets that the runtime passes for this container.
    /// - `subnet`, with `rangeStart`, `rangeEnd` and `gateway`: the short form for one set with one
    ///   range.
    /// - `ranges`: a list of sets in the configuration.
    fn take_range_sets(ipam: &mut CniConfigMap, config: &CniConfig) -> Result<Vec<RangeSet>> {
        let mut sets: Vec<RangeSet> = match config.runtime_config.ip_ranges.clone() {
            Some(runtime_sets) => deserialize_json_value_of_key("ipRanges", runtime_sets)?,
            None => Vec::new(),
        };
        if let Some(range) = IpamRange::take_from_subnet_key(ipam)? {
            sets.push(vec![range]);
        }
        sets.extend(take_typed_key::<Vec<RangeSet>>(ipam, "ranges")?.unwrap_or_default());

        sets.retain(|set| !set.is_empty());
        if sets.iter().flatten().count() > MAX_RANGES {
            return Err(Error::usage(format!("`ipam` has more than {MAX_RANGES} ranges")));
        }
        for range in sets.iter().flatten() {
            range.validate()?;
        }
        Ok(sets)
    }

    pub fn has_no_ranges(&self) -> bool {
        self.sets.is_empty()
    }

    pub fn gateway_for(&self, ip: IpAddr) -> Option<IpAddr> {
        let ranges = || self.sets.iter().flatten();
        ranges()
            .find(|range| range.address_range().contains(ip))
            .or_else(|| ranges().find(|range| range.subnet.contains(ip)))
            .map(IpamRange::gateway)
    }

    /// Returns the addresses that `host-local` allocated before netpipe replaced it. Their
    /// containers may still be running.
    fn read_existing_allocations(&self) -> Vec<AddressRange> {
        let Ok(files) = fs::read_dir(&self.allocations_dir) else {
            return Vec::new();
        };
        // Each allocation is a file that is named after its address. Other files are skipped.
        files
            .flatten()
            .filter_map(|file| file.file_name().to_str()?.parse::<IpAddr>().ok())
            .map(AddressRange::from)
            .collect()
    }

    /// Builds a pool with one subnet from each range set: the subnet of a requested address, or
    /// else the first subnet with a free address, or else the last subnet. Fails if a requested
    /// address is a gateway.
    pub fn build_address_pool(
        &self,
        ctx: &Context,
        network_name: &NetworkName,
        network: &NetworkSpec,
        requested_ips: &[IpAddr],
    ) -> Result<NetworkSpec> {
        let empty_pool_with_exclusions =
            NetworkSpec { exclude: self.read_existing_allocations(), ..NetworkSpec::default() };

        let mut pool = empty_pool_with_exclusions.clone();
        for set in &self.sets {
            let subnet = choose_subnet(
                ctx,
                network_name,
                network,
                set,
                requested_ips,
                &empty_pool_with_exclusions,
            )?;
            add_subnet_to_pool(&mut pool, set, subnet);
        }

        // Check the chosen subnets by the rules for the subnets of one netpipe network.
        let subnets_only = NetworkSpec { subnets: pool.subnets.clone(), ..NetworkSpec::default() };
        subnets_only.validated()?;
        match requested_ips.iter().find(|ip| pool.gateways.contains(ip)) {
            Some(ip) => Err(Error::usage(format!("{ip} is the gateway's address"))),
            None => Ok(pool),
        }
    }

    pub fn build_routes_and_dns_result(&self) -> Result<CniResult> {
        let mut result = CniResult::default();
        result.routes.clone_from(&self.routes);
        if let Some(path) = &self.resolv_conf {
            let name = escape_and_truncate(&path.to_string_lossy());
            let text = file::read_first_bytes(path, MAX_RESOLV_CONF_BYTES)
                .or_fail_with(|| format!("`resolvConf`: cannot read `{name}`"))?;
            result.dns = Some(resolv_conf_to_json(&String::from_utf8_lossy(&text)));
        }
        Ok(result)
    }
}

type RangeSet = Vec<IpamRange>;

/// One range of a range set. Without `rangeStart` and `rangeEnd`, it covers the whole subnet.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct IpamRange {
    subnet: IpNetwork,
    range_start: Option<IpAddr>,
    range_end: Option<IpAddr>,
    gateway: Option<IpAddr>,
    /// nerdctl records its `--ip-range` here, in addition to `rangeStart` and `rangeEnd`. Ignored.
    #[serde(rename = "ipRange")]
    _ip_range: Option<String>,
}

impl IpamRange {
    /// Removes `subnet`, `rangeStart`, `rangeEnd` and `gateway` from `ipam`, and returns them as a
    /// range. Removes nothing and returns `None` if `subnet` is missing, or is a comma-separated
    /// list, which is netpipe's own option.
    fn take_from_subnet_key(ipam: &mut CniConfigMap) -> Result<Option<Self>> {
        let Some(text) = ipam.get("subnet").and_then(Value::as_str) else {
            return Ok(None);
        };
        if text.contains(',') {
            return Ok(None);
        }

        let subnet = netpipe_spec::parse_subnet(text)?;
        ipam.remove("subnet");
        Ok(Some(Self {
            subnet,
            range_start: take_typed_key(ipam, "rangeStart")?,
            range_end: take_typed_key(ipam, "rangeEnd")?,
            gateway: take_typed_key(ipam, "gateway")?,
            _ip_range: None,
        }))
    }

    fn address_range(&self) -> AddressRange {
        AddressRange {
            first: self.range_start.unwrap_or(self.subnet.network()),
            last: self.range_end.unwrap_or(self.subnet.broadcast()),
        }
    }

    fn gateway(&self) -> IpAddr {
        self.gateway.unwrap_or(allocation::default_gateway_for_subnet(self.subnet))
    }

    fn validate(&self) -> Result<()> {
        let subnet = self.subnet;
        let range = self.address_range();
        let is_inside = subnet.contains(range.first) && subnet.contains(range.last);
        if !is_inside || range.first > range.last {
            let message = format!("`rangeStart` to `rangeEnd`, {range}, is not within {subnet}");
            return Err(Error::usage(message));
        }

        if self.gateway().is_ipv4() == subnet.is_ipv4() {
            Ok(())
        } else {
            Err(Error::usage(format!("`gateway` has a different address family than {subnet}")))
        }
    }
}

fn add_subnet_to_pool(pool: &mut NetworkSpec, set: &[IpamRange], subnet: IpNetwork) {
    pool.subnets.push(subnet);
    for range in set.iter().filter(|range| range.subnet == subnet) {
        pool.ranges.push(range.address_range());
        pool.gateways.push(range.gateway());
    }
}

/// Chooses the subnet of the non-empty `set` from which a container gets its address: the subnet of
/// a requested address, or else the first subnet that is not full. `exclusions` is a pool that has
/// no subnets yet, only the addresses to exclude.
fn choose_subnet(
    ctx: &Context,
    network_name: &NetworkName,
    network: &NetworkSpec,
    set: &[IpamRange],
    requested_ips: &[IpAddr],
    exclusions: &NetworkSpec,
) -> Result<IpNetwork> {
    let mut subnets: Vec<_> = set.iter().map(|range| range.subnet).collect();
    subnets.dedup();
    for &subnet in &subnets {
        if requested_ips.iter().any(|ip| subnet.contains(*ip)) {
            return Ok(subnet);
        }
    }

    // Skip full subnets, but take the last one even if it is full.
    let last_index = subnets.len() - 1;
    for &subnet in &subnets[..last_index] {
        let mut pool = exclusions.clone();
        add_subnet_to_pool(&mut pool, set, subnet);
        // Try the network as if this subnet were its whole pool.
        if has_free_address(ctx, network_name, &network.clone().with_pool(&pool))? {
            return Ok(subnet);
        }
    }
    Ok(subnets[last_index])
}

fn has_free_address(ctx: &Context, name: &NetworkName, network: &NetworkSpec) -> Result<bool> {
    match engine_host::require_pool_not_full(ctx, name, network) {
        Ok(()) => Ok(true),
        // A full pool is reported as a conflict.
        Err(error) if error.kind() == ErrorKind::Conflict => Ok(false),
        Err(error) => Err(error),
    }
}

/// Converts the text of a resolv.conf to the `dns` object of a CNI result.
fn resolv_conf_to_json(text: &str) -> Value {
    let mut nameservers = Vec::new();
    let mut search = Vec::new();
    let mut options = Vec::new();
    let mut domain = None;
    for line in text.lines() {
        let mut words = line.split_whitespace();
        match words.next() {
            Some("nameserver") => nameservers.extend(words.next()),
            Some("search") => search.extend(words),
            Some("options") => options.extend(words),
            Some("domain") => domain = words.next().or(domain),
            _ => {}
        }
    }

    let mut dns = json!({ "nameservers": nameservers, "search": search, "options": options });
    if let Some(domain) = domain {
        dns["domain"] = domain.into();
    }
    dns
}
