//! The addresses of a CNI network: given by another plugin, or by netpipe to another one.

use std::env;
use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};

use serde::Deserialize;
use serde_json::{Value, json};

use super::call::{Call, Config, Refused};
use super::result::{Answer, Ip, Route};
use crate::engines::options::NetworkOptions;
use crate::error::{Context as _, Error, Result};
use crate::ops::context::Warn;
use crate::ops::ipam;
use crate::spec::{self, AttachArgs, NetworkName};
use crate::sys::signal::Interrupt;

/// A plugin that gives addresses.
pub(crate) struct Delegate {
    kind: String,
    config: Vec<u8>,
}

#[derive(Deserialize)]
struct Refusal {
    #[serde(default)]
    code: u32,
    #[serde(default)]
    msg: String,
}

impl Delegate {
    /// The plugin that a configuration names, unless that is netpipe.
    pub fn of(config: &Config, text: Vec<u8>) -> Option<Self> {
        let kind = config.ipam.get("type")?.as_str()?;
        (kind != config.kind).then(|| Self {
            kind: kind.to_owned(),
            config: text,
        })
    }

    pub fn add(&self) -> Result<Answer, Refused> {
        let text = self.call("ADD")?;
        let answer = serde_json::from_slice(&text);
        answer.map_err(|_| {
            // It may have reserved an address.
            let _ = self.call("DEL");
            Refused::of_other(6, &format!("`{}` gave no result", self.kind))
        })
    }

    /// Calls it with the environment of this call.
    pub fn call(&self, command: &str) -> Result<Vec<u8>, Refused> {
        let name = Path::new(&self.kind).file_name().unwrap_or_default();
        let path = env::var_os("CNI_PATH").unwrap_or_default();
        let mut found = env::split_paths(&path).map(|directory| directory.join(name));
        let program = found.find(|path| path.is_file()).ok_or_else(|| {
            Refused::of_other(
                100,
                &format!("there is no plugin `{}` in CNI_PATH", self.kind),
            )
        })?;
        let done = self.run(&program, command)?;
        if done.status.success() {
            return Ok(done.stdout);
        }
        let refusal: Refusal = serde_json::from_slice(&done.stdout).unwrap_or(Refusal {
            code: 100,
            msg: "it failed".into(),
        });
        Err(Refused::of_other(
            refusal.code,
            &format!("{}: {}", self.kind, refusal.msg),
        ))
    }

    fn run(&self, program: &Path, command: &str) -> Result<std::process::Output> {
        let cannot = || format!("cannot run `{}`", program.display());
        let mut child = Command::new(program)
            .env("CNI_COMMAND", command)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .or_failed(cannot)?;
        // It may end without reading.
        let _ = child
            .stdin
            .take()
            .map(|mut input| input.write_all(&self.config));
        child.wait_with_output().or_failed(cannot)
    }
}

impl Answer {
    /// Puts the addresses and routes into a request.
    pub fn add_to(&self, args: &mut AttachArgs) -> Result<(), Refused> {
        if self.ips.is_empty() {
            return Err(Refused::of_other(100, "the plugin for addresses gave none"));
        }
        for ip in &self.ips {
            args.addresses.push(ip.address.to_string().parse()?);
        }
        let (mut gateways, mut routes) = (Vec::new(), Vec::new());
        for Route { dst, gw, .. } in &self.routes {
            let of_family = |ip: &&Ip| ip.address.is_ipv4() == dst.is_ipv4();
            let near = || self.ips.iter().find(of_family)?.gateway;
            match (dst.prefix(), gw.or_else(near)) {
                (0, Some(via)) => gateways.push(via),
                (_, Some(via)) => routes.push(format!("{dst},via={via}").parse()?),
                (_, None) => routes.push(dst.to_string().parse()?),
            }
        }
        args.options.gateways.splice(..0, gateways);
        args.options.routes.splice(..0, routes);
        Ok(())
    }
}

/// Whether another plugin makes the link, and netpipe is asked for the addresses alone.
pub(crate) fn is_asked(config: &Config) -> bool {
    let program = env::args_os().next().unwrap_or_default();
    let own = Path::new(&program).file_name().unwrap_or_default();
    let is_own = |kind: &str| own == kind;
    config
        .ipam
        .get("type")
        .and_then(Value::as_str)
        .is_some_and(is_own)
        && !is_own(&config.kind)
}

pub(crate) fn answer(
    call: &Call,
    config: &Config,
    warn: Warn<'_>,
) -> Result<Option<Value>, Refused> {
    let mut all = config.ipam.clone();
    all.remove("type");
    let routes = all.remove("routes");
    let network = all.remove("network");
    let network = network.as_ref().and_then(Value::as_str).ok_or_else(|| {
        let error = Error::usage("`ipam` names no network");
        Refused::config(
            error.hint("add `\"network\": \"lan\"`, as `netpipe network add` registers it"),
        )
    })?;
    let name: NetworkName = network.parse().map_err(Refused::config)?;
    let options = NetworkOptions::of(all).map_err(Refused::config)?;
    let mut ctx = options.host.context(Interrupt::install()?)?;
    ctx.works_alone = call.command != "STATUS";
    let holder = format!("{}/{}/{}", config.name, call.container, call.ifname);
    let mut answer = None;
    ctx.finish(warn, |ctx| match call.command.as_str() {
        "ADD" => {
            let wanted = config.ips(call).into_iter();
            let wanted = wanted.map(|ip| spec::ip(ip.split('/').next().unwrap_or_default()));
            let wanted: Vec<_> = wanted.collect::<Result<_>>()?;
            let ips = ipam::take(ctx, &name, &wanted, &holder)?;
            let gateways = ipam::network(ctx, &name)?.gateways;
            let ips: Vec<_> = ips.into_iter().map(|ip| Ip::new(ip, &gateways)).collect();
            let routes = routes.unwrap_or_else(|| json!([]));
            answer = Some(json!({
                "cniVersion": config.version(), "ips": ips, "routes": routes, "dns": {},
            }));
            Ok(())
        }
        "DEL" => ipam::give_back(ctx, &name, &holder),
        "CHECK" if ipam::has(ctx, &name, &holder)? => Ok(()),
        "CHECK" => Err(Error::failed("its address is not reserved any more")),
        "GC" => ipam::collect(ctx, &name, &format!("{}/", config.name), |rest| {
            let parts = rest.split_once('/');
            parts.is_some_and(|(container, ifname)| config.is_valid(container, ifname))
        }),
        _ => ipam::network(ctx, &name).map(drop),
    })?;
    Ok(answer)
}
