//! The access lists, services and ports that a runtime gives for one container.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::call::Call;
use super::config::{Config, typed};
use netpipe_base::{Error, Result};
use netpipe_containers::podman_database::PodmanContainer;
use netpipe_spec::labels::{IN, OUT, PUBLISH};
use netpipe_spec::{ContainerLabels, Lists, ServiceLabel, ServicesAndPorts};

/// A label as CNI's conventions have it.
#[derive(Deserialize)]
struct Label {
    key: String,
    #[serde(default)]
    value: String,
}

/// The places where runtimes put labels, in the order of their precedence.
fn sources(call: &Call, config: &Config) -> Result<[BTreeMap<String, String>; 5]> {
    let annotations = config.runtime_config.annotations.clone();
    let annotations = annotations.map(|all| typed("pod-annotations", all));
    let labels = config.labels().map(|all| typed("args.cni.labels", all));
    let labels: Vec<Label> = labels.transpose()?.unwrap_or_default();
    let args = call.args.iter().map(|(key, value)| {
        let key = match key.as_str() {
            "NETPIPE_IN" => IN,
            "NETPIPE_OUT" => OUT,
            "NETPIPE_SERVICE" => ServiceLabel::NAME,
            "NETPIPE_PUBLISH" => PUBLISH,
            key => key,
        };
        (key.to_owned(), value.clone())
    });
    Ok([
        annotations.transpose()?.unwrap_or_default(),
        labels.into_iter().map(|it| (it.key, it.value)).collect(),
        args.collect(),
        PodmanContainer::of_caller(&call.container)
            .map_or(Ok(BTreeMap::new()), |it| it.link_labels())?,
        config.dotted_keys(),
    ])
}

/// For each label, the first source that has it decides. The keys `in` and `out` come after all sources.
pub(super) fn read(call: &Call, config: &Config) -> Result<ContainerLabels> {
    let sources = sources(call, config)?;
    // A mistake in an access list is an error even if another source overrides that list.
    let lists = sources.iter().try_fold(Lists::default(), |first, source| {
        Ok(first.or(ContainerLabels::parse(source).lists?))
    });
    let mut labels = ContainerLabels::parse(&sources.into_iter().rev().flatten().collect());
    if !labels.is_backend {
        // Such a container publishes its ports with `portMappings`.
        labels.offer = Ok(ServicesAndPorts::default());
    }
    Ok(ContainerLabels { lists, ..labels })
}

/// Refuses lists where another plugin makes the link.
pub(super) fn refuse_lists(call: &Call, config: &Config) -> Result<()> {
    let keys = config.keys();
    let lists = read(call, config)?.lists?;
    if lists.chosen().is_empty() && !keys.contains_key("in") && !keys.contains_key("out") {
        return Ok(());
    }
    let why = "access lists cannot be enforced, because another plugin creates the link";
    Err(Error::usage(why).hint("write `\"type\": \"netpipe\"`, and specify a tenant's `network`"))
}
