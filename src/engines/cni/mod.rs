//! netpipe as a CNI plugin, for containerd, nerdctl, Kubernetes and Nomad: the command is in the
//! environment, the network's configuration on standard input (the specification's versions 0.4.0 to
//! 1.1.0).

mod call;
mod ipam;
mod result;

use std::ffi::OsString;
use std::process::ExitCode;

use serde_json::{Value, json};

use super::options::{self, Options};
use crate::cli::attach::Attach;
use crate::cli::output::Output;
use crate::cli::{Global, finish};
use crate::error::{Error, Result};
use crate::ops::attachment::engine_network;
use crate::ops::context::engine_call::Called;
use crate::ops::{Context, dns};
use crate::registry::record::EngineNetwork;
use crate::spec::{IfName, Target};
use crate::sys::signal::Interrupt;
use call::{Call, Config, Refused, VERSIONS};
use ipam::Delegate;
use result::Answer;

pub(super) fn is_called(words: &[OsString]) -> bool {
    words.len() == 1 && std::env::var_os("CNI_COMMAND").is_some()
}

pub(super) fn run() -> ExitCode {
    let out = Output::new(false);
    let (answer, code) = match answer(&out) {
        Ok(None) => return ExitCode::SUCCESS,
        Ok(Some(answer)) => (answer, ExitCode::SUCCESS),
        Err(refused) => (refused.as_json(), ExitCode::FAILURE),
    };
    out.raw(format!("{answer:#}\n").as_bytes());
    match out.finish() {
        Ok(()) => code,
        Err(_) => ExitCode::FAILURE,
    }
}

fn answer(out: &Output) -> Result<Option<Value>, Refused> {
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
        return ipam::answer(&call, &config, out);
    }
    let delegate = Delegate::of(&config, text);
    let plugin = Plugin {
        call,
        config,
        delegate,
        out,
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
    /// The plugin that gives the addresses, if netpipe does not.
    delegate: Option<Delegate>,
    out: &'a Output,
}

impl Plugin<'_> {
    fn network(&self) -> String {
        format!("CNI network {}", self.config.name)
    }

    /// The settings of the call, and the attachment that it is about, with these addresses.
    fn parsed(&self, addresses: Vec<String>) -> Result<(Global, Attach), Refused> {
        let options = Options::of(&self.config.options()).map_err(Refused::config)?;
        let link = options.link.ok_or_else(|| {
            let error = Error::usage("the configuration names no link");
            Refused::config(
                error.hint("add `\"bridge\": \"br0\"`, or `network`, `parent` or `ovs`"),
            )
        })?;
        let target = self.call.target()?.to_string();
        let mac = self
            .config
            .mac(&self.call)
            .map(|mac| format!("--mac={mac}"));
        let ifname =
            (!self.call.ifname.is_empty()).then(|| format!("--ifname={}", self.call.ifname));
        let words = [target, link].into_iter().chain(addresses);
        let words = words.chain(ifname).chain(mac).chain(options.words);
        options::parse(words).map_err(Refused::config)
    }

    fn context(&self, global: &Global, sandbox: Option<Target>) -> Result<Context, Refused> {
        let mut ctx = Interrupt::install()
            .and_then(|interrupt| global.context(interrupt))
            .map_err(Refused::from)?;
        let target = self.call.target()?;
        ctx.called = sandbox.map(|sandbox| Called {
            target,
            sandbox: Some(sandbox),
            network: EngineNetwork {
                name: self.network(),
                container: self.call.container.clone(),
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
        if self.delegate.is_some() {
            let (global, _) = self.parsed(Vec::new())?;
            let ctx = self.context(&global, Some(sandbox.clone()))?.reading();
            engine_network::refuse_connected(&ctx, &self.call.target()?, &ifname)?;
        }
        let given = self.delegate.as_ref().map(Delegate::add).transpose()?;
        let addresses = match &given {
            Some(given) => given.addresses()?,
            None => self.whole(self.config.addresses(&self.call))?,
        };
        let done = self.connect(addresses, sandbox);
        if done.is_err()
            && let Some(delegate) = &self.delegate
        {
            // The first error is the one that matters.
            let _ = delegate.call("DEL");
        }
        let mut answer = done?;
        if let Some(given) = given {
            answer.add_given(&given);
        }
        answer.into_json(&self.config)
    }

    /// The addresses with the length of their network's prefix: runtimes may leave that out.
    fn whole(&self, addresses: Vec<String>) -> Result<Vec<String>, Refused> {
        let is_bare = |text: &String| text.parse::<std::net::IpAddr>().is_ok();
        let network = self
            .config
            .options()
            .get("network")
            .and_then(Value::as_str)
            .map(str::parse);
        let Some(Ok(name)) = network.filter(|_| addresses.iter().any(is_bare)) else {
            return Ok(addresses);
        };
        let (global, _) = self.parsed(Vec::new())?;
        let ctx = self.context(&global, None)?.reading();
        let spec = crate::ops::ipam::network(&ctx, &name)?;
        let whole = addresses.into_iter().map(|text| match text.parse() {
            Ok(ip) => crate::ops::ipam::in_subnet(&spec, &name, ip).map(|ip| ip.to_string()),
            Err(_) => Ok(text),
        });
        Ok(whole.collect::<Result<_>>()?)
    }

    fn connect(&self, addresses: Vec<String>, sandbox: Target) -> Result<Answer, Refused> {
        let (global, attach) = self.parsed(addresses)?;
        let ctx = self.context(&global, Some(sandbox))?;
        let mut answer = None;
        finish(ctx, self.out, |ctx| {
            let request = attach.request(ctx)?;
            let outcome = engine_network::connect(ctx, &request)?;
            let server = dns::server_for(ctx, &outcome.record);
            answer = Some(Answer::of(&outcome.record, &self.call.netns).answered_by(server));
            Ok(())
        })?;
        answer.ok_or_else(|| Refused::from(Error::failed("there is no result")))
    }

    fn del(&self) -> Result<(), Refused> {
        let ifname = self.ifname()?;
        let (global, _) = self.parsed(Vec::new())?;
        let target = self.call.target()?;
        // Without a namespace the record knows which one it was.
        let recorded = || {
            let ctx = self.context(&global, None)?;
            let owner = ctx.owner(&target, &ifname);
            let record = ctx.registry().and_then(|all| all.attachment(&owner));
            Ok::<_, Refused>(record?.and_then(|record| record.sandbox))
        };
        let sandbox = match self.call.netns.is_empty() {
            true => recorded()?,
            false => Some(self.call.sandbox()?),
        };
        if let Some(sandbox) = sandbox {
            let ctx = self.context(&global, Some(sandbox))?;
            finish(ctx, self.out, |ctx| {
                engine_network::disconnect(ctx, &target, &ifname)
            })?;
        }
        self.delegate
            .as_ref()
            .map_or(Ok(()), |it| it.call("DEL").map(drop))
    }

    fn check(&self) -> Result<(), Refused> {
        let (global, _) = self.parsed(Vec::new())?;
        let ctx = self.context(&global, Some(self.call.sandbox()?))?.reading();
        let (target, ifname) = (self.call.target()?, self.ifname()?);
        finish(ctx, self.out, |ctx| {
            engine_network::verify(ctx, &target, &ifname)
        })?;
        self.delegate
            .as_ref()
            .map_or(Ok(()), |it| it.call("CHECK").map(drop))
    }

    fn gc(&self) -> Result<(), Refused> {
        let (global, _) = self.parsed(Vec::new())?;
        let mut ctx = self.context(&global, None)?;
        let is_valid = |own: &EngineNetwork, ifname: &IfName| {
            self.config.is_valid(&own.container, ifname.as_str())
        };
        let collected = engine_network::collect(&mut ctx, &self.network(), is_valid);
        let told = self
            .delegate
            .as_ref()
            .map_or(Ok(()), |it| it.call("GC").map(drop));
        collected?;
        told
    }

    fn status(&self) -> Result<(), Refused> {
        let ready = || {
            let (global, attach) = self.parsed(vec!["none".into()])?;
            let ctx = self.context(&global, None)?.reading();
            finish(ctx, self.out, |ctx| {
                ctx.kv()?;
                attach.request(ctx).map(drop)
            })?;
            self.delegate
                .as_ref()
                .map_or(Ok(()), |it| it.call("STATUS").map(drop))
        };
        ready().map_err(Refused::into_status)
    }
}
