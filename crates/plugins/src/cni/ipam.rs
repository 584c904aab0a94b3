//! netpipe as a CNI IPAM plugin: it reserves addresses, while another plugin, the *main plugin*,
//! creates the link.
//!
//! The `ipam` section names a registered network, or gives ranges with the keys of `host-local`. If
//! it names no network, netpipe uses the one that `netpipe attach` would use on the same link, so
//! that the two do not hand out the same address.

use std::env;
use std::net::IpAddr;
use std::path::Path;

use serde_json::{Value, json};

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
use netpipe_tenants::ipam as reservations;

/// The bridge that CNI's `bridge` plugin uses if its configuration names none.
const DEFAULT_BRIDGE: &str = "cni0";

pub fn run_ipam_command(
    cni_env: &CniEnvParameters,
    config: &CniConfig,
    warn: WarningPrinter<'_>,
) -> Result<Option<Value>, CniError> {
    let mut ipam_keys = config.ipam_options();
    let configured_name: Option<NetworkName> = take_typed_key(&mut ipam_keys, "network")?;
    // A bad configuration must not keep DEL and GC from cleaning up. So an unknown key or an
    // invalid `host-local` key fails only ADD and STATUS, which need the ranges.
    let host_local_or_error = HostLocalConfig::take_from_ipam_section(&mut ipam_keys, config);
    let mut remaining_options = DriverOptions::new(ipam_keys);

    let ctx = remaining_options.take_options::<HostGlobalOptions>()?.build_context(
        store_access_mode_for_cni_command(&cni_env.command),
        Interrupt::install_handlers()?,
    )?;
    let ipam_call = IpamCall {
        cni_env,
        config,
        name: choose_network_name(configured_name.as_ref(), config)?,
        owner: format!("{}/{}/{}", config.name, cni_env.container, cni_env.ifname),
    };

    // DEL, CHECK and GC work on existing reservations, and need no ranges.
    let host_local = if matches!(cni_env.command.as_str(), "DEL" | "CHECK" | "GC") {
        HostLocalConfig::default()
    } else {
        let host_local = host_local_or_error?;
        reject_unknown_keys(remaining_options)?;
        require_ranges_or_network_name(&host_local, configured_name.as_ref())?;
        host_local
    };
    call::run_with_retry_keeping_cni_error_code(ctx, warn, |ctx| {
        ipam_call.dispatch_command(ctx, &host_local)
    })
}

fn store_access_mode_for_cni_command(command: &str) -> StoreAccessMode {
    if command == "STATUS" {
        // During an outage of the store, STATUS fails, because no new address can be given out.
        StoreAccessMode::Claim
    } else {
        // Other commands use the local copy during an outage.
        StoreAccessMode::RESTORE
    }
}

fn choose_network_name(
    configured_name: Option<&NetworkName>,
    config: &CniConfig,
) -> Result<NetworkName> {
    if let Some(name) = configured_name {
        return Ok(name.clone());
    }
    match main_plugin_link(config) {
        Some(link) => {
            Ok(NetworkName::default_network_name_for_link(&link, main_plugin_vlan(config)))
        }
        None => config.name.parse(),
    }
}

/// Fails on any key left in `options` but `json` and `verbose`, which only affect a command's output.
fn reject_unknown_keys(mut options: DriverOptions) -> Result<()> {
    options.take_flag("json")?;
    options.take_flag("verbose")?;
    options.reject_unknown()?;
    Ok(())
}

/// Returns whether netpipe was invoked only as the IPAM plugin of another plugin.
///
/// A main plugin passes its whole configuration on to its IPAM plugin, so the input looks the same
/// in both roles. The role shows in the name under which this program was started, which then
/// equals `ipam.type` but not `type`.
pub fn is_invoked_as_ipam(config: &CniConfig) -> bool {
    let program = env::args_os().next().unwrap_or_default();
    let program_name = Path::new(&program).file_name().unwrap_or_default();
    config.ipam_type().is_some_and(|ipam_type| program_name == ipam_type)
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

fn main_plugin_link(config: &CniConfig) -> Option<IfName> {
    let keys = config.top_level_options();
    // The `bridge` plugin names its link in `bridge`, and plugins such as `macvlan` in `master`.
    let configured = ["bridge", "master"].iter().find_map(|key| keys.get(*key)?.as_str());
    let default = (config.kind == "bridge").then_some(DEFAULT_BRIDGE);
    configured.or(default)?.parse().ok()
}

fn main_plugin_vlan(config: &CniConfig) -> Option<VlanId> {
    let keys = config.top_level_options();
    let id = ["vlan", "vlanId"].iter().find_map(|key| keys.get(*key)?.as_u64())?;
    VlanId::new(id.try_into().ok()?)
}

struct IpamCall<'a> {
    cni_env: &'a CniEnvParameters,
    config: &'a CniConfig,
    /// The netpipe network in which the addresses are reserved.
    name: NetworkName,
    /// The owner of the reservations, as `<CNI_NETWORK>/<CONTAINER>/<IFNAME>`.
    owner: String,
}

impl IpamCall<'_> {
    fn dispatch_command(
        &self,
        ctx: &Context,
        host_local: &HostLocalConfig,
    ) -> Result<Option<Value>, CniError> {
        match self.cni_env.command.as_str() {
            "ADD" => return self.allocate_addresses(ctx, host_local).map(Some),
            "DEL" => reservations::release_addresses_of_owner(ctx, &self.name, &self.owner)?,
            "CHECK" => {
                if !reservations::owner_has_unattached_reservation(ctx, &self.name, &self.owner)? {
                    return Err(Error::failed("its address is no longer reserved").into());
                }
            }
            "GC" => self.free_stale_addresses(ctx)?,
            // The remaining command is STATUS.
            _ => {
                let requested_ips = [];
                let pool = self.build_address_pool(ctx, host_local, &requested_ips)?;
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
        host_local: &HostLocalConfig,
        requested_ips: &[IpAddr],
    ) -> Result<NetworkSpec> {
        if host_local.has_no_ranges() {
            return reservations::get_network_spec_or_fail(ctx, &self.name);
        }

        // If the configuration has ranges, the network need not be registered. An unregistered
        // network gets the link and VLAN of the plugin that creates the interface.
        let network =
            reservations::network::find(ctx, &self.name)?.unwrap_or_else(|| NetworkSpec {
                bridge: main_plugin_link(self.config),
                vlan: main_plugin_vlan(self.config),
                ..NetworkSpec::default()
            });
        let pool = host_local.build_address_pool(ctx, &self.name, &network, requested_ips)?;
        Ok(network.with_pool(&pool))
    }

    fn allocate_addresses(
        &self,
        ctx: &Context,
        host_local: &HostLocalConfig,
    ) -> Result<Value, CniError> {
        let mut result = host_local.build_routes_and_dns_result()?;
        let mut requested_ips = parse_requested_ips(self.cni_env, self.config)?;
        let mut pool = self.build_address_pool(ctx, host_local, &requested_ips)?;
        // The runtime may request an IPv4 address in a dual-stack network, and still expect an IPv6
        // address too. As with `host-local`, each range set must yield an address, and the pool has
        // one subnet for each set. So the requested addresses become ranges of one address each,
        // and the allocation covers all sets.
        let has_range_sets = !host_local.has_no_ranges();
        if has_range_sets && requested_ips.len() < pool.subnets.len() {
            self.narrow_pool_to_requested_ips(&mut pool, &requested_ips)?;
            requested_ips.clear();
        }

        let ips = reservations::get_or_reserve_addresses(
            ctx,
            &self.name,
            &pool,
            &requested_ips,
            &self.owner,
        )?;
        for ip in ips {
            let gateway = host_local.gateway_for(ip.ip()).or(pool.default_gateway_for(ip));
            result.ips.push(CniIpConfig::new(ip, gateway));
        }
        if result.dns.is_none() && !pool.dns.is_empty() {
            result.dns = Some(json!({ "nameservers": pool.dns }));
        }
        Ok(result.into_json(self.config.require_supported_version()?))
    }

    /// Makes each requested address the only range of its subnet.
    fn narrow_pool_to_requested_ips(
        &self,
        pool: &mut NetworkSpec,
        requested_ips: &[IpAddr],
    ) -> Result<()> {
        for &ip in requested_ips {
            let subnet = reservations::ip_with_prefix_len_of_its_subnet(pool, &self.name, ip)?;
            pool.ranges.retain(|range| !subnet.contains(range.first));
            pool.ranges.push(ip.into());
        }
        Ok(())
    }

    /// Handles GC: releases this CNI network's reservations whose interface the runtime does not
    /// list as valid.
    fn free_stale_addresses(&self, ctx: &Context) -> Result<()> {
        let owner_prefix = format!("{}/", self.config.name);
        // The closure says whether to keep a reservation. Its argument is the owner's name after
        // the prefix: `<CONTAINER>/<IFNAME>`.
        reservations::release_stale_reservations(ctx, &self.name, &owner_prefix, |owner_suffix| {
            let parts = owner_suffix.split_once('/');
            parts.is_some_and(|(container, ifname)| {
                self.config.is_in_valid_attachments(container, ifname)
            })
        })
    }
}

fn require_ranges_or_network_name(
    host_local: &HostLocalConfig,
    network_name: Option<&NetworkName>,
) -> Result<()> {
    if host_local.has_no_ranges() && network_name.is_none() {
        let hint = "add `subnet` or `ranges`, or `network` as `netpipe network add` registers it";
        return Err(Error::usage("`ipam` specifies neither a network nor a subnet").with_hint(hint));
    }
    Ok(())
}
