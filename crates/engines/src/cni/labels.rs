//! The access lists, services and ports that a runtime gives for one container.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::call::Call;
use super::config::{Config, typed};
use netpipe_base::{Error, Result};
use netpipe_resolve::podman_database::PodmanContainer;
use netpipe_spec::access::labels::{IN, OUT};
use netpipe_spec::{Lists, ServiceLabel, ServicesAndPorts};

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
    let args = call.args().map(|(key, value)| {
        let key = match key.as_str() {
            "NETPIPE_IN" => IN,
            "NETPIPE_OUT" => OUT,
            "NETPIPE_SERVICE" => ServiceLabel::NAME,
            "NETPIPE_PUBLISH" => ServicesAndPorts::PUBLISH,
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

/// For each label, the first source that has it decides. Containers that are no backends have `portMappings`.
pub(super) fn offer(call: &Call, config: &Config) -> Result<ServicesAndPorts> {
    let all: BTreeMap<_, _> = sources(call, config)?.into_iter().rev().flatten().collect();
    match ServicesAndPorts::is_backend(&all) {
        true => ServicesAndPorts::of_labels(&all),
        false => Ok(ServicesAndPorts::default()),
    }
}

/// For each direction, the first source that has a list decides. The keys `in` and `out` come after all of these.
pub(super) fn lists(call: &Call, config: &Config) -> Result<Lists> {
    let mut lists = Lists::default();
    for source in &sources(call, config)? {
        lists = lists.or(Lists::of_labels(source)?);
    }
    Ok(lists)
}

/// Refuses lists where another plugin makes the link.
pub(super) fn refuse_lists(call: &Call, config: &Config) -> Result<()> {
    let keys = config.keys();
    if lists(call, config)?.is_empty() && !keys.contains_key("in") && !keys.contains_key("out") {
        return Ok(());
    }
    let why = "access lists cannot be enforced, because another plugin creates the link";
    Err(Error::usage(why).hint("write `\"type\": \"netpipe\"`, and specify a tenant's `network`"))
}
