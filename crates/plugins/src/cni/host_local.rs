//! The keys of `host-local` below `ipam`, where netpipe has taken its place.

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

/// The most bytes that are read of `resolvConf`.
const MAX_RESOLV_CONF_BYTES: u64 = 64 << 10;

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct IpamRange {
    subnet: IpNetwork,
    range_start: Option<IpAddr>,
    range_end: Option<IpAddr>,
    gateway: Option<IpAddr>,
    /// nerdctl's note of its `--ip-range`, beside the start and the end.
    #[serde(rename = "ipRange")]
    _note: Option<String>,
}

impl IpamRange {
    fn address_range(&self) -> AddressRange {
        AddressRange {
            first: self.range_start.unwrap_or(self.subnet.network()),
            last: self.range_end.unwrap_or(self.subnet.broadcast()),
        }
    }

    fn gateway(&self) -> IpAddr {
        self.gateway
            .unwrap_or(allocation::default_gateway_for_subnet(self.subnet))
    }

    fn validate(&self) -> Result<()> {
        let subnet = self.subnet;
        let range = self.address_range();
        let is_inside = subnet.contains(range.first) && subnet.contains(range.last);
        if !is_inside || range.first > range.last {
            let why = format!("`rangeStart` to `rangeEnd`, {range}, is no part of {subnet}");
            return Err(Error::usage(why));
        }
        if self.gateway().is_ipv4() == subnet.is_ipv4() {
            Ok(())
        } else {
            Err(Error::usage(format!(
                "`gateway` is not of the family of {subnet}"
            )))
        }
    }
}

/// Adds the ranges of a set that are in one subnet to a pool.
fn add_subnet_to_pool(pool: &mut NetworkSpec, set: &[IpamRange], subnet: IpNetwork) {
    pool.subnets.push(subnet);
    for range in set.iter().filter(|range| range.subnet == subnet) {
        pool.ranges.push(range.address_range());
        pool.gateways.push(range.gateway());
    }
}

#[derive(Debug, Default)]
pub(crate) struct HostLocalConfig {
    /// A container gets one address of each set, from the first range that has a free one.
    sets: Vec<Vec<IpamRange>>,
    pub routes: Vec<CniRoute>,
    resolv_conf: Option<PathBuf>,
    /// The directory in which `host-local` has a file for each address that it gave out.
    earlier: PathBuf,
}

impl HostLocalConfig {
    /// Takes `host-local`'s keys out of `ipam`. A `subnet` that is a list stays, as netpipe's option.
    pub fn take_from_ipam_section(ipam: &mut CniConfigMap, config: &CniConfig) -> Result<Self> {
        let of_runtime = config.runtime_config.ip_ranges.clone();
        let of_runtime = of_runtime
            .map(|sets| deserialize_json_value_of_key("ipRanges", sets))
            .transpose()?;
        let mut sets: Vec<Vec<IpamRange>> = of_runtime.unwrap_or_default();
        let subnet = ipam.get("subnet").and_then(Value::as_str);
        if let Some(subnet) = subnet.filter(|subnet| !subnet.contains(',')) {
            let subnet = netpipe_spec::parse_subnet(subnet)?;
            ipam.remove("subnet");
            sets.push(vec![IpamRange {
                subnet,
                range_start: take_typed_key(ipam, "rangeStart")?,
                range_end: take_typed_key(ipam, "rangeEnd")?,
                gateway: take_typed_key(ipam, "gateway")?,
                _note: None,
            }]);
        }
        sets.extend(take_typed_key::<Vec<Vec<IpamRange>>>(ipam, "ranges")?.unwrap_or_default());
        sets.retain(|set| !set.is_empty());
        sets.iter().flatten().try_for_each(IpamRange::validate)?;
        let directory: Option<PathBuf> = take_typed_key(ipam, "dataDir")?;
        let name = Path::new(&config.name).file_name().unwrap_or_default();
        Ok(Self {
            sets,
            routes: take_typed_key(ipam, "routes")?.unwrap_or_default(),
            resolv_conf: take_typed_key(ipam, "resolvConf")?,
            earlier: directory
                .unwrap_or_else(|| DEFAULT_DATA_DIR.into())
                .join(name),
        })
    }

    pub fn has_no_ranges(&self) -> bool {
        self.sets.is_empty()
    }

    /// The gateway of the range that has an address, or else of the first in its subnet.
    pub fn gateway_for(&self, ip: IpAddr) -> Option<IpAddr> {
        let all = || self.sets.iter().flatten();
        let own = all().find(|range| range.address_range().contains(ip));
        let near = own.or_else(|| all().find(|range| range.subnet.contains(ip)));
        near.map(IpamRange::gateway)
    }

    /// The addresses of containers that `host-local` served before, which may be running still.
    fn read_existing_allocations(&self) -> Vec<AddressRange> {
        let files = fs::read_dir(&self.earlier).into_iter().flatten().flatten();
        let ips = files.filter_map(|file| file.file_name().to_str()?.parse::<IpAddr>().ok());
        ips.map(AddressRange::from).collect()
    }

    /// One subnet of each set, with its ranges: that of a wanted address, or else the first with room.
    pub fn build_address_pool(
        &self,
        ctx: &Context,
        name: &NetworkName,
        network: &NetworkSpec,
        wanted: &[IpAddr],
    ) -> Result<NetworkSpec> {
        let empty = NetworkSpec {
            exclude: self.read_existing_allocations(),
            ..NetworkSpec::default()
        };
        let mut pool = empty.clone();
        for set in &self.sets {
            let is_wanted = |range: &&IpamRange| wanted.iter().any(|ip| range.subnet.contains(*ip));
            let mut subnets: Vec<_> = match set.iter().find(is_wanted) {
                Some(range) => vec![range.subnet],
                None => set.iter().map(|range| range.subnet).collect(),
            };
            subnets.dedup();
            while let [subnet, _, ..] = subnets[..] {
                let mut one = empty.clone();
                add_subnet_to_pool(&mut one, set, subnet);
                match engine_host::require_pool_not_full(
                    ctx,
                    name,
                    &network.clone().with_pool(&one),
                ) {
                    Err(error) if error.kind() == ErrorKind::Conflict => subnets.remove(0),
                    room => {
                        room?;
                        break;
                    }
                };
            }
            add_subnet_to_pool(&mut pool, set, subnets[0]);
        }
        let subnets = NetworkSpec {
            subnets: pool.subnets.clone(),
            ..NetworkSpec::default()
        };
        subnets.validated()?;
        match wanted.iter().find(|ip| pool.gateways.contains(ip)) {
            Some(ip) => Err(Error::usage(format!("{ip} is the gateway's address"))),
            None => Ok(pool),
        }
    }

    /// The routes and the DNS settings, as an answer without addresses.
    pub fn build_routes_and_dns_result(&self) -> Result<CniResult> {
        let mut answer = CniResult::default();
        answer.routes.clone_from(&self.routes);
        if let Some(path) = &self.resolv_conf {
            let name = escape_and_truncate(&path.to_string_lossy());
            let text = file::read_first_bytes(path, MAX_RESOLV_CONF_BYTES)
                .or_fail_with(|| format!("`resolvConf`: cannot read `{name}`"))?;
            answer.dns = Some(resolv_conf_to_json(&String::from_utf8_lossy(&text)));
        }
        Ok(answer)
    }
}

/// The `dns` of a result, from the text of a resolv.conf.
fn resolv_conf_to_json(text: &str) -> Value {
    let lines = |key: &'static str| {
        text.lines().filter_map(move |line| {
            let mut words = line.split_whitespace();
            (words.next() == Some(key)).then_some(words)
        })
    };
    let firsts = |key| lines(key).filter_map(|mut words| words.next());
    let mut dns = json!({
        "nameservers": firsts("nameserver").collect::<Vec<_>>(),
        "search": lines("search").flatten().collect::<Vec<_>>(),
        "options": lines("options").flatten().collect::<Vec<_>>(),
    });
    if let Some(domain) = firsts("domain").next_back() {
        dns["domain"] = domain.into();
    }
    dns
}
