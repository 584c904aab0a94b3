//! netpipe as a CNI plugin, for containerd, nerdctl, Kubernetes and Nomad: the command is in the
//! environment, the network's configuration on standard input (the specification's versions 0.4.0 to
//! 1.1.0).

mod call;
mod ipam;
mod result;

use std::ffi::OsString;

use serde_json::{Value, json};

use super::Reply;
use super::options::{NetworkOptions, set_once};
use crate::error::{Error, Result};
use crate::ops::attachment::attach;
use crate::ops::attachment::engine_network;
use crate::ops::context::Warn;
use crate::ops::context::engine_call::Called;
use crate::ops::ipam as pools;
use crate::ops::{Context, dns};
use crate::registry::record::{EngineNetwork, EngineNetworkName};
use crate::spec::{AddressSpec, AttachArgs, IfName, LinkArg, Target, shown};
use crate::sys::signal::Interrupt;
use call::{Call, Config, Refused, VERSIONS};
use ipam::Delegate;
use result::Answer;

pub(super) fn is_called(words: &[OsString]) -> bool {
    words.len() == 1 && std::env::var_os("CNI_COMMAND").is_some()
}

pub(super) fn run(warn: Warn<'_>) -> Reply {
    let answer = answer(warn);
    let is_error = answer.is_err();
    let body = answer.unwrap_or_else(|refused| Some(refused.as_json()));
    let text = body.map(|body| format!("{body:#}"));
    Reply { text, is_error }
}

fn answer(warn: Warn<'_>) -> Result<Option<Value>, Refused> {
    let call = Call::read()?;
    let (config, text) = Config::read()?;
    if call.command == "VERSION" {
        let version = config.version();
        return Ok(Some(
            json!({ "cniVersion": version, "supportedVersions": VERSIONS }),
        ));
    }
    config.check_version()?;
    if ipam::is_asked(&config) {
        return ipam::answer(&call, &config, warn);
    }
    let delegate = Delegate::of(&config, text);
    let options = NetworkOptions::of(config.options()).map_err(Refused::config);
    let options = options.map_err(|refused| match call.command.as_str() {
        "STATUS" => refused.into_status(),
        _ => refused,
    })?;
    let plugin = Plugin {
        call,
        config,
        options,
        delegate,
        warn,
    };
    match plugin.call.command.as_str() {
        "ADD" => plugin.add().map(Some),
        "DEL" => plugin.del().map(|()| None),
        "CHECK" => plugin.check().map(|()| None),
        "GC" => plugin.gc().map(|()| None),
        "STATUS" => plugin.status().map(|()| None),
        _ => Err(Refused::environment("CNI_COMMAND is no command of CNI")),
    }
}

/// A call for one network.
struct Plugin<'a> {
    call: Call,
    config: Config,
    options: NetworkOptions,
    /// The plugin that gives the addresses, if netpipe does not.
    delegate: Option<Delegate>,
    warn: Warn<'a>,
}

impl Plugin<'_> {
    fn network(&self) -> EngineNetworkName {
        EngineNetworkName::Cni(self.config.name.clone())
    }

    /// The request for the container, without addresses.
    fn args(&self) -> Result<AttachArgs> {
        let hint = "add `\"bridge\": \"br0\"`, or `network`, `parent` or `ovs`";
        let mut args = self.options.args(Vec::new(), hint)?;
        if !self.call.ifname.is_empty() {
            set_once(
                "ifname",
                &mut args.options.ifname,
                self.call.ifname.parse()?,
            )?;
        }
        if let Some(mac) = self.config.mac(&self.call) {
            set_once("mac", &mut args.options.mac, mac.parse()?)?;
        }
        Ok(args)
    }

    fn context(&self, sandbox: Option<Target>) -> Result<Context, Refused> {
        let mut ctx = self.options.host.context(Interrupt::install()?)?;
        ctx.works_alone = true;
        let target = self.call.target()?;
        ctx.called = sandbox.map(|sandbox| Called {
            target,
            sandbox: Some(sandbox),
            network: EngineNetwork {
                name: self.network(),
                container: self.call.container.clone(),
                internal: false,
            },
        });
        Ok(ctx)
    }

    fn ifname(&self) -> Result<IfName, Refused> {
        let ifname = self.call.ifname.parse();
        ifname.map_err(|_| Refused::environment("CNI_IFNAME is no interface name"))
    }

    fn add(&self) -> Result<Value, Refused> {
        let ifname = self.ifname()?;
        let sandbox = self.call.sandbox()?;
        Answer::before(&self.config)?;
        let mut args = self.args()?;
        let given = match &self.delegate {
            Some(delegate) => {
                let ctx = self.context(Some(sandbox.clone()))?.reading();
                engine_network::refuse_connected(&ctx, &self.call.target()?, &ifname)?;
                Some(delegate.add()?)
            }
            None => None,
        };
        let done = match &given {
            Some(given) => given.add_to(&mut args),
            None => self.addresses().map(|addresses| args.addresses = addresses),
        };
        let done = done.and_then(|()| self.connect(args, sandbox));
        if done.is_err() {
            // The first error is the one that matters.
            let _ = self.delegate("DEL");
        }
        let mut answer = done?;
        if let Some(given) = given {
            answer.add_given(&given);
        }
        answer.into_json(&self.config)
    }

    /// The addresses that the call asks for. Runtimes may leave out the length of the prefix: it is then
    /// that of the registered network.
    fn addresses(&self) -> Result<Vec<AddressSpec>, Refused> {
        let network = match &self.options.link {
            Some(LinkArg::Network(name)) => Some(name),
            _ => self.options.attach.network.as_ref(),
        };
        let texts = self.config.addresses(&self.call);
        let is_bare = |text: &String| text.parse::<std::net::IpAddr>().is_ok();
        let network = match network.filter(|_| texts.iter().any(is_bare)) {
            Some(name) => Some((name, pools::network(&self.context(None)?.reading(), name)?)),
            None => None,
        };
        let each = texts.iter().flat_map(|text| text.split(','));
        let each = each.map(|text| match (text.parse(), &network) {
            (Ok(ip), Some((name, spec))) => pools::in_subnet(spec, name, ip)?.to_string().parse(),
            _ => text
                .parse()
                .map_err(|error: Error| error.while_doing(&format!("address `{}`", shown(text)))),
        });
        Ok(each.collect::<Result<_>>()?)
    }

    fn connect(&self, args: AttachArgs, sandbox: Target) -> Result<Answer, Refused> {
        let target = self.call.target()?;
        Ok(self.context(Some(sandbox))?.finish(self.warn, |ctx| {
            let record = engine_network::connect(ctx, &attach::request(ctx, target, args)?)?.record;
            let server = dns::server_for(ctx, &record);
            Ok(Answer::of(&record, &self.call.netns).answered_by(server))
        })?)
    }

    /// Passes the command on to the plugin that gives the addresses, if there is one.
    fn delegate(&self, command: &str) -> Result<(), Refused> {
        let delegate = self.delegate.as_ref();
        delegate.map_or(Ok(()), |delegate| delegate.call(command).map(drop))
    }

    fn del(&self) -> Result<(), Refused> {
        let ifname = self.ifname()?;
        let target = self.call.target()?;
        // The runtime may leave out the namespace; the record has it.
        let recorded = || {
            let ctx = self.context(None)?;
            let owner = ctx.owner(&target, &ifname);
            let record = ctx.registry().and_then(|all| all.attachment(&owner));
            Ok::<_, Refused>(record?.and_then(|record| record.sandbox))
        };
        let sandbox = match self.call.netns.is_empty() {
            true => recorded()?,
            false => Some(self.call.sandbox()?),
        };
        if let Some(sandbox) = sandbox {
            let ctx = self.context(Some(sandbox))?;
            ctx.finish(self.warn, |ctx| {
                engine_network::disconnect(ctx, &target, &ifname)
            })?;
        }
        self.delegate("DEL")
    }

    fn check(&self) -> Result<(), Refused> {
        let ctx = self.context(Some(self.call.sandbox()?))?.reading();
        let (target, ifname) = (self.call.target()?, self.ifname()?);
        ctx.finish(self.warn, |ctx| {
            engine_network::verify(ctx, &target, &ifname)
        })?;
        self.delegate("CHECK")
    }

    fn gc(&self) -> Result<(), Refused> {
        let mut ctx = self.context(None)?;
        let is_valid = |own: &EngineNetwork, ifname: &IfName| {
            self.config.is_valid(&own.container, ifname.as_str())
        };
        let collected = engine_network::collect(&mut ctx, &self.network(), is_valid);
        ctx.keep_copy(&collected);
        let told = self.delegate("GC");
        collected?;
        told
    }

    fn status(&self) -> Result<(), Refused> {
        let ready = || {
            let (target, mut args) = (self.call.target()?, self.args()?);
            args.addresses.push(AddressSpec::None);
            let ctx = self.context(None)?.reading();
            ctx.finish(self.warn, |ctx| {
                ctx.kv()?;
                // The runtime asks whether new containers can be connected.
                ctx.silence().map_or(Ok(()), Err)?;
                attach::request(ctx, target, args).map(drop)
            })?;
            self.delegate("STATUS")
        };
        ready().map_err(Refused::into_status)
    }
}
