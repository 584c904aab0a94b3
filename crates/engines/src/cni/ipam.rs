//! netpipe as the plugin for addresses, while another plugin makes the link.

use std::env;
use std::net::IpAddr;
use std::path::Path;

use serde_json::Value;

use super::call::{self, Call, Refused};
use super::config::{Config, take};
use super::ranges::Ranges;
use super::result::Ip;
use netpipe_attach::engine_host;
use netpipe_base::{Error, Result};
use netpipe_context::{Context, HostOptions, Purpose, Warn};
use netpipe_spec::options::Given;
use netpipe_spec::{IfName, NetworkName, NetworkSpec, VlanId};
use netpipe_sys::signal::Interrupt;
use netpipe_tenants::ipam;

/// Whether netpipe is asked for the addresses alone.
pub fn is_asked(config: &Config) -> bool {
    let program = env::args_os().next().unwrap_or_default();
    let own = Path::new(&program).file_name().unwrap_or_default();
    config.ipam_kind().is_some_and(|kind| own == kind) && !config.is_own_ipam()
}

/// The addresses that were asked for the container. Their subnets tell the lengths.
pub fn wanted(call: &Call, config: &Config) -> Result<Vec<IpAddr>> {
    let all = config.ips(call).into_iter();
    all.map(|ip| netpipe_spec::ip(ip.split('/').next().unwrap_or_default()))
        .collect()
}

/// The link of the host that the other plugin uses, and the VLAN.
fn segment(config: &Config) -> (Option<IfName>, Option<VlanId>) {
    let keys = config.keys();
    let name = ["bridge", "master"]
        .iter()
        .find_map(|key| keys.get(*key)?.as_str());
    let name = name.or((config.kind == "bridge").then_some("cni0"));
    let vlan = ["vlan", "vlanId"]
        .iter()
        .find_map(|key| keys.get(*key)?.as_u64());
    let vlan = vlan.and_then(|id| VlanId::new(id.try_into().ok()?));
    (name.and_then(|name| name.parse().ok()), vlan)
}

/// A call for the addresses of one network.
struct Addresses<'a> {
    call: &'a Call,
    config: &'a Config,
    name: NetworkName,
    holder: String,
}

impl Addresses<'_> {
    /// The registered network, with the ranges of the configuration if it has any.
    fn pool(&self, ctx: &Context, ranges: &Ranges, wanted: &[IpAddr]) -> Result<NetworkSpec> {
        if ranges.is_empty() {
            return ipam::network(ctx, &self.name);
        }
        let network = ipam::network::find(ctx, &self.name)?.unwrap_or_else(|| {
            let (bridge, vlan) = segment(self.config);
            NetworkSpec {
                bridge,
                vlan,
                ..NetworkSpec::default()
            }
        });
        let pool = ranges.pool(ctx, &self.name, &network, wanted)?;
        Ok(network.with_pool(&pool))
    }

    fn add(&self, ctx: &Context, ranges: &Ranges) -> Result<Value, Refused> {
        let mut answer = ranges.answer()?;
        let mut wanted = wanted(self.call, self.config)?;
        let mut pool = self.pool(ctx, ranges, &wanted)?;
        if !ranges.is_empty() && wanted.len() < pool.subnets.len() {
            // Each set gives an address, also those of which none is wanted.
            for ip in std::mem::take(&mut wanted) {
                let subnet = ipam::in_subnet(&pool, &self.name, ip)?;
                pool.ranges.retain(|range| !subnet.contains(range.first));
                pool.ranges.push(ip.into());
            }
        }
        let ips = ipam::take(ctx, &self.name, &pool, &wanted, &self.holder)?;
        for ip in ips {
            let gateway = ranges.gateway_for(ip.ip()).or(pool.gateway_for(ip));
            answer.ips.push(Ip::new(ip, gateway));
        }
        Ok(answer.into_json(self.config.version()?))
    }

    fn collect(&self, ctx: &Context) -> Result<()> {
        let begin = format!("{}/", self.config.name);
        ipam::collect(ctx, &self.name, &begin, |rest| {
            let parts = rest.split_once('/');
            parts.is_some_and(|(container, ifname)| self.config.is_valid(container, ifname))
        })
    }
}

pub fn answer(call: &Call, config: &Config, warn: Warn<'_>) -> Result<Option<Value>, Refused> {
    let mut keys = config.ipam_keys();
    let named: Option<NetworkName> = take(&mut keys, "network")?;
    let ranges = Ranges::take(&mut keys, config);
    let mut given = Given::new(keys);
    let purpose = match call.command.as_str() {
        // STATUS must fail while no new address can be given out.
        "STATUS" => Purpose::Claim,
        _ => Purpose::RESTORE,
    };
    let ctx = given
        .take::<HostOptions>()?
        .context(purpose, Interrupt::install()?)?;
    // A mistake in the other keys must not keep DEL and GC from cleaning up.
    let ranges = ranges.and_then(|ranges| {
        given.take_switch("json")?;
        given.take_switch("verbose")?;
        given.finish()?;
        match ranges.is_empty() && named.is_none() {
            true => Err(Error::usage("`ipam` names no network and no subnet").hint(
                "add `subnet` or `ranges`, or `network` as `netpipe network add` registers it",
            )),
            false => Ok(ranges),
        }
    });
    // Without a name, the addresses are among those that `attach` gives out on the same link.
    let name = match (named, segment(config)) {
        (Some(name), _) => name,
        (None, (Some(link), vlan)) => NetworkName::of_link(&link, vlan),
        (None, (None, _)) => config.name.parse()?,
    };
    let holder = format!("{}/{}/{}", config.name, call.container, call.ifname);
    let own = Addresses {
        call,
        config,
        name,
        holder,
    };
    let ranges = match call.command.as_str() {
        "DEL" | "CHECK" | "GC" => Ranges::default(),
        _ => ranges?,
    };
    call::finish(ctx, warn, |ctx| {
        match call.command.as_str() {
            "ADD" => return own.add(ctx, &ranges).map(Some),
            "DEL" => ipam::give_back(ctx, &own.name, &own.holder)?,
            "CHECK" if ipam::has(ctx, &own.name, &own.holder)? => {}
            "CHECK" => return Err(Error::failed("its address is not reserved any more").into()),
            "GC" => own.collect(ctx)?,
            _ => engine_host::find_room(ctx, &own.name, &own.pool(ctx, &ranges, &[])?)?,
        }
        Ok(None)
    })
}
