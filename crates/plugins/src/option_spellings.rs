//! Says how each engine's users write netpipe's options, for the errors that the engine shows them.

use netpipe_context::HostGlobalOptions;
use netpipe_spec::{AttachLinkOptions, OptionSpelling, OptionSyntax, TunnelEncapOptions};

/// Options that `docker` and `podman` have under the same name.
const ENGINE_OWN_OPTIONS: [&str; 4] = ["gateway", "network", "publish", "subnet"];

fn for_driver() -> OptionSpelling {
    OptionSpelling::new(OptionSyntax::Driver)
        .with_options::<AttachLinkOptions>()
        .with_keys(["bridge", "parent"])
        .without(ENGINE_OWN_OPTIONS)
        .with_literal("alias", "--network-alias")
        .with_literal("mac", "--mac-address")
}

pub(super) fn for_docker() -> OptionSpelling {
    for_driver()
        .with_options::<TunnelEncapOptions>()
        .with_keys(["tenant", "exit"])
        .without(["default-route", "host-ifname"])
        .with_literal("ifname", "`interface_name`")
        .with_literal("metric", "--gw-priority")
}

pub(super) fn for_podman() -> OptionSpelling {
    for_driver()
        .with_options::<HostGlobalOptions>()
        .without(["route"])
        .with_literal("ifname", "`interface_name`")
}

pub(super) fn for_cni() -> OptionSpelling {
    OptionSpelling::new(OptionSyntax::Json)
        .with_options::<AttachLinkOptions>()
        .with_options::<HostGlobalOptions>()
        .with_keys(["bridge", "parent"])
        .with_literal("ifname", "CNI_IFNAME")
}
