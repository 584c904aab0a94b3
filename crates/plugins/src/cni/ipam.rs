//! netpipe as the plugin for addresses, while another plugin makes the link.

use std::env;
use std::net::IpAddr;
use std::path::Path;

use serde_json::Value;

use super::call::{self, CniEnvParameters, CniError};
use super::config::{CniConfig, take_typed_key};
use super::host_local::HostLocalConfig;
use super::result::CniIpConfig;
use netpipe_attach::engine_host;
use netpipe_base::{Error, Result};
use netpipe_context::{Context, HostGlobalOptions, StoreAccessMode, WarningPrinter};
use netpipe_spec::options::DriverOptions;
use netpipe_spec::{IfName, NetworkName, NetworkSpec, VlanId};
use netpipe_sys::signal::Interrupt;
use netpipe_tenants::ipam;

/// Whether netpipe is asked for the addresses alone.
pub fn is_invoked_as_ipam(config: &CniConfig) -> bool {
    let program = env::args_os().next().unwrap_or_default();
    let own = Path::new(&program).file_name().unwrap_or_default();
    config.ipam_type().is_some_and(|kind| own == kind) && !config.uses_same_plugin_for_ipam()
}

/// The addresses that were asked for the container. Their subnets tell the lengths.
pub fn parse_requested_ips(cni_env: &CniEnvParameters, config: &CniConfig) -> Result<Vec<IpAddr>> {
    let all = config.requested_ips(cni_env).into_iter();
    all.map(|ip| netpipe_spec::parse_ip(ip.split('/').next().unwrap_or_default()))
        .collect()
}

/// The link of the host that the other plugin uses, and the VLAN.
fn link_and_vlan_from_config(config: &CniConfig) -> (Option<IfName>, Option<VlanId>) {
    let keys = config.top_level_options();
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
struct IpamCall<'a> {
    call: &'a CniEnvParameters,
    config: &'a CniConfig,
    name: NetworkName,
    holder: String,
}

impl IpamCall<'_> {
    /// The registered network, with the ranges of the configuration if it has any.
    fn build_address_pool(
        &self,
        ctx: &Context,
        ranges: &HostLocalConfig,
        wanted: &[IpAddr],
    ) -> Result<NetworkSpec> {
        if ranges.has_no_ranges() {
            return ipam::get_network_spec_or_fail(ctx, &self.name);
        }
        let network = ipam::network::find(ctx, &self.name)?.unwrap_or_else(|| {
            let (bridge, vlan) = link_and_vlan_from_config(self.config);
            NetworkSpec {
                bridge,
                vlan,
                ..NetworkSpec::default()
            }
        });
        let pool = ranges.build_address_pool(ctx, &self.name, &network, wanted)?;
        Ok(network.with_pool(&pool))
    }

    fn allocate_addresses(
        &self,
        ctx: &Context,
        ranges: &HostLocalConfig,
    ) -> Result<Value, CniError> {
        let mut answer = ranges.build_routes_and_dns_result()?;
        let mut wanted = parse_requested_ips(self.call, self.config)?;
        let mut pool = self.build_address_pool(ctx, ranges, &wanted)?;
        if !ranges.has_no_ranges() && wanted.len() < pool.subnets.len() {
            // Each set gives an address, also those of which none is wanted.
            for ip in std::mem::take(&mut wanted) {
                let subnet = ipam::address_with_subnet_prefix(&pool, &self.name, ip)?;
                pool.ranges.retain(|range| !subnet.contains(range.first));
                pool.ranges.push(ip.into());
            }
        }
        let ips = ipam::get_or_reserve_addresses(ctx, &self.name, &pool, &wanted, &self.holder)?;
        for ip in ips {
            let gateway = ranges.gateway_for(ip.ip()).or(pool.gateway_for(ip));
            answer.ips.push(CniIpConfig::new(ip, gateway));
        }
        Ok(answer.into_json(self.config.require_supported_version()?))
    }

    fn free_stale_addresses(&self, ctx: &Context) -> Result<()> {
        let begin = format!("{}/", self.config.name);
        ipam::release_stale_reservations(ctx, &self.name, &begin, |rest| {
            let parts = rest.split_once('/');
            parts.is_some_and(|(container, ifname)| {
                self.config.is_in_valid_attachments(container, ifname)
            })
        })
    }
}

pub fn run_ipam_command(
    cni_env: &CniEnvParameters,
    config: &CniConfig,
    warn: WarningPrinter<'_>,
) -> Result<Option<Value>, CniError> {
    let mut keys = config.ipam_options();
    let named: Option<NetworkName> = take_typed_key(&mut keys, "network")?;
    let ranges = HostLocalConfig::take_from_ipam_section(&mut keys, config);
    let mut given = DriverOptions::new(keys);
    let purpose = match cni_env.command.as_str() {
        // STATUS must fail while no new address can be given out.
        "STATUS" => StoreAccessMode::Claim,
        _ => StoreAccessMode::RESTORE,
    };
    let ctx = given
        .take_options::<HostGlobalOptions>()?
        .build_context(purpose, Interrupt::install_handlers()?)?;
    // A mistake in the other keys must not keep DEL and GC from cleaning up.
    let ranges =
        ranges.and_then(|ranges| {
            given.take_flag("json")?;
            given.take_flag("verbose")?;
            given.reject_unknown()?;
            if ranges.has_no_ranges() && named.is_none() {
                Err(Error::usage("`ipam` names no network and no subnet").with_hint(
                "add `subnet` or `ranges`, or `network` as `netpipe network add` registers it",
            ))
            } else {
                Ok(ranges)
            }
        });
    // Without a name, the addresses are among those that `attach` gives out on the same link.
    let name = match (named, link_and_vlan_from_config(config)) {
        (Some(name), _) => name,
        (None, (Some(link), vlan)) => NetworkName::default_for_link(&link, vlan),
        (None, (None, _)) => config.name.parse()?,
    };
    let holder = format!("{}/{}/{}", config.name, cni_env.container, cni_env.ifname);
    let own = IpamCall {
        call: cni_env,
        config,
        name,
        holder,
    };
    let ranges = match cni_env.command.as_str() {
        "DEL" | "CHECK" | "GC" => HostLocalConfig::default(),
        _ => ranges?,
    };
    call::run_keeping_error_code(ctx, warn, |ctx| {
        match cni_env.command.as_str() {
            "ADD" => return own.allocate_addresses(ctx, &ranges).map(Some),
            "DEL" => ipam::release_addresses_of_owner(ctx, &own.name, &own.holder)?,
            "CHECK" if ipam::has_reserved_address(ctx, &own.name, &own.holder)? => {}
            "CHECK" => return Err(Error::failed("its address is not reserved any more").into()),
            "GC" => own.free_stale_addresses(ctx)?,
            _ => engine_host::require_pool_not_full(
                ctx,
                &own.name,
                &own.build_address_pool(ctx, &ranges, &[])?,
            )?,
        }
        Ok(None)
    })
}
