//! netpipe as a CNI plugin, for containerd, nerdctl, Kubernetes and Nomad: the command is in the
//! environment, the network's configuration on standard input (the specification's versions 0.3.0 to
//! 1.1.0).

mod add;
mod call;
mod config;
mod delegate;
mod ipam;
mod keys;
mod labels;
mod network;
mod ranges;
mod result;
mod routes;
mod served;

use std::ffi::OsString;

use serde_json::{Value, json};

use crate::Reply;
use call::{Call, Refused, VERSIONS, finish};
use config::Config;
use delegate::Delegate;
use netpipe_attach::{engine_host, engine_nat, engine_network};
use netpipe_base::Result;
use netpipe_context::{Context, DriverCall, HostOptions, Origin, Purpose, Warn};
use netpipe_registry::record::{EngineNetwork, EngineNetworkName};
use netpipe_spec::options::Given;
use netpipe_spec::{AddressSpec, IfName, Target};
use netpipe_sys::signal::Interrupt;
use network::Network;
use result::Answer;

pub(super) fn is_called(words: &[OsString]) -> bool {
    words.len() == 1 && std::env::var_os("CNI_COMMAND").is_some()
}

pub(super) fn run(warn: Warn<'_>) -> Reply {
    let config = Config::read();
    let version = config.as_ref().ok().and_then(|all| all.version().ok());
    let answer = Call::read().and_then(|call| match call.command.as_str() {
        // Any configuration may ask this, or none.
        "VERSION" => Ok(Some(json!({
            "cniVersion": version.or(VERSIONS.last().copied()),
            "supportedVersions": VERSIONS,
        }))),
        "STATUS" => answer(&call, &config?, warn).map_err(Refused::into_status),
        "ADD" | "DEL" | "CHECK" | "GC" => answer(&call, &config?, warn),
        _ => Err(Refused::environment("CNI_COMMAND is no command of CNI")),
    });
    let is_error = answer.is_err();
    let body = answer.unwrap_or_else(|refused| Some(refused.as_json(version)));
    let text = body.map(|body| format!("{body:#}"));
    Reply { text, is_error }
}

fn answer(call: &Call, config: &Config, warn: Warn<'_>) -> Result<Option<Value>, Refused> {
    config.version()?;
    if ipam::is_asked(config) {
        if call.command == "ADD" {
            labels::refuse_lists(call, config)?;
        }
        return ipam::answer(call, config, warn);
    }
    // Only ADD and STATUS read the other keys: runtimes call DEL after a refused ADD, until it succeeds.
    let host = Given::new(network::all_keys(config)).take();
    let plugin = Plugin {
        call,
        config,
        host: host.map_err(Refused::config)?,
        warn,
    };
    match call.command.as_str() {
        "ADD" => plugin.add().map(Some),
        "DEL" => plugin.del().map(|()| None),
        "CHECK" => plugin.check().map(|()| None),
        "GC" => plugin.gc().map(|()| None),
        _ => plugin.status().map(|()| None),
    }
}

/// A call for one network.
struct Plugin<'a> {
    call: &'a Call,
    config: &'a Config,
    host: HostOptions,
    warn: Warn<'a>,
}

impl Plugin<'_> {
    fn network(&self) -> EngineNetworkName {
        EngineNetworkName::Cni(self.config.name.clone())
    }

    fn context(&self, purpose: Purpose, sandbox: Option<Target>) -> Result<Context, Refused> {
        let ctx = self.host.context(purpose, Interrupt::install()?)?;
        let target = self.call.target()?;
        let call = sandbox.map(|sandbox| DriverCall {
            target,
            sandbox: Some(sandbox),
            network: EngineNetwork {
                local_address: None,
                name: self.network(),
                container: self.call.container.clone(),
                internal: false,
            },
            // Podman, nerdctl and CRI-O bind the published ports themselves.
            binds_ports: true,
        });
        Ok(ctx.for_origin(call.map(Origin::Driver).unwrap_or_default()))
    }

    fn add(&self) -> Result<Value, Refused> {
        self.call.interface()?;
        let ctx = self.context(Purpose::RESTORE, Some(self.call.sandbox()?))?;
        finish(ctx, self.warn, |ctx| add::add(ctx, self.call, self.config))
    }

    /// Passes the command on to the plugin that gives the addresses, if there is one.
    fn delegate(&self, command: &str) -> Result<(), Refused> {
        let delegate = Delegate::of(self.config);
        delegate.map_or(Ok(()), |delegate| delegate.call(command).map(drop))
    }

    fn del(&self) -> Result<(), Refused> {
        // A lease is returned over the link. Any other address is free only once its link is gone.
        if Delegate::of(self.config).is_some_and(|delegate| delegate.is_dhcp()) {
            let told = self.delegate("DEL");
            return self.disconnect().and(told);
        }
        self.disconnect()?;
        self.delegate("DEL")
    }

    fn disconnect(&self) -> Result<(), Refused> {
        let (target, ifname) = (self.call.target()?, self.call.interface()?);
        // The runtime may leave out the namespace; the record has it.
        let sandbox = match self.call.netns.is_empty() {
            true => engine_network::sandbox_of(
                &self.context(Purpose::RESTORE, None)?,
                &self.call.container,
                &ifname,
            )?,
            false => Some(self.call.sandbox()?),
        };
        let is_known = sandbox.is_some();
        finish(self.context(Purpose::RESTORE, sandbox)?, self.warn, |ctx| {
            if is_known {
                engine_network::disconnect(ctx, &target, &ifname)?;
            }
            Ok(engine_nat::sweep(ctx)?)
        })
    }

    fn check(&self) -> Result<(), Refused> {
        let ctx = self.context(Purpose::Report, Some(self.call.sandbox()?))?;
        let (target, ifname) = (self.call.target()?, self.call.interface()?);
        let listed = Answer::before(self.config)?.map(|all| all.listed(ifname.as_str()));
        ctx.finish(self.warn, |ctx| {
            engine_network::verify(ctx, &target, &ifname, listed.as_ref())
        })?;
        self.delegate("CHECK")
    }

    fn gc(&self) -> Result<(), Refused> {
        let ctx = self.context(Purpose::RESTORE, None)?;
        let is_valid = |own: &EngineNetwork, ifname: &IfName| {
            self.config.is_valid(&own.container, ifname.as_str())
        };
        let collected = engine_network::collect(&ctx, &self.network(), is_valid);
        let collected = collected.and(engine_nat::sweep(&ctx));
        ctx.records.refresh_copy(&collected);
        let told = self.delegate("GC");
        collected?;
        told
    }

    /// Fails unless a new container could be connected.
    fn status(&self) -> Result<(), Refused> {
        let network = Network::of(self.call, self.config)?;
        finish(self.context(Purpose::Report, None)?, self.warn, |ctx| {
            ctx.records.kv()?;
            ctx.records.outage().map_or(Ok(()), Err)?;
            let mut args =
                network.args(ctx, labels::read(self.call, self.config, &|_| ())?.0.lists?)?;
            let (bare, _, spec) = network.registered(ctx, &args)?;
            engine_host::find_link(ctx, &bare)?;
            if let Some(delegate) = Delegate::of(self.config) {
                return match network.keys.masquerades {
                    true => served::check_link(&bare, &spec, delegate.is_dhcp()),
                    false => Ok(()),
                };
            }
            let pool = network.offer(ctx, &mut args)?.pool;
            let request = network.request(ctx, args)?;
            if network.keys.masquerades && request.addresses != [AddressSpec::None] {
                served::check_link(&request, &spec, false)?;
            }
            if request.wants_auto() {
                let (name, spec) = engine_host::network_of(ctx, &request)?;
                let spec = spec.with_pool(&pool.unwrap_or_default());
                engine_host::find_room_to_attach(ctx, &name, &spec)?;
            }
            Ok(())
        })?;
        self.delegate("STATUS")
    }
}

#[cfg(test)]
mod properties;
