//! netpipe as a CNI IPAM plugin: it allocates addresses, while another plugin creates the link.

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

/// Returns whether netpipe was invoked only as the IPAM plugin of another plugin.
pub fn is_invoked_as_ipam(config: &CniConfig) -> bool {
    let program = env::args_os().next().unwrap_or_default();
    let program_name = Path::new(&program).file_name().unwrap_or_default();
    config.ipam_type().is_some_and(|kind| program_name == kind)
        && !config.uses_same_plugin_for_ipam()
}

/// Parses the addresses requested for the container. Prefix lengths are dropped, because the
/// subnets determine them.
pub fn parse_requested_ips(cni_env: &CniEnvParameters, config: &CniConfig) -> Result<Vec<IpAddr>> {
    config
        .requested_ips(cni_env)
        .into_iter()
        .map(|ip| netpipe_spec::parse_ip(ip.split('/').next().unwrap_or_default()))
        .collect()
}

/// Returns the host link and the VLAN that the main plugin's configuration uses.
fn link_and_vlan_from_config(config: &CniConfig) -> (Option<IfName>, Option<VlanId>) {
    let keys = config.top_level_options();
    let name = ["bridge", "master"]
        .iter()
        .find_map(|key| keys.get(*key)?.as_str())
        .or((config.kind == "bridge").then_some("cni0"));
    let vlan = ["vlan", "vlanId"]
        .iter()
        .find_map(|key| keys.get(*key)?.as_u64())
        .and_then(|id| VlanId::new(id.try_into().ok()?));
    (name.and_then(|name| name.parse().ok()), vlan)
}

/// The inputs of one IPAM invocation.
struct IpamCall<'a> {
    cni_env: &'a CniEnvParameters,
    config: &'a CniConfig,
    /// The netpipe network in which the addresses are reserved.
    name: NetworkName,
    /// The owner of the reservations, as `<CNI_NETWORK>/<CONTAINER>/<IFNAME>`.
    owner: String,
}

impl IpamCall<'_> {
    /// Runs the CNI command. Only ADD has a result to print.
    fn dispatch_command(
        &self,
        ctx: &Context,
        ranges: &HostLocalConfig,
    ) -> Result<Option<Value>, CniError> {
        match self.cni_env.command.as_str() {
            "ADD" => return self.allocate_addresses(ctx, ranges).map(Some),
            "DEL" => ipam::release_addresses_of_owner(ctx, &self.name, &self.owner)?,
            "CHECK" => {
                if !ipam::has_reserved_address(ctx, &self.name, &self.owner)? {
                    return Err(Error::failed("its address is no longer reserved").into());
                }
            }
            "GC" => self.free_stale_addresses(ctx)?,
            // The remaining command is STATUS.
            _ => {
                let pool = self.build_address_pool(ctx, ranges, &[])?;
                engine_host::require_pool_not_full(ctx, &self.name, &pool)?;
            }
        }
        Ok(None)
    }

    /// Returns the network to allocate from, restricted to the configuration's ranges if there are
    /// any. Without ranges, the network must be registered.
    fn build_address_pool(
        &self,
        ctx: &Context,
        ranges: &HostLocalConfig,
        requested_ips: &[IpAddr],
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
        let pool = ranges.build_address_pool(ctx, &self.name, &network, requested_ips)?;
        Ok(network.with_pool(&pool))
    }

    /// Handles ADD: reserves the container's addresses, and returns the CNI result.
    fn allocate_addresses(
        &self,
        ctx: &Context,
        ranges: &HostLocalConfig,
    ) -> Result<Value, CniError> {
        let mut result = ranges.build_routes_and_dns_result()?;
        let mut requested_ips = parse_requested_ips(self.cni_env, self.config)?;
        let mut pool = self.build_address_pool(ctx, ranges, &requested_ips)?;
        if !ranges.has_no_ranges() && requested_ips.len() < pool.subnets.len() {
            // Each range set must yield an address, even a set for which no address was requested.
            // So turn each requested address into a single-address range, and allocate from all
            // sets.
            for ip in std::mem::take(&mut requested_ips) {
                let subnet = ipam::address_with_subnet_prefix(&pool, &self.name, ip)?;
                pool.ranges.retain(|range| !subnet.contains(range.first));
                pool.ranges.push(ip.into());
            }
        }

        let ips =
            ipam::get_or_reserve_addresses(ctx, &self.name, &pool, &requested_ips, &self.owner)?;
        for ip in ips {
            let gateway = ranges.gateway_for(ip.ip()).or(pool.gateway_for(ip));
            result.ips.push(CniIpConfig::new(ip, gateway));
        }
        Ok(result.into_json(self.config.require_supported_version()?))
    }

    /// Handles GC: releases this CNI network's reservations whose interface the runtime does not
    /// list as valid.
    fn free_stale_addresses(&self, ctx: &Context) -> Result<()> {
        let owner_prefix = format!("{}/", self.config.name);
        ipam::release_stale_reservations(ctx, &self.name, &owner_prefix, |owner_suffix| {
            let parts = owner_suffix.split_once('/');
            parts.is_some_and(|(container, ifname)| {
                self.config.is_in_valid_attachments(container, ifname)
            })
        })
    }
}

/// Handles a CNI command as the IPAM plugin. Returns the result to print, if there is one.
pub fn run_ipam_command(
    cni_env: &CniEnvParameters,
    config: &CniConfig,
    warn: WarningPrinter<'_>,
) -> Result<Option<Value>, CniError> {
    let mut keys = config.ipam_options();
    let network_name: Option<NetworkName> = take_typed_key(&mut keys, "network")?;
    let ranges = HostLocalConfig::take_from_ipam_section(&mut keys, config);
    let mut options = DriverOptions::new(keys);

    let access_mode = match cni_env.command.as_str() {
        // STATUS must fail while no new address can be given out.
        "STATUS" => StoreAccessMode::Claim,
        _ => StoreAccessMode::RESTORE,
    };
    let ctx = options
        .take_options::<HostGlobalOptions>()?
        .build_context(access_mode, Interrupt::install_handlers()?)?;

    // Defer errors in the remaining keys: a bad configuration must not keep DEL and GC from
    // cleaning up.
    let ranges = ranges.and_then(|ranges| {
        options.take_flag("json")?;
        options.take_flag("verbose")?;
        options.reject_unknown()?;
        require_address_source(&ranges, network_name.as_ref())?;
        Ok(ranges)
    });

    // Without a `network` key, share the address pool that `netpipe attach` uses on the same link.
    // If the link is unknown too, use the CNI network's name.
    let name = match (network_name, link_and_vlan_from_config(config)) {
        (Some(name), _) => name,
        (None, (Some(link), vlan)) => NetworkName::default_for_link(&link, vlan),
        (None, (None, _)) => config.name.parse()?,
    };
    let owner = format!("{}/{}/{}", config.name, cni_env.container, cni_env.ifname);
    let ipam_call = IpamCall {
        cni_env,
        config,
        name,
        owner,
    };

    let ranges = match cni_env.command.as_str() {
        "DEL" | "CHECK" | "GC" => HostLocalConfig::default(),
        _ => ranges?,
    };

    call::run_keeping_error_code(ctx, warn, |ctx| ipam_call.dispatch_command(ctx, &ranges))
}

/// Fails unless the `ipam` section says where the addresses come from.
fn require_address_source(
    ranges: &HostLocalConfig,
    network_name: Option<&NetworkName>,
) -> Result<()> {
    if ranges.has_no_ranges() && network_name.is_none() {
        let hint = "add `subnet` or `ranges`, or `network` as `netpipe network add` registers it";
        return Err(
            Error::usage("`ipam` specifies neither a network nor a subnet").with_hint(hint),
        );
    }
    Ok(())
}
