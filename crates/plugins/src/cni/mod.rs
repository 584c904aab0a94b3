//! netpipe as a CNI plugin, for containerd, nerdctl, Kubernetes and Nomad. The command arrives in
//! the environment, and the network configuration on standard input. Supports CNI 0.3.0 to 1.1.0.

mod add;
mod call;
mod config;
mod delegate;
mod host_local;
mod ipam;
mod labels;
mod managed_network;
mod network;
mod reference_keys;
mod result;
mod routes;

use std::ffi::OsString;

use serde_json::{Value, json};

use crate::PluginReply;
use call::{CniEnvParameters, CniError, SUPPORTED_VERSIONS, run_keeping_error_code};
use config::CniConfig;
use delegate::IpamDelegate;
use netpipe_attach::{cni_ipmasq, engine_host, engine_network};
use netpipe_base::Result;
use netpipe_context::{
    Context, HostGlobalOptions, NetworkDriverCall, RequestOrigin, StoreAccessMode, WarningPrinter,
};
use netpipe_registry::record::{EngineNetworkMembership, EngineNetworkName};
use netpipe_spec::options::DriverOptions;
use netpipe_spec::{AddressSpec, IfName, Target};
use netpipe_sys::signal::Interrupt;
use network::CniNetworkOptions;
use result::CniResult;

pub(super) fn is_cni_invocation(args: &[OsString]) -> bool {
    args.len() == 1 && std::env::var_os("CNI_COMMAND").is_some()
}

/// Runs the command in `CNI_COMMAND`, and returns the JSON result or error to print.
pub(super) fn run_plugin(warn: WarningPrinter<'_>) -> PluginReply {
    let config = CniConfig::read_from_stdin();
    let version = config
        .as_ref()
        .ok()
        .and_then(|config| config.require_supported_version().ok());

    let result = CniEnvParameters::from_env().and_then(|cni_env| match cni_env.command.as_str() {
        // VERSION must work with any configuration, and without one.
        "VERSION" => Ok(Some(json!({
            "cniVersion": version.or(SUPPORTED_VERSIONS.last().copied()),
            "supportedVersions": SUPPORTED_VERSIONS,
        }))),
        "STATUS" => {
            dispatch_command(&cni_env, &config?, warn).map_err(CniError::into_status_command_error)
        }
        "ADD" | "DEL" | "CHECK" | "GC" => dispatch_command(&cni_env, &config?, warn),
        _ => Err(CniError::invalid_environment("unknown CNI_COMMAND")),
    });

    let is_error = result.is_err();
    let body = result.unwrap_or_else(|error| Some(error.to_json(version)));
    let text = body.map(|body| format!("{body:#}"));
    PluginReply { text, is_error }
}

/// Runs a command other than VERSION, as the main plugin or as the IPAM plugin. Returns the result
/// to print, which only ADD has.
fn dispatch_command(
    cni_env: &CniEnvParameters,
    config: &CniConfig,
    warn: WarningPrinter<'_>,
) -> Result<Option<Value>, CniError> {
    config.require_supported_version()?;
    if ipam::is_invoked_as_ipam(config) {
        if cni_env.command == "ADD" {
            labels::reject_access_lists_in_ipam_mode(cni_env, config)?;
        }
        return ipam::run_ipam_command(cni_env, config, warn);
    }

    // Parse only the global options here. Runtimes retry DEL after a failed ADD until it succeeds,
    // so only ADD and STATUS validate the other keys.
    let host = DriverOptions::new(network::top_level_and_ipam_options(config)).take_options();
    let plugin = CniPlugin {
        cni_env,
        config,
        host: host.map_err(CniError::invalid_config)?,
        warn,
    };

    match cni_env.command.as_str() {
        "ADD" => plugin.handle_add().map(Some),
        "DEL" => plugin.handle_del().map(|()| None),
        "CHECK" => plugin.handle_check().map(|()| None),
        "GC" => plugin.handle_gc().map(|()| None),
        _ => plugin.handle_status().map(|()| None),
    }
}

/// The inputs of one CNI invocation.
struct CniPlugin<'a> {
    cni_env: &'a CniEnvParameters,
    config: &'a CniConfig,
    host: HostGlobalOptions,
    warn: WarningPrinter<'a>,
}

impl CniPlugin<'_> {
    fn network_name(&self) -> EngineNetworkName {
        EngineNetworkName::Cni(self.config.name.clone())
    }

    /// Builds the command's context. With `sandbox`, the container's network namespace, the context
    /// treats requests as a network driver's call for that container.
    fn build_context(
        &self,
        access_mode: StoreAccessMode,
        sandbox: Option<Target>,
    ) -> Result<Context, CniError> {
        let ctx = self
            .host
            .build_context(access_mode, Interrupt::install_handlers()?)?;

        let target = self.cni_env.container_target()?;
        let driver_call = sandbox.map(|sandbox| NetworkDriverCall {
            target,
            sandbox: Some(sandbox),
            network: EngineNetworkMembership {
                local_address: None,
                name: self.network_name(),
                container: self.cni_env.container.clone(),
                internal: false,
            },
            // Podman, nerdctl and CRI-O bind the published ports themselves.
            binds_ports: true,
        });

        Ok(ctx.for_origin(driver_call.map(RequestOrigin::Driver).unwrap_or_default()))
    }

    fn handle_add(&self) -> Result<Value, CniError> {
        self.cni_env.parse_ifname()?;
        let ctx =
            self.build_context(StoreAccessMode::RESTORE, Some(self.cni_env.netns_target()?))?;
        run_keeping_error_code(ctx, self.warn, |ctx| {
            add::connect_container(ctx, self.cni_env, self.config)
        })
    }

    /// Forwards `command` to the IPAM plugin, if the configuration names one.
    fn call_ipam_plugin(&self, command: &str) -> Result<(), CniError> {
        if let Some(delegate) = IpamDelegate::from_config(self.config) {
            delegate.call(command)?;
        }
        Ok(())
    }

    fn handle_del(&self) -> Result<(), CniError> {
        // A DHCP lease is released over the link, so call the IPAM plugin before detaching. Any
        // other address may be freed only after its link is deleted.
        if IpamDelegate::from_config(self.config).is_some_and(|delegate| delegate.is_dhcp()) {
            let ipam_result = self.call_ipam_plugin("DEL");
            return self.disconnect().and(ipam_result);
        }

        self.disconnect()?;
        self.call_ipam_plugin("DEL")
    }

    /// Detaches the container's interface if its namespace is known, and then unregisters the
    /// `ipMasq` networks that are no longer used.
    fn disconnect(&self) -> Result<(), CniError> {
        let target = self.cni_env.container_target()?;
        let ifname = self.cni_env.parse_ifname()?;

        // The runtime may omit `CNI_NETNS` on DEL; then use the namespace in the attachment record.
        let sandbox = if self.cni_env.netns.is_empty() {
            engine_network::find_recorded_container_netns(
                &self.build_context(StoreAccessMode::RESTORE, None)?,
                &self.cni_env.container,
                &ifname,
            )?
        } else {
            Some(self.cni_env.netns_target()?)
        };

        let has_netns = sandbox.is_some();
        run_keeping_error_code(
            self.build_context(StoreAccessMode::RESTORE, sandbox)?,
            self.warn,
            |ctx| {
                if has_netns {
                    engine_network::detach_for_plugin_call(ctx, &target, &ifname)?;
                }
                Ok(cni_ipmasq::unregister_unused_networks(ctx)?)
            },
        )
    }

    /// Handles CHECK: compares the container's link with its attachment record and with
    /// `prevResult`.
    fn handle_check(&self) -> Result<(), CniError> {
        let ctx =
            self.build_context(StoreAccessMode::Report, Some(self.cni_env.netns_target()?))?;
        let target = self.cni_env.container_target()?;
        let ifname = self.cni_env.parse_ifname()?;
        let expected = CniResult::parse_prev_result(self.config)?
            .map(|prev_result| prev_result.addresses_and_routes_of(ifname.as_str()));

        ctx.run_final_operation(self.warn, |ctx| {
            engine_network::check_link_matches_record(ctx, &target, &ifname, expected.as_ref())
        })?;
        self.call_ipam_plugin("CHECK")
    }

    /// Handles GC: detaches this network's containers that the runtime does not list as valid. The
    /// IPAM plugin is called even if detaching fails.
    fn handle_gc(&self) -> Result<(), CniError> {
        let ctx = self.build_context(StoreAccessMode::RESTORE, None)?;
        let is_valid = |membership: &EngineNetworkMembership, ifname: &IfName| {
            self.config
                .is_in_valid_attachments(&membership.container, ifname.as_str())
        };

        let gc_result = engine_network::detach_containers_gone_from_engine(
            &ctx,
            &self.network_name(),
            is_valid,
        );
        let gc_result = gc_result.and(cni_ipmasq::unregister_unused_networks(&ctx));
        ctx.records.refresh_local_copy(&gc_result);

        let ipam_result = self.call_ipam_plugin("GC");
        gc_result?;
        ipam_result
    }

    /// Handles STATUS: fails unless a new container could be connected.
    fn handle_status(&self) -> Result<(), CniError> {
        let network = CniNetworkOptions::from_config(self.cni_env, self.config)?;

        let ctx = self.build_context(StoreAccessMode::Report, None)?;
        run_keeping_error_code(ctx, self.warn, |ctx| {
            self.check_container_could_connect(ctx, &network)
        })?;

        self.call_ipam_plugin("STATUS")
    }

    /// Checks the store, the link and the free addresses that an ADD would need.
    fn check_container_could_connect(
        &self,
        ctx: &Context,
        network: &CniNetworkOptions<'_>,
    ) -> Result<(), CniError> {
        ctx.records.kv()?;
        if let Some(outage) = ctx.records.outage_error() {
            return Err(outage.into());
        }

        let (container_labels, _) =
            labels::read_container_labels(self.cni_env, self.config, &|_| ())?;
        let mut args = network.build_attach_args(ctx, container_labels.lists?)?;
        let (bare_request, _, spec) = network.resolve_link_and_network(ctx, &args)?;
        engine_host::check_link_exists_or_is_creatable(ctx, &bare_request)?;

        // Another IPAM plugin checks its addresses itself, when it is called with STATUS.
        if let Some(delegate) = IpamDelegate::from_config(self.config) {
            if network.keys.masquerades {
                managed_network::check_link_supports_nat(&bare_request, &spec, delegate.is_dhcp())?;
            }
            return Ok(());
        }

        let pool = network.fill_address_args(ctx, &mut args)?.pool;
        let request = network.build_attach_request(ctx, args)?;
        if network.keys.masquerades && request.addresses != [AddressSpec::None] {
            managed_network::check_link_supports_nat(&request, &spec, false)?;
        }

        if request.wants_auto_address() {
            let (name, spec) = engine_host::load_ipam_network_for_request(ctx, &request)?;
            let spec = spec.with_pool(&pool.unwrap_or_default());
            engine_host::require_free_or_reclaimable_ip(ctx, &name, &spec)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod properties;
