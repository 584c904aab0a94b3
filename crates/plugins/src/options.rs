//! Parses the options that a user gives to a container engine's network with the driver `netpipe`.
//!
//! The options have the names and types of those of `netpipe attach`. Only the link needs
//! translating: it comes from one of the keys `bridge`, `link`, `ovs`, `parent` and `network`.

use std::collections::{BTreeMap, HashSet};

use serde_json::Value;

use netpipe_base::{Error, Result};
use netpipe_context::{Context, HostGlobalOptions};
use netpipe_spec::options::DriverOptions;
use netpipe_spec::{
    AddressSpec, AttachLinkArgs, AttachLinkOptions, DnsAlias, LinkArg, NicSubinterfaceMode,
    TunnelEncapOptions, escape_and_truncate,
};

/// The option keys that name the link, each with the prefix that turns its value into a `LINK`
/// argument.
const LINK_KEY_PREFIXES: [(&str, &str); 4] =
    [("bridge", "bridge:"), ("link", ""), ("ovs", "ovs:"), ("parent", "")];

/// The options of `netpipe attach` that are valid only on the command line.
pub(super) const CLI_ONLY_OPTIONS: [&str; 3] = ["dry-run", "wait", "hold"];

/// The options of a network that is served through CNI or netavark. These plugins run without the
/// agent, so the options also carry its settings, such as the state directory.
#[derive(Debug)]
pub(super) struct PluginNetworkOptions {
    /// The link to attach containers to, or `None` if no option names one.
    pub link: Option<LinkArg>,
    pub attach: AttachLinkOptions,
    /// The options that every netpipe command on this host takes, such as `state-dir` and `kv`.
    pub host: HostGlobalOptions,
}

impl PluginNetworkOptions {
    pub fn parse(option_map: BTreeMap<String, Value>) -> Result<Self> {
        let mut driver_options = DriverOptions::new(option_map);
        let link = take_link_option(&mut driver_options)?;
        let options = Self {
            link: link.as_deref().map(str::parse).transpose()?,
            attach: take_attach_options(&mut driver_options)?,
            host: driver_options.take_options()?,
        };

        // `json` and `verbose` only affect a command's output, so accept and ignore them.
        driver_options.take_flag("json")?;
        driver_options.take_flag("verbose")?;
        if let Some(key) = driver_options.first_given_option_name::<TunnelEncapOptions>() {
            let message = format!(
                "`{key}` applies only to a tunnel, which this engine's networks do not have"
            );
            let hint = "create it first, with the network's bridge: netpipe tunnel add";
            return Err(Error::usage(message).with_hint(hint));
        }

        driver_options.reject_unknown()?;
        Ok(options)
    }

    pub fn build_attach_args(
        &self,
        addresses: Vec<AddressSpec>,
        hint: &str,
    ) -> Result<AttachLinkArgs> {
        let Some(link) = self.link.clone() else {
            return Err(Error::usage("the network specifies no link").with_hint(hint));
        };
        Ok(AttachLinkArgs { link, addresses, options: self.attach.clone() })
    }
}

pub(super) fn has_attach_point_option(options: &BTreeMap<String, Value>) -> bool {
    LINK_KEY_PREFIXES.iter().any(|(key, _)| options.contains_key(*key))
        || options.contains_key("network")
}

/// Removes the option that names the link, and returns it as a `<LINK>` argument, such as
/// `bridge:br0`. Returns `None` if no option names a link.
///
/// `network` counts as the link only if no other key names one. For `parent`, the `mode` option
/// selects macvlan or ipvlan.
pub(super) fn take_link_option(options: &mut DriverOptions) -> Result<Option<String>> {
    let mode = options.peek_text("mode").and_then(|mode| mode.parse::<NicSubinterfaceMode>().ok());

    let mut link = None;
    for (key, prefix) in LINK_KEY_PREFIXES {
        let Some(name) = options.take_text(key)? else {
            continue;
        };
        let link_arg = to_link_arg(key, prefix, &name, mode);
        if let Some(previous) = link.replace(link_arg) {
            let message = format!(
                "`{key}` specifies a second link in addition to `{}`",
                escape_and_truncate(&previous)
            );
            return Err(Error::usage(message).with_hint("use only one of them"));
        }
    }

    // Beside another link, `network` only says where the addresses come from. It then stays in
    // `options`, to be parsed as an option of `netpipe attach`.
    if link.is_some() {
        return Ok(link);
    }
    let network = options.take_text("network")?;
    Ok(network.map(|name| format!("net:{name}")))
}

fn to_link_arg(key: &str, prefix: &str, name: &str, mode: Option<NicSubinterfaceMode>) -> String {
    // The kind of a `parent` follows from `mode`, unless the user wrote one, as in `ipvlan:eth0`.
    let has_explicit_kind = name.contains(':');
    if key == "parent"
        && !has_explicit_kind
        && let Some(mode) = mode
    {
        return format!("{}:{name}", mode.link_kind());
    }
    format!("{prefix}{name}")
}

pub(super) fn take_attach_options(options: &mut DriverOptions) -> Result<AttachLinkOptions> {
    // A network may say `dry-run=false`, which is harmless. Taking the flag out of `options` keeps
    // the check below from rejecting it.
    if options.take_flag("dry-run")? {
        return Err(cli_only_option_error("dry-run"));
    }

    if let Some(key) = CLI_ONLY_OPTIONS.into_iter().find(|key| options.has(key)) {
        return Err(cli_only_option_error(key));
    }

    let mut attach: AttachLinkOptions = options.take_options()?;
    attach.move_default_routes_to_gateways(&[]);
    Ok(attach)
}

pub(super) fn cli_only_option_error(key: &str) -> Error {
    Error::usage(format!("--{key} cannot be used for a starting container"))
}

/// Sets an option to the engine's per-container value. Fails if the network's options already set
/// it.
pub(super) fn set_or_fail_if_present<T>(key: &str, option: &mut Option<T>, value: T) -> Result<()> {
    match option.replace(value) {
        None => Ok(()),
        Some(_) => Err(Error::usage(format!("the engine gives the container its `{key}`"))
            .with_hint(format!("remove the option `{key}` from the network"))),
    }
}

/// Appends the engine's extra names for a container to `aliases`. Engines accept names that are
/// invalid in DNS; these only cause a warning, so that the container still starts.
pub(super) fn push_valid_aliases(ctx: &Context, aliases: &mut Vec<DnsAlias>, names: &[String]) {
    let mut known: HashSet<_> = aliases.iter().cloned().collect();
    for name in names {
        match name.parse::<DnsAlias>() {
            Ok(alias) if known.insert(alias.clone()) => aliases.push(alias),
            Ok(_) => {}
            Err(_) => ctx
                .warn(format!("the alias `{}` is not a valid DNS name", escape_and_truncate(name))),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::PluginNetworkOptions;

    fn parse_json_options(json: serde_json::Value) -> Result<PluginNetworkOptions, String> {
        let option_map = serde_json::from_value(json).unwrap();
        PluginNetworkOptions::parse(option_map)
            .map_err(|error| format!("{error}; {}", error.hints().join("; ")))
    }

    #[test]
    fn attach_options_and_global_options_are_parsed() {
        let json = json!({
            "bridge": "br0", "vlan": 10, "default-route": true, "no-probe": "false",
            "route": ["10.9.0.0/16,via=10.0.0.9", "10.8.0.0/16"], "mtu": [], "dry-run": false,
            "state-dir": "/x", "host-name": "h1", "verbose": true, "kv": "http://a:1,b:2",
            "kv-prefix": "/lab",
        });

        let PluginNetworkOptions { link, attach, host } = parse_json_options(json).unwrap();
        assert_eq!(link, "bridge:br0".parse().ok());
        assert_eq!((attach.vlan, attach.mtu), ("10".parse().ok(), None));
        assert!(attach.default_route && !attach.no_probe);
        let routes = ["10.9.0.0/16,via=10.0.0.9", "10.8.0.0/16"];
        assert_eq!(attach.routes, routes.map(|route| route.parse().unwrap()));

        let settings = host.load_settings().unwrap();
        assert_eq!(settings.state_dir.to_str(), Some("/x"));
        assert_eq!(settings.host_name.as_deref(), Some("h1"));
        assert_eq!(settings.remote.unwrap().prefix, "/lab");
    }

    #[test]
    fn network_option_is_the_link_unless_another_key_names_one() {
        let options = parse_json_options(json!({ "network": "lan" })).unwrap();
        assert_eq!(options.link, "net:lan".parse().ok());

        let options = parse_json_options(json!({ "network": "lan", "parent": "eth0" })).unwrap();
        assert_eq!(options.link, "eth0".parse().ok());
        assert_eq!(options.attach.network, "lan".parse().ok());
    }

    #[test]
    fn unknown_and_invalid_options_are_refused() {
        for (json, message) in [
            (json!({ "vlann": 1 }), "unknown option `vlann`; did you mean `vlan`?"),
            (json!({ "vlan": {} }), "the option `vlan` must be a string or a number; "),
            (json!({ "default-route": 7 }), "the option `default-route` must be true or false; "),
            (
                json!({ "bridge": "a", "parent": "b" }),
                "`parent` specifies a second link in addition to `bridge:a`; use only one of them",
            ),
            (json!({ "vlan": [1, 2] }), "the option `vlan` takes one value; "),
            (
                json!({ "vlan": 1, "trunk": 2 }),
                "the option `vlan` cannot be used with `trunk`; use only one of them",
            ),
            (
                json!({ "mtu": 1 }),
                "option `mtu`: `1` is not an MTU; it is a number of bytes from 68 to 65535, usually 1500",
            ),
            (json!({ "wait": 5 }), "--wait cannot be used for a starting container; "),
        ] {
            assert_eq!(parse_json_options(json).unwrap_err(), message);
        }

        let message = parse_json_options(json!({ "vni": 5 })).unwrap_err();
        assert!(message.starts_with("`vni` applies only to a tunnel"), "{message}");
    }
}
