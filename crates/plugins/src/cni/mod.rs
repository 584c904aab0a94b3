//! netpipe as a CNI plugin, for containerd, nerdctl, Kubernetes and Nomad.
//!
//! CNI splits the work between a main plugin, which creates the interface, and an IPAM plugin,
//! which chooses its addresses. netpipe can be either or both; `ipam` handles the second role.
//! Every command falls back on the local copy while the store is unreachable.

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
use call::{CniEnvParameters, CniError, SUPPORTED_VERSIONS, run_with_retry_keeping_cni_error_code};
use config::CniConfig;
use delegate::IpamDelegate;
use netpipe_attach::{cni_ipmasq, engine_host, engine_network};
use netpipe_base::Result;
use netpipe_context::{
    Context, HostGlobalOptions, NetworkDriverCall, RequestOrigin, StoreAccessMode, WarningPrinter,
};
use netpipe_registry::record::{EngineNetworkMembership, EngineNetworkName};
use netpipe_spec::options::DriverOptions;
use netpipe_spec::{AddressSpec, AttachLinkArgs, IfName, NetworkSpec, Target};
use netpipe_sys::signal::Interrupt;
use network::CniNetworkOptions;
use result::CniResult;

pub(super) fn is_cni_invocation(args: &[OsString]) -> bool {
    args.len() == 1 && std::env::var_os("CNI_COMMAND").is_some()
}

pub(super) fn run_plugin(warn: WarningPrinter<'_>) -> PluginReply {
    let config = CniConfig::read_from_stdin();
    // Even an error reply has to state a CNI version, so the version is read before anything can
    // fail.
    let version = config.as_ref().ok().and_then(|config| config.require_supported_version().ok());

    let result = CniEnvParameters::from_env()
        .and_then(|cni_env| run_command(&cni_env, config, version, warn));

    let is_error = result.is_err();
    let reply_json = result.unwrap_or_else(|error| Some(error.to_json(version)));
    let text = reply_json.map(|body| format!("{body:#}"));
    PluginReply { text, is_error }
}

/// The commands that need a valid configuration, which are all but VERSION.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Command {
    Add,
    Del,
    Check,
    Gc,
    Status,
}

impl Command {
    fn parse(name: &str) -> Result<Self, CniError> {
        match name {
            "ADD" => Ok(Self::Add),
            "DEL" => Ok(Self::Del),
            "CHECK" => Ok(Self::Check),
            "GC" => Ok(Self::Gc),
            "STATUS" => Ok(Self::Status),
            _ => Err(CniError::invalid_environment("unknown CNI_COMMAND")),
        }
    }
}

/// Returns the command's JSON output, if it has any. `version` is the configuration's CNI version,
/// if netpipe supports it.
fn run_command(
    cni_env: &CniEnvParameters,
    config: Result<CniConfig, CniError>,
    version: Option<&'static str>,
    warn: WarningPrinter<'_>,
) -> Result<Option<Value>, CniError> {
    // VERSION must work with any configuration, and without one.
    if cni_env.command == "VERSION" {
        return Ok(Some(json!({
            "cniVersion": version.or(SUPPORTED_VERSIONS.last().copied()),
            "supportedVersions": SUPPORTED_VERSIONS,
        })));
    }

    let command = Command::parse(&cni_env.command)?;
    let result = run_as_main_or_ipam_plugin(command, cni_env, &config?, warn);
    // STATUS reports its failures with an error code of its own. An unreadable configuration has
    // already returned above, with the usual code.
    if command == Command::Status {
        return result.map_err(CniError::into_status_command_error);
    }
    result
}

fn run_as_main_or_ipam_plugin(
    command: Command,
    cni_env: &CniEnvParameters,
    config: &CniConfig,
    warn: WarningPrinter<'_>,
) -> Result<Option<Value>, CniError> {
    config.require_supported_version()?;
    // Another plugin creates the link, and netpipe only supplies the addresses.
    if ipam::is_invoked_as_ipam(config) {
        if command == Command::Add {
            labels::reject_access_lists_in_ipam_mode(cni_env, config)?;
        }
        return ipam::run_ipam_command(cni_env, config, warn);
    }

    // Parse only the global options here. Runtimes retry DEL after a failed ADD until it succeeds,
    // so only ADD and STATUS validate the other keys.
    let global_options =
        DriverOptions::new(network::top_level_and_ipam_options(config)).take_options();
    let plugin = CniPlugin {
        cni_env,
        config,
        global_options: global_options.map_err(CniError::invalid_config)?,
        warn,
    };

    match command {
        Command::Add => return plugin.handle_add().map(Some),
        Command::Del => plugin.handle_del()?,
        Command::Check => plugin.handle_check()?,
        Command::Gc => plugin.handle_gc()?,
        Command::Status => plugin.handle_status()?,
    }
    Ok(None)
}

struct CniPlugin<'a> {
    cni_env: &'a CniEnvParameters,
    config: &'a CniConfig,
    global_options: HostGlobalOptions,
    warn: WarningPrinter<'a>,
}

impl CniPlugin<'_> {
    fn network_name(&self) -> EngineNetworkName {
        EngineNetworkName::Cni(self.config.name.clone())
    }

    /// Builds the command's context. Given the container's network namespace, the context uses that
    /// namespace for the container, and does not ask an engine for it.
    fn build_context(
        &self,
        access_mode: StoreAccessMode,
        container_netns: Option<Target>,
    ) -> Result<Context, CniError> {
        let ctx = self.global_options.build_context(access_mode, Interrupt::install_handlers()?)?;
        let target = self.cni_env.container_target()?;
        // Without a namespace, as for GC and STATUS, the context is that of an ordinary netpipe
        // command.
        if container_netns.is_none() {
            return Ok(ctx.clone_with_request_origin(RequestOrigin::Netpipe));
        }

        let driver_call = NetworkDriverCall {
            target,
            sandbox: container_netns,
            network: EngineNetworkMembership {
                local_address: None,
                name: self.network_name(),
                container: self.cni_env.container.clone(),
                internal: false,
            },
            // Podman, nerdctl and CRI-O bind the published ports themselves.
            binds_ports: true,
        };
        Ok(ctx.clone_with_request_origin(RequestOrigin::Driver(driver_call)))
    }

    fn context_with_netns(&self, access_mode: StoreAccessMode) -> Result<Context, CniError> {
        self.build_context(access_mode, Some(self.cni_env.netns_target()?))
    }

    fn context_without_netns(&self, access_mode: StoreAccessMode) -> Result<Context, CniError> {
        self.build_context(access_mode, None)
    }

    fn handle_add(&self) -> Result<Value, CniError> {
        // Reject an invalid `CNI_IFNAME` before doing any work.
        self.cni_env.parse_ifname()?;

        let ctx = self.context_with_netns(StoreAccessMode::RESTORE)?;
        run_with_retry_keeping_cni_error_code(ctx, self.warn, |ctx| {
            add::connect_container(ctx, self.cni_env, self.config)
        })
    }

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
            // Detach even if the IPAM plugin has failed.
            return self.disconnect().and(ipam_result);
        }

        self.disconnect()?;
        self.call_ipam_plugin("DEL")
    }

    /// Detaches the container's interface if its namespace is known, and unregisters the `ipMasq`
    /// networks that no container uses any more.
    fn disconnect(&self) -> Result<(), CniError> {
        let target = self.cni_env.container_target()?;
        let ifname = self.cni_env.parse_ifname()?;

        // The runtime may omit `CNI_NETNS` on DEL; then use the namespace in the attachment record.
        let container_netns = if self.cni_env.netns.is_empty() {
            engine_network::find_recorded_container_netns(
                &self.context_without_netns(StoreAccessMode::RESTORE)?,
                &self.cni_env.container,
                &ifname,
            )?
        } else {
            Some(self.cni_env.netns_target()?)
        };

        let has_netns = container_netns.is_some();
        let ctx = self.build_context(StoreAccessMode::RESTORE, container_netns)?;
        run_with_retry_keeping_cni_error_code(ctx, self.warn, |ctx| {
            if has_netns {
                engine_network::detach_for_plugin_call(ctx, &target, &ifname)?;
            }
            Ok(cni_ipmasq::unregister_unused_networks(ctx)?)
        })
    }

    fn handle_check(&self) -> Result<(), CniError> {
        let ctx = self.context_with_netns(StoreAccessMode::Report)?;
        let target = self.cni_env.container_target()?;
        let ifname = self.cni_env.parse_ifname()?;
        let expected_addresses_and_routes = CniResult::parse_prev_result(self.config)?
            .map(|prev_result| prev_result.addresses_and_routes_of(ifname.as_str()));

        let outcome = engine_network::check_link_matches_record(
            &ctx,
            &target,
            &ifname,
            expected_addresses_and_routes.as_ref(),
        );
        ctx.refresh_local_copy_and_print_warnings(self.warn, outcome)?;
        self.call_ipam_plugin("CHECK")
    }

    /// Handles GC: detaches this network's containers that the runtime does not list as valid. The
    /// IPAM plugin is called even if detaching fails.
    fn handle_gc(&self) -> Result<(), CniError> {
        let ctx = self.context_without_netns(StoreAccessMode::RESTORE)?;
        let is_valid = |membership: &EngineNetworkMembership, ifname: &IfName| {
            self.config.is_in_valid_attachments(&membership.container, ifname.as_str())
        };

        // Every step runs even if an earlier one failed, and the first error is returned.
        let detach_result = engine_network::detach_containers_gone_from_engine(
            &ctx,
            &self.network_name(),
            is_valid,
        );
        let unregister_result = cni_ipmasq::unregister_unused_networks(&ctx);
        let gc_result = detach_result.and(unregister_result);
        ctx.records.refresh_local_copy(&gc_result);

        let ipam_result = self.call_ipam_plugin("GC");
        gc_result?;
        ipam_result
    }

    /// Handles STATUS: fails unless a new container could be connected.
    fn handle_status(&self) -> Result<(), CniError> {
        let network_options = CniNetworkOptions::from_config(self.cni_env, self.config)?;

        let ctx = self.context_without_netns(StoreAccessMode::Report)?;
        run_with_retry_keeping_cni_error_code(ctx, self.warn, |ctx| {
            self.check_container_could_connect(ctx, &network_options)
        })?;

        self.call_ipam_plugin("STATUS")
    }

    fn check_container_could_connect(
        &self,
        ctx: &Context,
        network_options: &CniNetworkOptions<'_>,
    ) -> Result<(), CniError> {
        require_reachable_store(ctx)?;

        // STATUS is not about any one container, so warnings about a container's labels are
        // dropped.
        let ignore_warning = |_: &str| ();
        let (container_labels, _identity) =
            labels::read_container_labels(self.cni_env, self.config, &ignore_warning)?;
        let args = network_options.build_attach_args(ctx, container_labels.lists?)?;
        let (link_request, _network_name, network_spec) =
            network_options.resolve_link_and_network(ctx, &args)?;
        engine_host::check_link_exists_or_is_creatable(ctx, &link_request)?;

        let Some(delegate) = IpamDelegate::from_config(self.config) else {
            return check_netpipe_could_assign_addresses(ctx, network_options, &network_spec, args);
        };
        // Another IPAM plugin checks its addresses itself, when it is called with STATUS.
        if network_options.keys.masquerades {
            managed_network::check_link_supports_nat(
                &link_request,
                &network_spec,
                delegate.is_dhcp(),
            )?;
        }
        Ok(())
    }
}

fn require_reachable_store(ctx: &Context) -> Result<(), CniError> {
    // `kv` opens the key-value store, and notes an outage if it has to fall back on the local copy.
    ctx.records.kv()?;
    match ctx.records.outage_error() {
        Some(outage) => Err(outage.into()),
        None => Ok(()),
    }
}

fn check_netpipe_could_assign_addresses(
    ctx: &Context,
    network_options: &CniNetworkOptions<'_>,
    network_spec: &NetworkSpec,
    mut args: AttachLinkArgs,
) -> Result<(), CniError> {
    let pool = network_options.fill_address_args(ctx, &mut args)?.pool;
    let request = network_options.build_attach_request(ctx, args)?;
    // A container that gets no address has nothing to masquerade, so any link will do for it.
    if network_options.keys.masquerades && request.addresses != [AddressSpec::None] {
        let delegates_dhcp = false;
        managed_network::check_link_supports_nat(&request, network_spec, delegates_dhcp)?;
    }

    if request.wants_auto_address() {
        let (name, ipam_network) = engine_host::load_ipam_network_for_request(ctx, &request)?;
        let pooled_network = ipam_network.with_pool(&pool.unwrap_or_default());
        engine_host::require_free_or_reclaimable_ip(ctx, &name, &pooled_network)?;
    }
    Ok(())
}

#[cfg(test)]
mod properties;
