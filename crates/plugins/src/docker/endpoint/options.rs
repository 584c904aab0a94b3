//! Parses the options of a container's endpoint, such as the interface name that it requests.

use serde_json::Value;

use crate::builtin_driver_options::DriverOptionMap;
use netpipe_base::{Error, Result};
use netpipe_spec::{IfName, escape_and_truncate};

const ENDPOINT_IFNAME_OPTION: &str = "com.docker.network.endpoint.ifname";
const ENDPOINT_SYSCTLS_OPTION: &str = "com.docker.network.endpoint.sysctls";

/// The endpoint options that concern the driver. Docker implements its other endpoint options
/// itself.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct EndpointOptions {
    /// The interface name that the container requests (`interface_name`).
    pub ifname: Option<IfName>,
    /// Whether Docker is about to disable IPv6 on the interface, and release its IPv6 address.
    pub lacks_ipv6: bool,
}

impl EndpointOptions {
    pub fn reject_unknown(options: &DriverOptionMap) -> Result<()> {
        if let Some(key) = options.keys().find(|key| !key.starts_with("com.docker.")) {
            let message = format!("`{}` is not an endpoint option", escape_and_truncate(key));
            return Err(Error::usage(message).with_hint("netpipe's options apply to the network"));
        }
        Ok(())
    }

    pub fn parse(options: &DriverOptionMap) -> Result<Self> {
        let get_text = |key: &str| options.get(key).and_then(Value::as_str).unwrap_or_default();
        // `IFNAME` is literal text here: Docker replaces it with the interface's name.
        let disables_ipv6 =
            |sysctl: &str| sysctl.eq_ignore_ascii_case("net.ipv6.conf.IFNAME.disable_ipv6=1");
        let name = Some(get_text(ENDPOINT_IFNAME_OPTION)).filter(|name| !name.is_empty());
        let ifname = name.map(str::parse::<IfName>).transpose();

        Ok(Self {
            ifname: ifname.map_err(|error| error.with_prefix("option `interface_name`"))?,
            lacks_ipv6: get_text(ENDPOINT_SYSCTLS_OPTION).split(',').any(disables_ipv6),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::EndpointOptions;
    use crate::docker::options::tests::options_from_text;
    use crate::format_error_line;

    #[test]
    fn endpoint_options_give_the_interface_name_and_disabled_ipv6() {
        let parse = |line: &str| {
            EndpointOptions::parse(&options_from_text(line))
                .map_err(|error| format_error_line(&error))
        };
        let disable_ipv6 = "~endpoint.sysctls=net.ipv6.conf.IFNAME.disable_ipv6=1";

        let options = parse(&format!("~endpoint.ifname=wan {disable_ipv6}")).unwrap();
        assert_eq!((options.ifname, options.lacks_ipv6), ("wan".parse().ok(), true));
        assert!(parse("~endpoint.ifname=a/b").unwrap_err().contains("interface_name"));
    }
}
